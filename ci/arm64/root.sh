#!/usr/bin/env bash
# root.sh FOLDER COMMAND...: run a command in a Debian 13 for arm64, with emulated programs on the host's kernel.
#
# The first call builds it, as FOLDER/root. To save time, the host's apt fetches what the set-up and `make deb` would install,
# and four programs are Debian 13's for the host's processor: dpkg-deb, sleep, and the cross compiler's cc1 and as.
set -euo pipefail
cd "$(dirname "$0")/../.."
readonly NATIVE=$1/native ROOT=$1/root
shift

emulate() { ci/arm64/emulate.sh "$NATIVE/usr/bin/qemu-aarch64" "$@"; }

# wrap NAME PROGRAM [OPTION...]: a script that runs a native program inside the root, where $NATIVE is /native.
wrap() {
    local libraries=/native/usr/lib/x86_64-linux-gnu
    install -D /dev/stdin "$NATIVE.new/wrappers/$1" <<END
#!/native/usr/bin/busybox sh
exec $libraries/ld-linux-x86-64.so.2 --library-path $libraries /native${*:2} "\$@"
END
}

unpack_native_programs() {
    rm -rf "$NATIVE.new"
    lab/pmxcfs_lab/debian-root.sh --host-mirrors trixie "$NATIVE.new" \
        'binutils-aarch64-linux-gnu busybox-static cpp-14-aarch64-linux-gnu dpkg qemu-user' --variant=extract
    find "$NATIVE.new/usr/bin" -name 'qemu-*' ! -name qemu-aarch64 -delete
    wrap cc1 /usr/libexec/gcc-cross/aarch64-linux-gnu/14/cc1 -isystem /usr/lib/gcc/aarch64-linux-gnu/14/include
    wrap as /usr/bin/aarch64-linux-gnu-as
    wrap dpkg-deb /usr/bin/dpkg-deb
    ln -s ../usr/bin/busybox "$NATIVE.new/wrappers/sleep"  # the set-up polls with it
    mv "$NATIVE.new" "$NATIVE"
}

build_root() {
    rm -rf --one-file-system "$ROOT.new"
    emulate lab/pmxcfs_lab/debian-root.sh --host-mirrors trixie "$ROOT.new" \
        "busybox-static debhelper git kmod make $(sed 's/#.*//' dependencies/apt-packages.txt | xargs)" \
        --mode=root --architectures=arm64 --skip=check/qemu --dpkgopt=force-unsafe-io --dpkgopt='path-exclude=/usr/share/man/*/*' \
        --extract-hook="cp -al ${NATIVE@Q} \"\$1/native\"" \
        --extract-hook='ln -s /native/wrappers/dpkg-deb "$1/usr/sbin"' --customize-hook='rm "$1/usr/sbin/dpkg-deb"'
    mv "$ROOT.new" "$ROOT"
}

[ -d "$NATIVE" ] || unpack_native_programs
[ -d "$ROOT" ] || build_root
# Use the name servers and certificates of this machine.
for file in /etc/hosts /etc/resolv.conf /etc/ssl/certs/ca-certificates.crt; do cp -L "$file" "$ROOT$file"; done
export PATH=/native/wrappers:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8 COMPILER_PATH=/native/wrappers
unset TMPDIR MAKEFLAGS MAKELEVEL OUT PYTHON PYTHONPATH RELEASE
emulate sh -ec 'mount --rbind /dev "$0/dev"; mount -t proc proc "$0/proc"; exec chroot "$0" "$@"' "$ROOT" "$@"
