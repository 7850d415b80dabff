#!/bin/sh
# build-image.sh [node | lab | tests]: build a target of lab/Dockerfile from this checkout, unless it is there.
#
# Prints the image's name. It is also tagged pmxcfs-lab (node), pmxcfs-lab:full (lab) or pmxcfs-lab:tests.
# CONTAINER_ENGINE=podman or docker chooses the engine. The default is Docker if it answers, else Podman.
# BASE=image chooses what it starts from. Otherwise: a base that base-image.sh has made, else Debian from a registry,
# else a new base of that script. Progress goes to standard error.
set -eu
cd "$(dirname "$0")/.."
. lab/container/engine.sh
readonly TARGET="${1:-node}" DEBIAN=debian:bookworm-slim OWN_BASE=pmxcfs-lab-base:bookworm

fingerprint() { echo "$(CHECKOUT=. sources_checksum) ${BASE:-}" | cksum | cut -d ' ' -f 1; }

pull() {
    say "pulling $DEBIAN"
    set -- "$ENGINE" pull -q $DEBIAN
    if has timeout; then timeout "${PULL_WITHIN_S:-120}" "$@"; else "$@"; fi >/dev/null
}

choose_base() {
    if has_image $OWN_BASE; then echo $OWN_BASE
    elif has_image $DEBIAN || pull; then echo $DEBIAN
    elif has mmdebstrap || { has apt-get && [ "$(id -u)" = 0 ]; }; then lab/base-image.sh
    else
        say "build-image: $DEBIAN cannot be pulled. Load it with \`$ENGINE load\`, or set BASE to another Debian image." \
            'On Debian, `sudo lab/base-image.sh` makes one without a registry.'
        return 1
    fi
}

build() {
    base=${BASE:-$(choose_base)}
    log=$(mktemp)
    set -- --force-rm --file lab/Dockerfile --target "$TARGET" --tag "$IMAGE" --build-arg BASE="$base"
    for name in PIP_INDEX_URL PIP_EXTRA_INDEX_URL PIP_TRUSTED_HOST http_proxy https_proxy no_proxy; do
        ! printenv $name >/dev/null || set -- "$@" --build-arg $name
    done
    [ "$base" != $OWN_BASE ] || set -- "$@" --network host  # it has this machine's mirrors, which may be local
    say "building $IMAGE from $base: a few minutes the first time, and seconds after a change"
    "$ENGINE" build "$@" . 2>&1 </dev/null | tee "$log" | while read -r line; do
        case $line in *' RUN '*) printf '  %.90s\n' "${line#* RUN }" >&2 ;; esac
    done
    has_image "$IMAGE" || { tail -n 20 "$log" >&2; say "build-image: the build has failed. The full output is in $log"; exit 1; }
    rm "$log"
}

case $TARGET in
node) tag=latest ;;
lab) tag=full ;;
tests) tag=tests ;;
*) sed -n '2,7s/^# \{0,1\}//p' lab/build-image.sh >&2; exit 2 ;;
esac
find_engine
IMAGE=pmxcfs-lab:$TARGET-$(fingerprint)
has_image "$IMAGE" || build
"$ENGINE" tag "$IMAGE" pmxcfs-lab:$tag
echo "$IMAGE"
