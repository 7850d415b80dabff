#!/bin/sh
# Keep a user's checkout usable after `sudo make`.
#
# ownership.sh restore     as root: give the generated files to the owner of the checkout
# ownership.sh check       as that owner: fail, and name the cure, if some still belong to another user
# ownership.sh -c COMMAND  make's shell for root in such a checkout: run the command, and then restore
set -u
CHECKOUT=$(cd "$(dirname "$0")/.." && pwd -P)

# A Debian system that a test has built depends on the owners of its files.
holds_a_system() { [ -n "$(find "$1" -maxdepth 6 -path '*/var/lib/dpkg' -print -quit 2>/dev/null)" ]; }

restore() (
    cd "$CHECKOUT" && [ "$(id -u)" = 0 ] && [ ! -O . ] || exit 0
    set -- .git/index .venv ./*.egg-info .hypothesis .*_cache pmxcfs/_*.so pmxcfs/_*.o pmxcfs/_*.c
    for path in build/*; do holds_a_system "$path" || set -- "$@" "$path"; done
    owner=$(ls -nd . | awk '{ print $3 ":" $4 }')
    # A file may vanish meanwhile, and a workspace's file system may ignore owners.
    {
        find build -maxdepth 0 -user 0 -exec chown -h "$owner" {} +
        find "$@" -xdev -user 0 -exec chown -h "$owner" {} +
        find . \( -name build -o -name .venv -o -name .git \) -prune -o -path '*/__pycache__*' -user 0 -exec chown -h "$owner" {} +
    } 2>/dev/null
    exit 0
)

check() {
    cd "$CHECKOUT" && [ "$(id -u)" != 0 ] && [ -O . ] || return 0
    for path in .venv .venv/bin ./*.egg-info .hypothesis .*_cache build build/*.lock build/*.txt build/log build/log/guest.log \
        build/kernels build/kernels/* build/runs build/evidence; do
        [ -e "$path" ] && [ ! -w "$path" ] || continue
        echo "$CHECKOUT/$path belongs to another user, probably since a command with sudo. To get it back, run:" >&2
        echo "    sudo '$CHECKOUT/dependencies/ownership.sh' restore" >&2
        return 1
    done
}

case ${1:-} in
restore | check) "$1" ;;
-c)
    trap restore EXIT
    trap 'exit 130' HUP INT TERM
    "$(command -v bash || echo sh)" "$@"
    ;;
*) echo 'usage: ownership.sh restore | check | -c COMMAND' >&2; exit 2 ;;
esac
