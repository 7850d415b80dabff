#!/usr/bin/env bash
# build-deb.sh [RELEASE]: build build/deb/pmxcfs-tools_VERSION~debN_ARCH.deb from the last commit, and print its path.
#
# pmxcfs-tools-RELEASE.deb is a copy. RELEASE is bookworm or trixie, by default the host's. OUT=directory replaces build/deb.
# This is safe on a Proxmox VE host. It only unpacks wheels and calls dpkg-deb, so it needs no compiler, no debhelper and no root.
set -euo pipefail
cd "$(dirname "$0")/../.."
umask 022
HERE=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
OUT=$(realpath -m "${OUT:-build/deb}")
readonly HERE OUT RELEASE=${1:-$HERE}
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_INPUT=1 PIP_ROOT_USER_ACTION=ignore

say() { printf 'deb-tools: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

case $RELEASE in
bookworm) readonly NUMBER=12 PYTHON_VERSION=3.11 UNITS=/lib/systemd/system ;;
trixie) readonly NUMBER=13 PYTHON_VERSION=3.13 UNITS=/usr/lib/systemd/system ;;
*) fail "cannot build for \"$RELEASE\": choose Debian 12 or 13 with RELEASE=bookworm or RELEASE=trixie" ;;
esac

# The wheels are chosen for the package's Python, which need not be installed here. control.in names the same glibc.
add_environment() {
    local home=$TREE/usr/lib/pmxcfs-tools machine wheel
    local site=$home/lib/python$PYTHON_VERSION/site-packages
    case $ARCHITECTURE in
    amd64) machine=x86_64 ;;
    arm64) machine=aarch64 ;;
    *) fail "cannot build for $ARCHITECTURE: only amd64 and arm64 are supported" ;;
    esac
    wheel=$(packaging/tools/build-wheel.sh "$WORK" "$SOURCE")
    "$ENVIRONMENT/bin/python" -I "$ENVIRONMENT/pip.whl/pip" install -q --no-compile --no-deps --only-binary=:all: --require-hashes \
        --python-version "$PYTHON_VERSION" --platform={manylinux_2_28,manylinux2014}_"$machine" \
        --target "$site" -r "$SOURCE/dependencies/locked/tools.txt" >&2
    "$ENVIRONMENT/bin/python" -I -m zipfile --extract "$wheel" "$site"
    # The libraries' commands and tests, and SQLite's tools and loadable extensions, are not needed.
    rm -rf "${site:?}/bin"
    find "$site" -depth -type d \( -name _tests -o -name sqlite_extra_binaries \) -exec rm -rf {} +
    find "$site" -type f -exec chmod 644 {} +
    mkdir "$home/bin"
    ln -s "../../../bin/python$PYTHON_VERSION" "$home/bin/python"
    ln -s python "$home/bin/python3"
    printf 'home = /usr/bin\ninclude-system-site-packages = false\n' >"$home/pyvenv.cfg"
}

# The commands refer to pages in /usr/share/doc/pmxcfs, so both packages have the manual there.
add_documents() {
    local manual=$TREE/usr/share/doc/pmxcfs own=$TREE/usr/share/doc/pmxcfs-tools
    mkdir -p "$manual" "$own"
    (cd "$SOURCE" && xargs cp -r -t "$manual" <packaging/debian/docs)
    find "$manual" -type f -exec chmod 644 {} + -o -type d -exec chmod 755 {} +
    install -m 644 "$DEBIAN/copyright" "$own"
    gzip -9n >"$own/changelog.gz" <<CHANGELOG
pmxcfs ($VERSION) $RELEASE; urgency=medium

  * Built from revision ${COMMIT:0:12}, see CHANGELOG.md.

 -- pmxcfs developers <pmxcfs@localhost.localdomain>  $(git log -1 --format=%aD "$COMMIT")
CHANGELOG
    find "$TREE/usr/share/man" -type f -exec gzip -9n {} +
    install -D -m 644 "$DEBIAN/pmxcfs-tools.lintian-overrides" "$TREE/usr/share/lintian/overrides/pmxcfs-tools"
}

add_control_files() {
    local script size_kib
    size_kib=$(du -sk --apparent-size "$TREE" | cut -f1)
    (cd "$TREE" && find . -type f -printf '%P\0' | LC_ALL=C sort -z | xargs -0 md5sum) >"$WORK/md5sums"
    install -D -m 644 "$WORK/md5sums" "$TREE/DEBIAN/md5sums"
    sed -e "s/@VERSION@/$VERSION/; s/@ARCHITECTURE@/$ARCHITECTURE/; s/@SIZE@/$size_kib/; s/@PYTHON@/python$PYTHON_VERSION/" \
        "$DEBIAN/pmxcfs-tools.control.in" >"$TREE/DEBIAN/control"
    for script in postinst prerm postrm; do
        install -m 755 "$DEBIAN/pmxcfs-tools.$script" "$TREE/DEBIAN/$script"
    done
}

COMMIT=$(git rev-parse HEAD) || fail "the package is built from the last commit: install git, and run this in a clone that git accepts"
VERSION=$(packaging/version.sh "$NUMBER")
ARCHITECTURE=$(dpkg --print-architecture) || fail "building a package needs dpkg: on other systems use pipx, see docs/install.md"
SOURCE_DATE_EPOCH=$(git log -1 --format=%at)
export SOURCE_DATE_EPOCH
[ -z "$(git status --porcelain)" ] || say "uncommitted changes are not included"
ENVIRONMENT=$(packaging/tools/environment.sh)
mkdir -p "$OUT" 2>/dev/null && [ -w "$OUT" ] || fail "cannot write to $OUT: choose another directory with OUT=DIR"
WORK=$(mktemp -d "$OUT/tools.XXXXXX")  # in OUT, so that the finished package appears there atomically
trap 'rm -rf "$WORK"' EXIT
readonly COMMIT VERSION ARCHITECTURE ENVIRONMENT WORK SOURCE=$WORK/source TREE=$WORK/tree
readonly DEBIAN=$SOURCE/packaging/debian PACKAGE=pmxcfs-tools_${VERSION}_$ARCHITECTURE.deb

say "building $VERSION"
mkdir "$SOURCE"
packaging/export.sh "$SOURCE"
add_environment
DESTDIR=$TREE PREFIX=/usr UNITDIR=$UNITS ZSH_DIR=vendor-completions MANUAL_PYTHON=$ENVIRONMENT/bin/python \
    "$SOURCE/packaging/install.sh" tools
add_documents
add_control_files
dpkg-deb --root-owner-group -Zxz -z1 --build "$TREE" "$WORK/$PACKAGE" >/dev/null
cp "$WORK/$PACKAGE" "$WORK/pmxcfs-tools-$RELEASE.deb"  # not a link, since users copy this file to their hosts
mv "$WORK/$PACKAGE" "$WORK/pmxcfs-tools-$RELEASE.deb" "$OUT"
say "built pmxcfs-tools-$RELEASE.deb in $SECONDS s"
echo "$OUT/$PACKAGE"
