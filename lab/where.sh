#!/bin/sh
# where.sh lab | tests: print where these run. Nothing else decides that.
#
# The output is "host", or else "container" or "nested-kernel" with the reason, followed by lines that say what would be faster.
# A lab stays where it is. Otherwise the first place that works is taken. PMXCFS_LAB_PLACE overrides this.
# If none can work, this says what to do, and fails.
set -u
CHECKOUT=$(cd "$(dirname "$0")/.." && pwd -P)
cd "$CHECKOUT" || exit
. lab/container/engine.sh
readonly WHAT="$1" CAP_NET_ADMIN=12 CAP_SYS_ADMIN=21
PATH=$PATH:/usr/sbin:/sbin

# choose PLACE [REASON [ADVICE]]
choose() {
    printf '%s\n' "$1${2:+ $2}" ${3:+"$3"}
    exit 0
}

fail() { say "pmxcfs-lab: $1"; shift; [ $# = 0 ] || say "$@"; exit 1; }
is_root() { [ "$(id -u)" = 0 ]; }
is_debian() { grep -qx ID=debian /etc/os-release 2>/dev/null; }
is_set_up() { [ -x .venv/bin/pmxcfs-lab ]; }
lacks_packages() { [ -z "${SKIP_APT:-}" ] && [ -n "$(dependencies/apt-list.sh missing "$1")" ]; }

python_is_too_old() {
    [ -z "${PYTHON:-}" ] && [ ! -x .venv/bin/python ] && has python3 || return
    [ -x /usr/bin/python3 ] || ! has apt-get || return  # the setup installs the system's own
    for python in /usr/bin/python3 python3; do
        ! $python -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || return 1
    done
}

has_native_labs() {
    labs=/var/lib/pmxcfs-lab
    is_root || labs=${XDG_STATE_HOME:-${HOME:-}/.local/state}/pmxcfs-lab
    [ -n "$(ls "$labs" 2>/dev/null)" ]
}

# as_node COMMAND...: run it in namespaces like a node's.
as_node() {
    if ! is_root; then
        LC_ALL=C unshare --user true 2>&1 || return  # if this is refused, --map-auto leaves a process behind
        set -- --map-root-user --map-auto "$@"
    fi
    LC_ALL=C unshare --fork --pid --mount-proc --uts --ipc --net "$@" 2>&1
}

try_networks() {
    if has ip; then
        as_node sh -c 'ip link add type bridge && ip link add type veth'
    elif [ $((0x$(as_node sed -n 's/^CapEff:.//p' /proc/self/status) >> CAP_NET_ADMIN & 1)) = 0 ]; then
        echo 'CAP_NET_ADMIN is missing'
        return 1
    fi
}

# Whether not even root has the privileges for a lab.
is_unprivileged_container() {
    bounding_set=$(sed -n 's/^CapBnd:.//p' /proc/self/status 2>/dev/null)
    [ -n "$bounding_set" ] && [ $((0x$bounding_set >> CAP_SYS_ADMIN & 0x$bounding_set >> CAP_NET_ADMIN & 1)) = 0 ]
}

# An obstacle is a word. Only `reason` and `remedy` turn it into text.

# Set obstacle to why this kernel will not do, and error to what the failed attempt has printed.
find_kernel_obstacle() {
    if ! error=$(as_node true); then obstacle=no-namespaces
    elif ! error=$(try_networks); then obstacle=no-networks
    elif ! error=$(LC_ALL=C lab/fuse-device.sh 2>&1); then obstacle=no-fuse
    elif [ "$WHAT" = tests ] && error=$(as_node pivot_root '' '' | grep 'not permitted'); then obstacle=no-pivot-root
    fi
}

quoted_error() { [ -z "${error:-}" ] || printf ' ("%s")' "$(printf '%s\n' "$error" | tail -n 1)"; }

# setup_obstacle lab | nested-kernel | all: print why dependencies/setup.sh cannot do that here.
setup_obstacle() {
    if [ "$(uname -s)" != Linux ]; then echo not-linux
    elif [ "$1" = nested-kernel ] && ! has apt-get; then echo not-debian
    elif [ "$1" != all ] && is_set_up; then return
    elif python_is_too_old; then echo old-python
    elif ! has apt-get && [ -z "${SKIP_APT:-}" ]; then echo not-debian
    elif [ ! -w . ]; then echo read-only
    elif ! is_root && lacks_packages "$1"; then echo no-packages
    fi
}

reason() {
    case $1 in
    not-root) echo 'You are not root' ;;
    no-namespaces) echo "Namespaces cannot be created$(quoted_error)" ;;
    no-networks) echo "Networks cannot be created$(quoted_error)" ;;
    no-fuse) echo "FUSE is not available$(quoted_error)" ;;
    no-pivot-root) echo "You may not call pivot_root$(quoted_error)" ;;
    not-linux) echo 'This is not Linux' ;;
    not-debian) echo 'This is not Debian' ;;
    old-python) echo 'Python is older than 3.11' ;;
    read-only) echo 'You may not write to this checkout' ;;
    no-packages) echo 'You are not root, and packages are missing' ;;
    esac
}

