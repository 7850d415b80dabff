#!/bin/sh
# targets.sh up | down | setup | provider: the Makefile's targets lab-up and so on. Their variables come from the environment.
#
# This keeps to POSIX sh, for hosts that only have a container engine.
set -eu
cd "$(dirname "$0")/.."
CHECKOUT=$PWD
. lab/arguments.sh

# is_on NAME VALUE
is_on() {
    case $2 in
    1 | on) return 0 ;;
    '' | 0 | off | no | false) return 1 ;;
    *) fail "$1 must be on or off, not \"$2\"." ;;
    esac
}

lab() { ./pmxcfs-lab --lab "${LAB-lab}" "$@"; }

# Runs before the setup, so that a mistake is reported at once.
provider() {
    parse --lab "${LAB-lab}" ${PROVIDER:+--provider "$PROVIDER"} up
    refuse_bad_arguments host
    [ "${PROVIDER:-}" != vagrant ] || command -v vagrant >/dev/null || fail 'Vagrant is not installed: see docs/lab-runtimes.md.'
}

find_place() { place=$(lab/where.sh lab) && place=${place%% *}; }

install() { case $place in host) dependencies/setup.sh lab ;; nested-kernel) dependencies/setup.sh nested-kernel ;; esac }

setup() {
    find_place
    install
}

up() {
    qdevice=
    if is_on QDEVICE "${QDEVICE:-}"; then qdevice=--qdevice; fi
    [ -n "${FILE:-}${NODES:-}" ] || set -- --nodes 3
    if is_on CRYPTO "${CRYPTO:-}"; then set -- "$@" --crypto; fi
    if is_on SWITCH "${SWITCH:-}"; then set -- "$@" --switch; fi
    if is_on DISK "${DISK:-}"; then set -- "$@" --disk; fi
    if is_on FOLDERS "${FOLDERS:-}"; then set -- "$@" --folders; fi
    set -- "$@" $qdevice ${FILE:+"--file=$FILE"} ${NODES:+"--nodes=$NODES"} ${TOKEN:+"--token=$TOKEN"} \
        ${LINKS:+"--links=$LINKS"} ${IMAGE:+"--image=$IMAGE"}
    parse up "$@"
    refuse_bad_arguments host
    find_place
    refuse_bad_arguments "$place"
    install
    [ "$place" = container ] || lab/prepare.sh "${FILE:-}" "${IMAGE:-}" "$qdevice" "$place"
    lab up "$@"
}

down() {
    setup
    lab down
    [ "$place" != host ] || lab/docker-engine.sh stop
}

[ -n "${LAB-lab}" ] || fail 'LAB is empty: give it the name of a lab, or leave it out.'
case ${1:-} in
up | down | setup | provider) "$1" ;;
*) fail 'usage: lab/targets.sh up | down | setup | provider' ;;
esac
