#!/usr/bin/env bash
# Build a minimal Debian: for machines, containers, the Vagrant box, package builds and tests.
#
#     debian-root.sh [--host-mirrors] RELEASE TARGET PACKAGES [OPTION...]
#
# TARGET is a new folder, a .tar file, or - for standard output. PACKAGES are separated by white space. Each OPTION
# goes to mmdebstrap. --host-mirrors uses this host's mirrors and proxy, which then stay in the result's apt settings.
set -euo pipefail

command -v mmdebstrap >/dev/null ||
    { echo 'E: building a Debian needs mmdebstrap: apt-get install mmdebstrap debian-archive-keyring' >&2; exit 1; }

has_host_mirrors=
[ "$1" != --host-mirrors ] || { has_host_mirrors=yes; shift; }
readonly RELEASE=$1 TARGET=$2 PACKAGES=$3
options=(--variant=minbase "--include=${PACKAGES//$'\n'/ }" "${@:4}")
mirrors=()  # without any, mmdebstrap chooses

# add_mirror LABEL SUITE
add_mirror() {
    local uri
    # shellcheck disable=SC2016  # apt expands it
    uri=$(apt-get indextargets --format='$(REPO_URI)' "Label: $1" | sed -n 1p)
    [ -z "$uri" ] || mirrors+=("deb $uri $2 main")
}

if [ -n "$has_host_mirrors" ]; then
    add_mirror Debian "$RELEASE"
    [ ${#mirrors[@]} = 0 ] || add_mirror Debian-Security "$RELEASE-security"
    while read -r line; do options+=("--aptopt=$line"); done < <(apt-config dump Acquire::http Acquire::https Acquire::Retries)
fi

exec mmdebstrap "${options[@]}" "$RELEASE" "$TARGET" "${mirrors[@]}" </dev/null