# remedy OBSTACLE PURPOSE...: print how to overcome it on this host. The purposes are those of dependencies/apt-list.sh.
remedy() {
    case $1 in
    no-packages)
        shift
        echo 'Install them, and try again:'
        echo "    sudo apt-get update && sudo apt-get install -y --no-install-recommends $(dependencies/apt-list.sh missing "$@" | xargs)" ;;
    read-only) echo 'Clone it into a folder of yours, and try again there.' ;;
    old-python) echo 'Choose a newer one, as in PYTHON=python3.12, or use an image of Debian 12 or 13, or start Docker or Podman.' ;;
    not-linux) echo 'Install and start Docker or Podman.' ;;
    not-debian) echo 'Install and start Docker or Podman. In a container, use an image of Debian 12 or 13 instead.' ;;
    *)
        if is_unprivileged_container; then echo 'Start this container with `--privileged`, and run the command as root.'
        elif is_root; then echo 'Use a kernel with namespaces, bridges and FUSE. A container also needs the options under "Privileges" in docs/lab-runtimes.md.'
        elif [ "$WHAT" = tests ]; then echo 'Run `sudo make test`.'
        elif [ "$1" = no-fuse ]; then echo 'Run `sudo chmod 666 /dev/fuse`, or run the command with sudo.'
        else echo 'Run the command with sudo, or allow user namespaces: see "Without root" in docs/lab-runtimes.md.'
        fi ;;
    esac
}

# Print how to get a container engine that answers.
engine_remedy() {
    socket=${DOCKER_HOST:-/var/run/docker.sock}
    socket=${socket#unix://}
    if [ -n "${PMXCFS_LAB_CONTAINER:-}" ]; then
        return
    elif ! has "${CONTAINER_ENGINE:-docker}" && ! has podman; then
        is_unprivileged_container || echo 'Or install Docker or Podman.'
    elif [ -S "$socket" ] && [ ! -w "$socket" ]; then
        group=$(ls -ldL "$socket" | awk '{ print $4 }')
        case $group in
        root | [0-9]*) echo "Or ask for the right to use $socket, which belongs to the group $group." ;;
        *) echo "Or join the group $group, and log in again: sudo usermod -aG $group $(id -un)" ;;
        esac
    else
        echo 'Or start Docker or Podman.'
    fi
}

engine_answers() {
    refusal='it is ruled out by PMXCFS_LAB_CONTAINER, or its container did not start'
    [ -z "${PMXCFS_LAB_CONTAINER:-}" ] && find_engine 2>/dev/null
}

case ${PMXCFS_LAB_PLACE:-} in
'') ;;
host) choose host ;;
container | nested-kernel) choose "$PMXCFS_LAB_PLACE" 'PMXCFS_LAB_PLACE is set' ;;
*) fail "PMXCFS_LAB_PLACE must be host, container or nested-kernel, not \"$PMXCFS_LAB_PLACE\"." ;;
esac
case ${PMXCFS_LAB_CONTAINER:-no} in no | 0 | false | off) ;; *) choose container 'PMXCFS_LAB_CONTAINER is set' ;; esac

obstacle=$(setup_obstacle lab)
if [ "$WHAT" = lab ]; then
    # The other providers need no namespaces, and their labs are later used without naming the provider.
    if [ "${PROVIDER:-namespaces}" != namespaces ]; then
        [ -n "$obstacle" ] || choose host
        case $obstacle in no-packages | read-only) advice=$(remedy "$obstacle" lab) ;; *) advice='See "In a container" in docs/lab-runtimes.md.' ;; esac
        fail "The provider $PROVIDER needs the lab's programs on this host. $(reason "$obstacle")." "$advice" \
            'Without PROVIDER, or with `docker compose up` in lab/, an engine is enough.'
    fi
    if nested_kernel_is_running; then choose nested-kernel 'Another lab is there'; fi
    if [ -z "$obstacle" ] && has_native_labs; then choose host; fi
fi

[ "$WHAT" = lab ] || is_root || [ -z "$(setup_obstacle all)" ] || obstacle=not-root
[ -n "$obstacle" ] || find_kernel_obstacle
if [ -z "$obstacle" ]; then
    # On other systems than Debian, nothing is installed if an engine will do.
    if is_set_up || is_debian || ! lacks_packages lab || ! engine_answers; then choose host; fi
    choose container "$(reason not-debian)" 'To install the packages on this host instead, set PMXCFS_LAB_PLACE=host.'
fi
if engine_answers; then
    case $obstacle in
    no-packages) choose container "$(reason "$obstacle")" 'It starts faster on this host: `make setup` names the packages.' ;;
    no-* | not-root) choose container "$(reason "$obstacle")" "It starts faster on this host. $(remedy "$obstacle")" ;;
    *) choose container "$(reason "$obstacle")" ;;
    esac
fi

no_engine="No container engine answers: $(printf '%s\n' "${refusal%.}" | tail -n 1)."
if [ "$WHAT" = lab ]; then needs=nested-kernel; else needs=all; fi
last_obstacle=$(setup_obstacle $needs)
if [ -z "$last_obstacle" ]; then
    if [ "$WHAT" = lab ]; then goal='For a lab that is several times as fast'; else goal='To run all tests'; fi
    choose nested-kernel "$(reason "$obstacle")" "$(echo "$no_engine"; echo "$goal:"; { remedy "$obstacle"; engine_remedy; } | sed 's/^/  /')"
fi
if [ "$WHAT" = lab ] && is_set_up; then choose host; fi  # the lab itself names what it lacks
fail "$(reason "$last_obstacle"). $no_engine" "$(remedy "$last_obstacle" $needs nested-kernel; engine_remedy)"
