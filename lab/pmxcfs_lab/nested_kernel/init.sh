#!/bin/sh
# init.sh PYTHON: the first program in the nested kernel, after boot.sh has mounted the host's files.
set -eu

# qemu's shared folders are slow without a cache. With one, they show stale files, so only programs get it.
if [ "$(stat -f -c %T /)" = v9fs ]; then
    mkdir /run/live
    mount --bind / /run/live
    for folder in /usr "${1%/bin/*}"; do mount --bind "/run/cached$folder" "$folder"; done
    for folder in /usr/src /usr/local; do [ ! -d $folder ] || mount --bind "/run/live$folder" $folder; done
fi
mount -t fusectl fusectl /sys/fs/fuse/connections
for buffer in rmem_max wmem_max; do echo 16777216 >/proc/sys/net/core/$buffer; done
mkdir /run/lab-sessions /run/lab-state
mount -t tmpfs tmpfs /run/lab-state

unset TMPDIR
export PATH="${1%/*}:/usr/local/sbin:/usr/local/bin:$PATH" PMXCFS_LAB_IN_GUEST=1 PMXCFS_LAB_STATE=/run/lab-state/labs PMXCFS_LAB_HOST_FOLDERS=/
prlimit --pid $$ --nice=30  # down to -10: see NESTED_KERNEL_NICE
# Without these two, corosync does not lock its memory, and so need not touch all of it.
exec setpriv --bounding-set -ipc_lock,-sys_resource "$1" -Pm pmxcfs_lab.nested_kernel.server
