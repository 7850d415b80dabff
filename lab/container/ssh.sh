#!/bin/sh
# ssh.sh OPTION... NODE COMMAND: what Ansible runs in place of ssh, for a lab in a container or a nested kernel.
while [ $# -gt 2 ]; do
    case $1 in
    Lab=*) export LAB="${1#*=}" ;;
    Place=*) export PMXCFS_LAB_PLACE="${1#*=}" ;;
    esac
    shift
done
exec "$(dirname "$0")/../../pmxcfs-lab" ssh "$@"
