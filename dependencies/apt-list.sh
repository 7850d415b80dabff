#!/bin/sh
# apt-list.sh wanted|missing lab|nested-kernel|all: print the Debian packages that dependencies/setup.sh installs for that purpose.
set -eu
cd "$(dirname "$0")"

listed() { sed -e "$1" -e 's/#.*//' -e 's/[[:space:]]//g' -e '/^$/d' apt-packages.txt; }

# What pmxcfs_lab/nested_kernel/boot.sh needs for the nested kernel that is tried first.
for_nested_kernel() {
    printf '%s\n' debian-archive-keyring kmod
    command -v busybox >/dev/null || echo busybox-static
    case $(uname -m) in x86_64) echo patchelf ;; aarch64) echo qemu-system-arm ;; esac
}

wanted() {
    if [ "$1" = all ]; then listed ''; else listed '/^# ---/,$d'; fi
    [ "$1" != nested-kernel ] || for_nested_kernel
}

missing() {
    packages=$(wanted "$1")
    # shellcheck disable=SC2086  # one argument per package
    installed=$(dpkg-query -W -f='${db:Status-Status} ${Package}\n' $packages 2>/dev/null | sed -n 's/^installed //p')
    echo "$packages" | grep -vxF "$installed" | sort -u
}

"$1" "$2"
