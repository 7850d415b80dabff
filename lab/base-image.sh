#!/usr/bin/env bash
# base-image.sh [RELEASE]: print the name of a substitute for debian:bookworm-slim, for machines that reach package mirrors but no registry.
#
# It is made once, by mmdebstrap, with this machine's apt sources and certificate authorities.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly RELEASE=${1:-bookworm}
readonly ENGINE=${CONTAINER_ENGINE:-docker} IMAGE=pmxcfs-lab-base:$RELEASE AUTHORITIES=/usr/local/share/ca-certificates

if ! "$ENGINE" image inspect "$IMAGE" >/dev/null 2>&1; then
    echo "making $IMAGE from this machine's apt sources (a minute)" >&2
    dependencies/apt-install.sh mmdebstrap mmdebstrap
    options=(--quiet --dpkgopt=force-unsafe-io --aptopt='Dir::Cache { pkgcache ""; srcpkgcache ""; }' --aptopt='Acquire::Languages "none"'
        '--dpkgopt=path-exclude=/usr/share/'{doc,info,locale,man}'/*' '--dpkgopt=path-include=/usr/share/doc/*/copyright')
    [ ! -d $AUTHORITIES ] ||
        options+=("--essential-hook=mkdir -p \"\$1$AUTHORITIES\"" "--essential-hook=sync-in $AUTHORITIES $AUTHORITIES")
    archive=$(mktemp)  # through a pipe, a failed build would become an image too
    trap 'rm -f "$archive"' EXIT
    lab/pmxcfs_lab/debian-root.sh --host-mirrors "$RELEASE" - ca-certificates "${options[@]}" >"$archive"
    "$ENGINE" import - "$IMAGE" <"$archive" >/dev/null
fi
echo "$IMAGE"
