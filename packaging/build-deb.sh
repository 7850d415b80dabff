#!/usr/bin/env bash
# build-deb.sh [RELEASE]: build build/deb/pmxcfs_VERSION~debN_ARCH.deb from the last commit, for bookworm or trixie, and
# pmxcfs-tools beside it (tools/build-deb.sh). The last line of the output is the path of the former.
#
# The package for the host's release is built on the host, the other one in a chroot (mmdebstrap). Building needs apt,
# which installs the build dependencies (as root), and PyPI, whose packages are pinned with hashes (dependencies/locked).
# OUT=directory holds the packages, and the wheels and object files that the next build reuses. Checkouts can share it.
# PMXCFS_MYPYC= (empty) skips mypyc: a quick build of a slower daemon, with "pure" in its version (version.sh).
# The wheel that a package contains is kept in PACKAGE.wheel/, and those that PyPI lacks in its folder dependencies/.
# NEED_WHEEL=1 rebuilds a package whose wheels are missing.
set -euo pipefail
cd "$(dirname "$0")/.."
HERE=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
OUT=$(realpath -m "${OUT:-build/deb}")
readonly HERE OUT RELEASE=${1:-$HERE}
readonly BUILD_DEPENDS=(ca-certificates debhelper dpkg-dev gcc libc6-dev libcmap-dev libcpg-dev libfuse3-dev libqb-dev
    libquorum-dev librrd-dev pkg-config python3-dev python3-venv)
export PMXCFS_MYPYC=${PMXCFS_MYPYC-1}

fail() { printf 'build-deb: %s\n' "$*" >&2; exit 1; }

case $RELEASE in
bookworm) readonly NUMBER=12 PYTHON=/usr/bin/python3.11 ;;
trixie) readonly NUMBER=13 PYTHON=/usr/bin/python3.13 ;;
*) fail "cannot build for \"$RELEASE\": choose Debian 12 or 13 with RELEASE=bookworm or RELEASE=trixie" ;;
esac

prepare_source() {
    # Reuse the object files from the last build or from `make compile`.
    if [ ! -d "$1/build" ]; then
        mkdir -p "$1/build"
        [ "$RELEASE" != "$HERE" ] || cp -a build/lib.* build/temp.* build/pmxcfs build/__native* "$1/build" 2>/dev/null || true
    fi
    find "$1" -mindepth 1 -maxdepth 1 ! -name build -exec rm -rf {} +
    packaging/export.sh "$1"
    cp -r packaging/debian "$1/debian"
    rm "$1/debian/control.in" "$1"/debian/pmxcfs-tools.* "$1"/debian/*.sh
    sed "s/@PYTHON@/${PYTHON##*/}/" packaging/debian/control.in >"$1/debian/control"
    sed -i -e '/@FUNCTIONS@/{r packaging/debian/diversions.sh' -e 'r packaging/debian/last_changes.sh' \
        -e 'r packaging/debian/handover.sh' -e 'd}' "$1"/debian/{pre,post}{inst,rm}
    cat >"$1/debian/changelog" <<CHANGELOG
pmxcfs ($VERSION) $RELEASE; urgency=medium

  * Built from revision $(git rev-parse --short=12 HEAD), see CHANGELOG.md.

 -- pmxcfs developers <pmxcfs@localhost.localdomain>  $(git log -1 --format=%aD)
CHANGELOG
}

# Whether $OUT has the package of this commit. The changelog names the commit, as the version of a release does not.
is_built() {
    local package changelog
    package=$OUT/pmxcfs_${VERSION}_$ARCHITECTURE.deb
    [ -e "$package" ] && [ -e "$OUT/pmxcfs-tools_${VERSION}_$ARCHITECTURE.deb" ] || return
    [ -z "${NEED_WHEEL:-}" ] || compgen -G "${package%.deb}.wheel/dependencies/*.whl" >/dev/null || return
    changelog=$(dpkg-deb --fsys-tarfile "$package" | tar -xO ./usr/share/doc/pmxcfs/changelog.gz | gunzip) || return
    [[ $changelog == *"$(git rev-parse --short=12 HEAD)"* ]]
}

# Point NAME-RELEASE.deb at each package of this version, and print the path of pmxcfs.
link_package() {
    local name package
    for name in pmxcfs-tools pmxcfs; do
        package=$OUT/${name}_${VERSION}_$ARCHITECTURE.deb
        ln -sf "${package##*/}" "$OUT/$name-$RELEASE.deb"
        ls -l "$OUT/$name-$RELEASE.deb" >&2
    done
    echo "$package"
}

