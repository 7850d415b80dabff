#!/bin/sh
# apt-list.sh wanted|missing PURPOSE...: print the Debian packages that dependencies/setup.sh installs for these purposes.
#
# A purpose is lab, nested-kernel or all.
set -eu
cd "$(dirname "$0")"

listed() { sed -e "$1" -e 's/#.*//' -e 's/[[:space:]]//g' -e '/^$/d' apt-packages.txt; }

# What pmxcfs_lab/nested_kernel/boot.sh needs for the nested kernel that is tried first.
for_nested_kernel() {
    if [ "$(uname -m)" = x86_64 ]; then kernel=uml-newest; else kernel=6.12; fi
    ../lab/pmxcfs_lab/nested_kernel/boot.sh $kernel --packages 2>/dev/null || true  # it only knows Debian
}

wanted() {
    for purpose do
        if [ "$purpose" = all ]; then listed ''; else listed '/^# ---/,$d'; fi
        [ "$purpose" != nested-kernel ] || for_nested_kernel
    done
}

missing() {
    packages=$(wanted "$@")
    # shellcheck disable=SC2086  # one argument per package
    installed=$(dpkg-query -W -f='${db:Status-Status} ${Package}\n' $packages 2>/dev/null | sed -n 's/^installed //p')
    echo "$packages" | grep -vxF "$installed" | sort -u
}

"$@"
