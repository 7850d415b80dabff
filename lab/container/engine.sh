# shellcheck shell=sh disable=SC2034,SC2154
# What the scripts on the host know about container engines and the nested kernel. They all keep to POSIX sh, for macOS.

say() { printf '%s\n' "$@" >&2; }
has() { command -v "$1" >/dev/null 2>&1; }

# announce WHAT: say once why this place was chosen. REASON is from lab/where.sh: the reason, and then lines of advice.
announce() {
    [ -n "${is_announced:-}" ] || printf '%s\n' "$REASON" | sed "1s|\$|, so $1.|" >&2
    is_announced=yes
}

has_image() { "$ENGINE" image inspect "$1" >/dev/null 2>&1; }

# An engine on an unreachable host may keep its client waiting for minutes.
ask_engine() {
    has timeout || { "$ENGINE" ps -q; return; }
    timeout --foreground 20 "$ENGINE" ps -q && return
    [ $? != 124 ] || echo "$ENGINE has not answered within 20 s"
    return 1
}

# Set ENGINE to the first engine that answers, or say why none does.
find_engine() {
    refusal='neither docker nor podman is installed'
    for ENGINE in ${CONTAINER_ENGINE:-docker podman}; do
        has "$ENGINE" || [ -n "${CONTAINER_ENGINE:-}" ] || continue
        refusal=$(ask_engine 2>&1) && export CONTAINER_ENGINE="$ENGINE" && return
    done
    say "pmxcfs-lab: No container engine answers: $refusal" \
        'Start Docker or install Podman. On Linux, join the group docker, and log in again.'
    return 1
}

# privileges IMAGE: print the options of `run` that a lab needs. docs/lab-runtimes.md explains each.
privileges() {
    [ -z "${PMXCFS_LAB_PRIVILEGED:-}" ] || { echo --privileged; return; }
    echo --cap-add SYS_ADMIN --cap-add NET_ADMIN --cap-add SYS_NICE --cap-add SYS_PTRACE --device /dev/fuse \
        --security-opt seccomp=unconfined --security-opt apparmor=unconfined --security-opt label=disable
    # Only the lab's own switch needs this device, which an engine in an LXC guest may lack.
    ! "$ENGINE" run --rm --network none --device /dev/net/tun --entrypoint true "$1" >/dev/null 2>&1 || echo --device /dev/net/tun
    case $("$ENGINE" --version 2>/dev/null) in
    podman*) echo --cap-add SYS_CHROOT --security-opt unmask=ALL ;;
    *) "$ENGINE" info --format '{{.SecurityOptions}}' | sed -n 's/.*rootless.*/--security-opt systempaths=unconfined/p' ;;
    esac
}

# Print a checksum of the sources that the lab runs.
sources_checksum() (
    cd "$CHECKOUT" || exit
    find pmxcfs lab/pmxcfs_lab lab/container/lab-* lab/Dockerfile lab/image-packages.txt dependencies/apt-packages.txt \
        dependencies/locked pyproject.toml setup.py -name __pycache__ -prune -o -type f ! -path 'pmxcfs/_*.c' \
        ! -name '*.so' ! -name '*.o' -exec cksum {} + | LC_ALL=C sort | cksum
)

# A nested kernel belongs to a user and a checkout. Its folder is elsewhere, since a workspace's file system may refuse sockets.
nested_kernel_folder() { echo "/tmp/pmxcfs-lab-guest.$(id -u).$(echo "$CHECKOUT" | cksum | cut -d ' ' -f 1)"; }
is_own_folder() { [ -d "$1" ] && [ "$(stat -c %u "$1")" = "$(id -u)" ]; }

nested_kernel_is_running() {
    set -- "$(nested_kernel_folder)"
    is_own_folder "$1" && ! flock -n -s "$1/pid" true
}

# session VERB [ARGUMENT...]: call lab-session for the session $id, in the place whose place.sh has been read.
session() (
    action=$1 wrapper=
    shift
    become_exec "$NAME" "${SESSION_PROGRAM:-lab-session}" "$action" "$id" "$@"
)

# pack ARGUMENT...: write a tar archive without the metadata files of macOS.
pack() { COPYFILE_DISABLE=1 tar -cf - "$@"; }
