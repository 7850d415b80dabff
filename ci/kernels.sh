#!/bin/sh
# kernels.sh KERNEL COMMAND...: run a command under one of Debian's kernels. The script below documents the kernels.
exec "$(dirname "$0")/../lab/pmxcfs_lab/nested_kernel/boot.sh" "$@"
