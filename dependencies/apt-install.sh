#!/usr/bin/env bash
# Install Debian packages that only some targets need. What every target needs is in dependencies/apt-packages.txt.
#
# apt-install.sh COMMAND PACKAGE...      installs the packages if the command is missing
# apt-install.sh --packages PACKAGE...   installs those that are missing
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
readonly COMMAND=$1 LOG=build/${1#--}-apt.log
shift
export DEBIAN_FRONTEND=noninteractive

say() { printf 'apt-install: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }
is_installed() { dpkg-query -W -f='${db:Status-Status}\n' "$1" 2>/dev/null | grep -qx installed; }

missing=()
if [ "$COMMAND" = --packages ]; then
    for package; do is_installed "$package" || missing+=("$package"); done
else
    command -v "$COMMAND" >/dev/null || missing=("$@")
fi
[ ${#missing[@]} != 0 ] || exit 0
command -v apt-get >/dev/null || fail "install this system's equivalent of these Debian packages: ${missing[*]}"
[ "$(id -u)" = 0 ] || fail "packages are missing: run \`sudo apt-get update && sudo apt-get install -y --no-install-recommends ${missing[*]}\`"
say "installing ${missing[*]}"
mkdir -p build
{
    flock 9 # CI's lanes install at the same time
    dpkg --configure -a # an earlier installation may have been interrupted
    apt-get -q update
    apt-get -q -y -o DPkg::Lock::Timeout=300 --no-install-recommends --no-remove install "${missing[@]}"
} 9>build/apt.lock >"$LOG" 2>&1 </dev/null || fail "apt-get could not install them (see $LOG): $(tail -n 1 "$LOG")"
