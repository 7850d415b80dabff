#!/bin/sh
# Prints what Proxmox's pvesm printed when the history was recorded: list STORAGE [--vmid N], status.
set -eu
recorded=/run/oracle/recorded

case "$#:${1-}:${3-}" in
1:status:)
    awk 'FILENAME ~ /cfg$/ { if ($1 == "dir:") defined[$2]; next }
        FNR == 1 || $1 == "local" || $1 in defined' /etc/pve/storage.cfg "$recorded/status"
    ;;
2:list: | 4:list:--vmid)
    if [ "$2" != local ] && ! grep -qsx "dir: $2" /etc/pve/storage.cfg; then
        echo "storage '$2' does not exist" >&2
        exit 255
    fi
    awk -v vmid="${4-}" 'NR == 1 || vmid == "" || $NF == vmid' "$recorded/list-$2"
    ;;
*)
    echo "pvesm $*: this command was not recorded" | tee /run/oracle/not-recorded >&2
    exit 255
    ;;
esac