# build_in SOURCE: build in the running Debian.
build_in() {
    cd "$1"
    export PYTHON DEBIAN_RELEASE=$NUMBER WHEELS=$OUT/wheels-$RELEASE
    SITE_TOOLS=$OUT/site-tools-$RELEASE packaging/site/build.sh html
    packaging/wheels.sh "$WHEELS"
    dpkg-buildpackage -b -us -uc -d  # BUILD_DEPENDS are installed
}

# build_root DIRECTORY: unpack a Debian of that release with all build dependencies. Its archive is cached.
build_root() {
    local archive
    archive=$OUT/$RELEASE-build-$(sha256sum <<<"${BUILD_DEPENDS[*]}" | cut -c1-8).tar
    [ -e "$archive" ] || {
        lab/pmxcfs_lab/debian-root.sh "$RELEASE" "$STAGING/new.tar" "${BUILD_DEPENDS[*]}"
        mv "$STAGING/new.tar" "$archive"
    }
    rm -rf --one-file-system "$1" && mkdir -p "$1"
    tar -x -C "$1" -f "$archive" --exclude=./dev
    # Use the name servers and certificates of this machine.
    cp -L /etc/resolv.conf "$1/etc/resolv.conf"
    cp -L /etc/ssl/certs/ca-certificates.crt "$1/etc/ssl/certs/ca-certificates.crt"
}

build_in_chroot() {
    local root=$OUT/$RELEASE-root
    [ "$(id -u)" = 0 ] || fail "only root can build for a Debian release other than the host's: use sudo"
    dependencies/apt-install.sh --packages mmdebstrap debian-archive-keyring mount ca-certificates
    build_root "$root"
    mkdir -p "$root$OUT"
    # The caller's TMPDIR does not exist in the chroot.
    env -u TMPDIR unshare --mount --pid --fork --propagation private bash -euc '
        mkdir -p "$0/dev" && mount --rbind /dev "$0/dev" && mount -t proc proc "$0/proc"
        mount --bind "$1" "$0$1" && DEB_SOURCE=$2 exec chroot "$0" "$2/packaging/build-deb.sh" "$3"
    ' "$root" "$OUT" "$1" "$RELEASE"
    rm -rf --one-file-system "$root"
}

if [ -n "${DEB_SOURCE:-}" ]; then
    build_in "$DEB_SOURCE"
    exit
fi
SOURCE_DATE_EPOCH=$(git log -1 --format=%at) || fail "the package is built from the last commit: install git, and run this in a clone that git accepts"
VERSION=$(packaging/version.sh "$NUMBER")  # determined now, as there may be commits during the build
ARCHITECTURE=$(dpkg --print-architecture) || fail "building a package needs Debian: on other systems use \`make install\`"
readonly VERSION ARCHITECTURE
mkdir -p "$OUT"
exec 8>"$OUT/$RELEASE.lock"
flock -n 8 || { echo "build-deb: waiting for another build in $OUT" >&2 && flock 8; }
[ -z "$(git status --porcelain)" ] || echo "build-deb: uncommitted changes are not included" >&2
if is_built; then link_package; exit; fi
export SOURCE_DATE_EPOCH OUT DEB_BUILD_OPTIONS=noautodbgsym
[ -n "$PMXCFS_MYPYC" ] || export DPKG_DEB_COMPRESSOR_LEVEL=0
# Build in a staging directory, so that files in $OUT are always complete.
readonly STAGING=$OUT/$RELEASE
prepare_source "$STAGING/source"
env -u PYTHON OUT="$STAGING" packaging/tools/build-deb.sh "$RELEASE" >/dev/null
if [ "$RELEASE" = "$HERE" ]; then
    dependencies/apt-install.sh --packages "${BUILD_DEPENDS[@]}"
    (build_in "$STAGING/source")
else
    build_in_chroot "$STAGING/source"
fi
package=pmxcfs_${VERSION}_$ARCHITECTURE
install -D -m 644 -t "$OUT/$package.wheel" "$OUT/wheels-$RELEASE"/pmxcfs-*.whl
install -D -m 644 -t "$OUT/$package.wheel/dependencies" "$OUT/wheels-$RELEASE"/{pyfuse3,rrdtool_bindings}-*.whl
mv "$STAGING/pmxcfs-tools_${package#pmxcfs_}.deb" "$STAGING/$package.deb" "$OUT"
find "$STAGING/source" -mindepth 1 -maxdepth 1 ! -name build -exec rm -rf {} +
rm -f "$STAGING"/pmxcfs[_-]*
link_package
