#!/bin/sh
# kernels.sh KERNEL COMMAND...: run a command in this checkout under one of Debian's kernels. boot.sh documents them.
cd "$(dirname "$0")/.." || exit
KERNEL_CACHE=$PWD/build/kernels KERNEL_INSTALLER=$PWD/dependencies/apt-install.sh exec lab/pmxcfs_lab/nested_kernel/boot.sh "$@"
