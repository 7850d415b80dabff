#!/usr/bin/env bash
# make dist: build the source archive, wheels and Debian packages of the last commit into the apt repository build/dist.
#
# SIGNING_KEY signs it (repository.sh). TAG is the tag that is being published, which must name this commit's version.
# It builds for this machine's architecture. MERGE is a copy of build/dist from a machine of the other one, whose files are added.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly DIST=build/dist WORK=build/dist.new
export OUT=${OUT:-build/deb}

say() { printf 'dist: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

check_merge() {
    local archive=$MERGE/pmxcfs-$version.tar.gz revision architecture
    [ -f "$archive" ] || fail "there is no $archive: MERGE must be a copy of build/dist, from \`make dist\` of this commit"
    (cd "$MERGE" && sha256sum --quiet --check SHA256SUMS) || fail "$MERGE is incomplete or damaged: copy it again"
    # The version of a release does not name its commit.
    revision=$(tar -xOf "$archive" "pmxcfs-$version/pmxcfs/_revision.py" | sed -n 's/^REVISION = "\(.*\)"/\1/p')
    [[ $commit == "${revision:-unknown}"* ]] || fail "$MERGE was built from the commit $revision: build it from $commit"
    architecture=$(dpkg --print-architecture)
    ! grep -q "_$architecture\.deb$" "$MERGE/SHA256SUMS" ||
        fail "$MERGE has packages for $architecture, which this machine builds: take it from a machine of the other architecture"
}

commit=$(git rev-parse HEAD) || fail "a release is built from the last commit: install git, and run this in a clone"
[ "$(git rev-parse --is-shallow-repository)" = false ] ||
    fail "the version depends on the history, which this shallow clone lacks: run \`git fetch --unshallow\`"
version=$(packaging/version.sh)
for tag in ${TAG:-} $(git tag --points-at HEAD --list 'v[0-9]*'); do
    [ "$tag" = "v$version" ] ||
        fail "the tag $tag does not match this commit's version $version: see CONTRIBUTING.md"
done
packaging/repository.sh --check-key
[ -z "${MERGE:-}" ] || check_merge
[ "$(id -u)" = 0 ] || fail "only root can build for both Debian releases: use sudo"
dependencies/apt-install.sh --packages apt-utils unzip

mkdir -p build
exec 7>build/dist.lock
flock -n 7 || fail "another \`make dist\` is running in this checkout: wait for it to finish"
rm -rf "$WORK"
mkdir -p "$WORK/pmxcfs-$version"
packaging/export.sh "$WORK/pmxcfs-$version"

files=()
for release in bookworm trixie; do
    say "building $version for $release"
    package=$(NEED_WHEEL=1 packaging/build-deb.sh "$release" | tee >(cat >&2) | tail -n 1)
    files+=("$package" "${package%.deb}.wheel"/{,dependencies/}*.whl "${package%/*}/pmxcfs-tools_${package##*/pmxcfs_}")
done
if [ -n "${MERGE:-}" ]; then
    while read -r _ file; do files+=("$MERGE/$file"); done < <(grep -E '\.(deb|whl)$' "$MERGE/SHA256SUMS")
fi
files+=("$(packaging/tools/build-wheel.sh "$WORK")")  # the same for all architectures, so it replaces that of MERGE
[ "$(git rev-parse HEAD)" = "$commit" ] || fail "the checkout moved to another commit during the build: run it again"

# A source distribution has the same metadata as its wheels.
unzip -p "${files[1]}" '*.dist-info/METADATA' >"$WORK/pmxcfs-$version/PKG-INFO"
tar -C "$WORK" --sort=name --owner=0 --group=0 --numeric-owner --mode=u+rw,go=rX --mtime="@$(git log -1 --format=%ct)" \
    -czf "$WORK/pmxcfs-$version.tar.gz" "pmxcfs-$version"

packaging/repository.sh "$WORK/repository" "$WORK/pmxcfs-$version.tar.gz" "${files[@]}"
rm -rf "$DIST"
mv "$WORK/repository" "$DIST"
rm -rf "$WORK"
find "$DIST" -type f ! -path '*/dists/*' | sort
architectures=$(sed -n 's/^Architectures: //p' "$DIST/dists/trixie/Release")
say "version $version for ${architectures// / and } is in $DIST, $([ -n "${SIGNING_KEY:-}" ] && echo signed || echo 'not signed (SIGNING_KEY= signs it)')"
