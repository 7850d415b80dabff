#!/bin/sh
# where.sh lab | tests: print where these run: "host", or "container" or "nested-kernel" and the reason. Nothing else decides that.
#
# A lab stays where it is. Otherwise the first place that works is taken. PMXCFS_LAB_PLACE overrides this.
# If none can work, this says what to do, and fails.
set -u
CHECKOUT=$(cd "$(dirname "$0")/.." && pwd -P)
cd "$CHECKOUT" || exit
. lab/container/engine.sh
readonly WHAT="$1" CAP_NET_ADMIN=12
PATH=$PATH:/usr/sbin:/sbin

choose() { echo "$*"; exit 0; }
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
        unshare --user true 2>&1 || return  # if this is refused, --map-auto leaves a process behind
        set -- --map-root-user --map-auto "$@"
    fi
    LC_ALL=C unshare --fork --pid --mount-proc --uts --ipc --net "$@" 2>&1
}

can_create_networks() {
    if has ip; then
        as_node sh -c 'ip link add type bridge && ip link add type veth' >/dev/null
    else
        [ $((0x$(as_node sed -n 's/^CapEff:.//p' /proc/self/status) >> CAP_NET_ADMIN & 1)) = 1 ]
    fi
}

# Print why this kernel will not do.
kernel_obstacle() {
    if [ "$WHAT" = tests ] && ! is_root; then echo 'You are not root'
    elif ! as_node true >/dev/null; then echo 'You may not create namespaces'
    elif ! can_create_networks; then echo 'You may not create networks'
    elif ! lab/fuse-device.sh; then echo 'You may not open /dev/fuse'
    elif [ "$WHAT" = tests ] && as_node pivot_root '' '' | grep -q 'not permitted'; then echo 'You may not call pivot_root'
    fi
}

# setup_obstacle lab | nested-kernel | all: print why dependencies/setup.sh cannot do that here.
setup_obstacle() {
    if [ "$(uname -s)" != Linux ]; then echo 'This is not Linux'
    elif [ "$1" = nested-kernel ] && ! has apt-get; then echo 'This is not Debian'
    elif [ "$1" != all ] && is_set_up; then return
    elif python_is_too_old; then echo 'Python is older than 3.11'
    elif ! has apt-get && [ -z "${SKIP_APT:-}" ]; then echo 'This is not Debian'
    elif [ ! -w . ]; then echo 'You may not write to this checkout'
    elif ! is_root && lacks_packages "$1"; then echo 'You are not root, and packages are missing'
    fi
}

# way_on OBSTACLE lab | nested-kernel | all
way_on() {
    case $1 in
    *'packages are missing')
        echo 'Install them, and try again:'
        echo "    sudo apt-get update && sudo apt-get install -y --no-install-recommends uidmap $(dependencies/apt-list.sh missing "$2" | xargs)" ;;
    *checkout) echo 'Clone it into a folder of yours, and try again there.' ;;
    Python*) echo 'Name a newer one, as in PYTHON=python3.12, or use an image of Debian 12 or 13, or start Docker or Podman.' ;;
    *Linux) echo 'Install and start Docker or Podman.' ;;
    *) echo 'Install and start Docker or Podman. In a container, use an image of Debian 12 or 13 instead.' ;;
    esac
}

engine_answers() {
    refusal='PMXCFS_LAB_CONTAINER forbids it'
    [ -z "${PMXCFS_LAB_CONTAINER:-}" ] && find_engine 2>/dev/null
}

case ${PMXCFS_LAB_PLACE:-} in
'') ;;
host) choose host ;;
container | nested-kernel) choose "$PMXCFS_LAB_PLACE" 'PMXCFS_LAB_PLACE is set' ;;
guest) choose nested-kernel 'PMXCFS_LAB_PLACE is set' ;;  # its earlier name
*) fail "PMXCFS_LAB_PLACE must be host, container or nested kernel, not \"$PMXCFS_LAB_PLACE\"." ;;
esac
case ${PMXCFS_LAB_CONTAINER:-no} in no | 0 | false | off) ;; *) choose container 'PMXCFS_LAB_CONTAINER is set' ;; esac

obstacle=$(setup_obstacle lab)
if [ "$WHAT" = lab ]; then
    # The other providers need no namespaces, and their labs are later used without naming the provider.
    if [ "${PROVIDER:-namespaces}" != namespaces ]; then
        [ -n "$obstacle" ] || choose host
        case $obstacle in *'packages are missing' | *checkout) advice=$(way_on "$obstacle" lab) ;; *) advice='See docs/containers.md.' ;; esac
        fail "The provider $PROVIDER needs the lab's programs on this host. $obstacle." "$advice" \
            'Without PROVIDER, or with `docker compose up` in lab/, an engine is enough.'
    fi
    if nested_kernel_is_running; then choose nested-kernel 'Another lab is there'; fi
    if [ -z "$obstacle" ] && has_native_labs; then choose host; fi
fi

[ "$WHAT" = lab ] || is_root || obstacle='You are not root'
obstacle=${obstacle:-$(kernel_obstacle)}
if [ -z "$obstacle" ]; then
    # On other systems than Debian, nothing is installed if an engine will do.
    if is_set_up || is_debian || ! lacks_packages lab || ! engine_answers; then choose host; fi
    choose container 'This is not Debian'
fi
if engine_answers; then choose container "$obstacle"; fi

if [ "$WHAT" = lab ]; then needs=nested-kernel; else needs=all; fi
last_obstacle=$(setup_obstacle $needs)
[ -n "$last_obstacle" ] || choose nested-kernel "$obstacle, and no container engine will do"
if [ "$WHAT" = lab ] && is_set_up; then choose host; fi  # the lab itself names the privilege that it lacks
fail "$last_obstacle. No container engine answers either: ${refusal%.}." "$(way_on "$last_obstacle" $needs)"
