#!/usr/bin/env bash
# Build the image of the lab's nodes from this checkout, unless it is there; print its name, and call it pmxcfs-lab too.
#
# CONTAINER_ENGINE=podman or docker chooses the engine. The default is Docker if it answers, else Podman.
# BASE=image chooses what it starts from. Otherwise: a base made here before, else Debian from a registry, else a
# base that mmdebstrap makes from this machine's apt sources. With a base of ours the wheels are made here too, for
# a machine without a registry rarely lets a build reach a package index. Progress goes to standard error.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly PULL_WITHIN_S=${PULL_WITHIN_S:-120}
export DEBIAN_FRONTEND=noninteractive

say() { printf '%s\n' "$*" >&2; }
fail() { say "build-image: $1"; shift; [ $# = 0 ] || say "$@"; exit 1; }

release() { (. /etc/os-release; [ "$ID" = debian ] && printf '%s' "${VERSION_CODENAME:-bookworm}" || printf bookworm); }
sources() { find pmxcfs lab/pmxcfs_lab \( -name '*.py' -o -name '[!_]*.c' \) -print0 | sort -z | xargs -0 cat; }
fingerprint() { cat "$@" | sha256sum | cut -c1-12; }
has_image() { "$CONTAINER_ENGINE" image inspect "$1" >/dev/null 2>&1; }

make_base() {
    local packages
    packages=$(sed -e 's/#.*//' lab/image-packages.txt)
    say "no registry is to be reached: making a base of this machine's packages (a minute)"
    ci/want.sh mmdebstrap mmdebstrap || exit
    nice lab/pmxcfs_lab/debian-root.sh --host-mirrors "$RELEASE" - "$packages" --quiet | "$CONTAINER_ENGINE" import - "$1" >/dev/null ||
        fail "mmdebstrap could not make a base, which only works on Debian." \
            "Load one: $CONTAINER_ENGINE load <image.tar, then BASE=name lab/build-image.sh"
}

choose_base() {
    local ours
    ours=pmxcfs-lab-base:$RELEASE-$(fingerprint lab/image-packages.txt)
    if [ -n "${BASE:-}" ]; then printf '%s' "$BASE"
    elif has_image "$ours"; then printf '%s' "$ours"
    elif has_image "debian:$RELEASE-slim" || timeout "$PULL_WITHIN_S" "$CONTAINER_ENGINE" pull -q "debian:$RELEASE-slim" >/dev/null 2>&1
    then printf 'debian:%s-slim' "$RELEASE"
    else make_base "$ours" && printf '%s' "$ours"
    fi
}

# Dependencies are made anew when other ones are pinned, our own wheel whenever its sources have changed; with the
# Python of this release, for it is the base's too.
make_wheels() {
    local stamp=$WHEELS/dependencies/.made-for wanted
    wanted=$(fingerprint ci/locked/daemon.txt)
    ci/want.sh --packages ca-certificates gcc libc6-dev libcmap-dev libcpg-dev libfuse3-dev libqb-dev libquorum-dev \
        librrd-dev pkg-config python3-dev python3-venv
    [ -x build/image-venv/bin/pip ] || /usr/bin/python3 -m venv build/image-venv >&2 || fail "python3-venv is missing."
    build/image-venv/bin/pip install -q --no-deps --require-hashes -r ci/locked/build.txt >&2 || fail "pip could not install ci/locked/build.txt."
    rm -f "$WHEELS"/pmxcfs/*.whl
    if [ "$(cat "$stamp" 2>/dev/null)" != "$wanted" ]; then
        say "making wheels of what the daemon needs (a minute)"
        rm -f "$WHEELS"/dependencies/*.whl
        nice build/image-venv/bin/pip wheel -q --progress-bar off --no-deps --no-build-isolation --require-hashes \
            -r ci/locked/daemon.txt -w "$WHEELS/dependencies" >&2 || fail "pip could not make the wheels."
        printf '%s' "$wanted" >"$stamp"
    fi
    # A wheel takes along all that lies where it is built: older modules, or those of `make compile`.
    rm -rf build/image
    printf '[build]\nbuild_base = build/image\n' >build/image.cfg
    DIST_EXTRA_CONFIG=$PWD/build/image.cfg nice build/image-venv/bin/pip wheel -q --no-build-isolation --no-deps \
        -w "$WHEELS/pmxcfs" . >&2 || fail "pip could not make our wheel."
}

exec 9>>lab/wheelhouse/.lock && flock 9
RELEASE=$(release)
readonly WHEELS=lab/wheelhouse RELEASE
[ -n "${CONTAINER_ENGINE:-}" ] || { docker info >/dev/null 2>&1 && CONTAINER_ENGINE=docker; } || CONTAINER_ENGINE=podman
"$CONTAINER_ENGINE" info >/dev/null 2>&1 || fail "no container engine answers: install Podman, or Docker with \`make engine\`."
IMAGE=pmxcfs-lab:$({ sources; cat lab/Dockerfile lab/image-packages.txt ci/locked/*.txt pyproject.toml setup.py; printf '%s' "${BASE:-$RELEASE}"; } | fingerprint -)
if ! has_image "$IMAGE"; then
    BASE=$(choose_base)
    case $BASE in
    pmxcfs-lab-base:*) make_wheels ;;
    *) rm -f "$WHEELS"/pmxcfs/*.whl ;;
    esac
    say "building $IMAGE from $BASE"
    mkdir -p build
    nice "$CONTAINER_ENGINE" build -q --build-arg BASE="$BASE" --build-arg PIP_INDEX_URL --build-arg PIP_EXTRA_INDEX_URL \
        --build-arg PIP_TRUSTED_HOST -t "$IMAGE" -f lab/Dockerfile . >build/image.log 2>&1 ||
        { tail -n 20 build/image.log >&2; fail "the image could not be built; all of it: build/image.log"; }
fi
"$CONTAINER_ENGINE" tag "$IMAGE" pmxcfs-lab  # what docker-compose.yml asks for
printf '%s\n' "$IMAGE"
