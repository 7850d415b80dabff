#!/bin/sh
# The tool under test: set-option.sh KEY VALUE changes datacenter.cfg under its cluster lock.
# Exit status: 3 without quorum, 4 if the lock stays taken.
set -eu
file=/etc/pve/datacenter.cfg lock=/etc/pve/priv/lock/file-datacenter_cfg tries=0

until mkdir "$lock" 2>/dev/null; do
    [ -d "$lock" ] || grep -q '"quorate": 1' /etc/pve/.members || { echo 'no quorum' >&2; exit 3; }
    tries=$((tries + 1))
    [ "$tries" -lt 3 ] || { echo 'got lock request timeout' >&2; exit 4; }
    sleep 1
done
trap 'rmdir "$lock"' EXIT
{ sed "/^$1:/d" "$file"; echo "$1: $2"; } >"$file.tmp.$$"
mv "$file.tmp.$$" "$file"
