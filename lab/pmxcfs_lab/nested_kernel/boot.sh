#!/usr/bin/env bash
# Run a command under one of Debian's kernels: boot.sh [uml-]6.1|[uml-]6.12|[uml-]newest|zfs COMMAND...
#
# qemu boots the kernel without KVM and without a network. Its root is this machine's, read-only, under a tmpfs overlay.
# So the command finds all files and programs, and changes nothing. The exit status is the command's.
# This needs apt, but no privilege. The kernel comes from apt's mirror, and stays in the folder KERNEL_CACHE. `--prepare` as
# the command only gets it, and `--packages` only prints the Debian packages that are needed for that. If KERNEL_INSTALLER is
# set, that program installs them.
# With `uml-`, it is Debian's User-mode Linux of that version, which is three times as fast, since it emulates no processor.
# Where that cannot run, qemu is used, as for 6.1 on a processor with AMX. `uml` is `uml-6.1`.
# `zfs` is 6.1 with OpenZFS and its tools. Debian has no binary of that module, so the first run compiles it, on Debian 12.
# KERNEL_DISK names a file that the machine gets as a disk, and can change: /dev/vda, after `modprobe virtio_blk`.
# KERNEL_ROOT is another root, with busybox-static, and KERNEL_ARCHITECTURE its architecture. `6.12-16k` is arm64's kernel with
# pages of 16 KiB.
#
# keeper.py sets KERNEL_CHANNEL to the descriptor of a socket, which the command finds as the
# device $CHANNEL, and KERNEL_JOB to a folder for this run. The root is then this machine's own, and writable. This script
# becomes the kernel's process, and tries no other kernel. KERNEL_KVM=1 makes qemu use KVM.
set -euo pipefail
SELF=$(realpath "$0")
[ "${1:-}" != uml ] || set -- uml-6.1 "${@:2}"
readonly KERNEL=${1:-} CACHE=${KERNEL_CACHE:-$PWD/build/kernels}
readonly FOLDER=$CACHE/$KERNEL${KERNEL_ARCHITECTURE:+-$KERNEL_ARCHITECTURE} LIMIT_S=${KERNEL_LIMIT_S:-7200}
readonly CHANNEL=${KERNEL_CHANNEL:-} MEMORY_MB=${KERNEL_MEMORY_MB:-2048} ROOT=${KERNEL_ROOT:-}
PATH+=:/usr/sbin:/sbin

say() { printf 'kernels: %s\n' "$*" >&2; }
fail() { say "$@"; exit 2; }
is_uml() { [[ $KERNEL = uml-* ]]; }

[ $# -ge 2 ] || fail "usage: ci/kernels.sh [uml-]6.1|[uml-]6.12|[uml-]newest|zfs COMMAND..."
shift
flavour='' processor=cortex-a72
case $KERNEL in
6.1 | uml-6.1 | zfs) suites=bookworm ;;
6.12 | uml-6.12) suites=trixie ;;
6.12-16k) suites=trixie flavour=-16k processor=cortex-a76 ;;
uml-newest) suites=unstable ;;
newest) suites='trixie-backports unstable experimental' ;;
*) fail "unknown kernel $KERNEL: choose 6.1, 6.12 or newest, each with or without uml-, or zfs" ;;
esac

architecture=${KERNEL_ARCHITECTURE:-$(dpkg --print-architecture)}
case $architecture in
amd64) package=qemu-system-x86 console=ttyS0 qemu=(qemu-system-x86_64 -M q35 -cpu 'qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt') ;;
arm64) package=qemu-system-arm console=ttyAMA0 qemu=(qemu-system-aarch64 -M virt -cpu "$processor") ;;
*) fail "only amd64 and arm64 are supported, not $architecture" ;;
esac

lacks_amx_support() { [ "$KERNEL" = uml-6.1 ] && grep -qw amx_tile /proc/cpuinfo; }

if is_uml && { [ "$architecture" != amd64 ] || lacks_amx_support; }; then
    [[ $1 != --* ]] || fail "$KERNEL does not support this processor"
    say "User-mode Linux may not support this processor, so qemu is used"
    exec bash "$SELF" "${KERNEL#uml-}" "$@"
fi

# apt with sources and lists of its own, so that the machine's stay as they are.
own_apt() {
    "$1" -o "Dir::Etc::SourceList=$FOLDER/apt/sources.list" -o Dir::Etc::SourceParts=/dev/null -o "Dir::State::Lists=$FOLDER/apt/lists" \
        -o Dir::State::Status=/dev/null -o "Dir::Cache=$FOLDER/apt" -o APT::Sandbox::User=root -o Acquire::Languages=none \
        -o "APT::Architecture=$architecture" -o "APT::Architectures=$architecture" \
        -o Acquire::GzipIndexes=false -o Dir::Cache::pkgcache=packages.bin "${@:2}"
}

# The parts of the kernel that a package depends on. New kernels come in several.
parts_of() { own_apt apt-cache show "$1" | sed -n '/^$/q; s/^Depends: //p' | grep -oE 'linux-(image|base|binary|modules)-[0-9][^ ,]*' || true; }

# use_sources COMPONENT SUITE...
use_sources() {
    local mirror suite
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    mkdir -p "$FOLDER/apt/lists/partial"
    for suite in "${@:2}"; do
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${mirror:-http://deb.debian.org/debian} $suite $1"
    done >"$FOLDER/apt/sources.list"
    own_apt apt-get -q update || true  # a mirror may lack one of the suites
}

newest_version() { own_apt apt-cache madison "$1" | awk 'NR == 1 { print $3 }'; }

# unpack DIRECTORY PACKAGE...
unpack() {
    local file
    (cd "$FOLDER/apt" && own_apt apt-get -q download "${@:2}")
    for file in "$FOLDER"/apt/*.deb; do dpkg-deb -x "$file" "$1" && rm "$file"; done
}

download() {
    local modules
    rm -rf "$FOLDER"
    # shellcheck disable=SC2086  # one argument per suite is meant
    use_sources main $suites
    if is_uml; then download_uml; else download_image; fi
    rm -rf "$FOLDER/apt"
    modules=$(find "$FOLDER/root" -type d -path '*/lib/modules/*' -prune -print -quit)
    depmod -b "${modules%/lib/modules/*}" "${modules##*/}"
    ln -sr "${modules%/*}" "$FOLDER/modules"
    mv "$(find "$FOLDER/root" -type f -name 'vmlinuz*' -print -quit)" "$FOLDER/vmlinuz"
}

download_image() {
    local version image
    version=$(newest_version "linux-image-$architecture$flavour")
    image=$(parts_of "linux-image-$architecture$flavour=${version:?the mirror has no kernel in $suites}")
    # shellcheck disable=SC2046  # one argument per package is meant
    unpack "$FOLDER/root" "$image" $(parts_of "$image")
    [ "$KERNEL" != zfs ] || add_zfs "${image#linux-image-}"
}

# It is a program, and may need a newer C library than this machine has. It starts in its folder, which may be moved.
download_uml() {
    local loader
    unpack "$FOLDER/root" user-mode-linux
    unpack "$FOLDER/libc" libc6
    mv "$FOLDER/root/usr/lib/uml" "$FOLDER/root/lib"
    mv "$FOLDER/root/usr/bin/linux.uml" "$FOLDER/root/vmlinuz"
    loader=$(cd "$FOLDER" && find libc -type f -name 'ld-linux*')
    patchelf --set-interpreter "$loader" --set-rpath "${loader%/*}" "$FOLDER/root/vmlinuz"
}

# Compiles the module against the headers of exactly this kernel, and unpacks the tools into $FOLDER/tools.
# The backport is the series that Proxmox VE 9 has.
add_zfs() {
    local release=$1 work=$FOLDER/apt/work headers version
    headers=$work/usr/src/linux-headers-${release%-*}
    unpack "$work" "linux-headers-$release" "linux-headers-${release%-*}-common" linux-kbuild-6.1
    use_sources contrib bookworm bookworm-backports
    version=$(newest_version zfs-dkms)
    unpack "$work" "zfs-dkms=${version:?the mirror has no zfs-dkms in contrib}"
    # shellcheck disable=SC2046  # one argument per package is meant
    unpack "$FOLDER/tools" "zfsutils-linux=$version" \
        $(own_apt apt-cache show "zfsutils-linux=$version" | grep -oE 'lib[a-z0-9]+linux ' | sed "s/ /=$version/" | sort -u)
    sed -i "s| /usr/src/| $work/usr/src/|" "$headers-$architecture/Makefile"
    sed -i '/^CONFIG_DEBUG_INFO/d' "$headers-$architecture/include/config/auto.conf"  # compiles faster
    (
        cd "$work"/usr/src/zfs-*
        ./configure --with-config=kernel --with-linux="$headers-common" --with-linux-obj="$headers-$architecture"
        make -j "$(nproc)"
        find module -name '*.ko' -exec install -D -t "$FOLDER/root/lib/modules/$release/extra" {} +
    )
}

# An initramfs that mounts the root, and starts the script that a run has put into the shared folder.
# The kernel passes unknown parameters, such as `job` and `writable`, to it as variables.
make_initramfs() {
    local tree=$FOLDER/initramfs modules release file
    local needed='virtio_pci 9pnet_virtio 9p overlay' share='-t 9p -o trans=virtio,version=9p2000.L,msize=512000'
    local host="$share,ro,cache=loose host" live="$share,cache=mmap live" job="$share job"
    ! is_uml || needed=overlay host='-t hostfs -o ro host' live='-t hostfs live' job='-t hostfs -o "$job" job'
    modules=$(realpath "$FOLDER"/modules/*)
    release=${modules##*/}
    rm -rf "$tree"
    mkdir -p "$tree"/{bin,modules,host,memory,new}
    cp "$ROOT/bin/busybox" "$tree/bin"
    { ldd "$ROOT/bin/busybox" || true; } | { grep -o '/[^ ]*' || true; } | xargs -r cp --parents -t "$tree"
    {
        echo '#!/bin/busybox sh'
        echo 'set -e; export PATH=/bin; /bin/busybox --install -s /bin'
        # shellcheck disable=SC2086  # one argument per module is meant
        modprobe -d "${modules%/lib/modules/*}" -S "$release" -a --show-depends $needed |
            awk 'sub(/^insmod /, "") && !seen[$0]++' | while read -r file; do
            case $file in *.xz) busybox xzcat "$file" ;; *) cat "$file" ;; esac >"$tree/modules/${file##*/}.ko"
            echo "insmod /modules/${file##*/}.ko"
        done
        cat <<END
mount $host /host
if [ -n "\$writable" ]; then
    mount $live /new
else
    mount -t tmpfs tmpfs /memory
    mkdir /memory/upper /memory/work
    mount -t overlay -o lowerdir=/host,upperdir=/memory/upper,workdir=/memory/work overlay /new
fi
mount -t proc proc /new/proc
mount -t sysfs sysfs /new/sys
mount -t devtmpfs devtmpfs /new/dev
mkdir -p /new/dev/shm /new/dev/pts
mount -t devpts devpts /new/dev/pts
for folder in run dev/shm; do mount -t tmpfs tmpfs /new/\$folder; done
ln -s /proc/self/fd /new/dev/fd
ln -s fd/0 /new/dev/stdin && ln -s fd/1 /new/dev/stdout && ln -s fd/2 /new/dev/stderr
mkdir /new/run/job /new/run/cached
mount --move /host /new/run/cached
mount $job /new/run/job
exec switch_root /new /bin/bash /run/job/script
END
    } >"$tree/init"
    chmod +x "$tree/init"
    (cd "$tree" && find . | busybox cpio -o -H newc) >"$FOLDER/initrd.new"
    mv "$FOLDER/initrd.new" "$FOLDER/initrd"
}

needed_packages() {
    printf '%s\n' debian-archive-keyring kmod
    command -v busybox >/dev/null || echo busybox-static  # it conflicts with the package busybox
    if is_uml; then printf '%s\n' gcc libc6-dev patchelf; else echo "$package"; fi
    [ "$KERNEL" != zfs ] || printf '%s\n' dmsetup file gcc-12 libelf1 make
}

prepare() {
    # shellcheck disable=SC2046  # one argument per package
    [ -z "${KERNEL_INSTALLER:-}" ] || "$KERNEL_INSTALLER" --packages $(needed_packages)
    [ ! "$FOLDER/initrd" -nt "$SELF" ] || return 0
    [ -e "$FOLDER/vmlinuz" ] || say "getting Linux $KERNEL; details go to $FOLDER.log"
    trap 'tail -n 5 "$FOLDER.log" >&8; say "Linux $KERNEL could not be prepared" 2>&8' EXIT
    exec 8>&2
    {
        [ -e "$FOLDER/vmlinuz" ] || download
        ! is_uml || gcc -shared -fPIC -Wl,-z,now -o "$FOLDER/preload.so" "${SELF%/*}/uml-preload.c"
        make_initramfs
    } >"$FOLDER.log" 2>&1
    trap - EXIT
}

# corosync's real-time priority would starve everything else on an emulated processor.
write_script() {
    local device=/dev/tty1
    is_uml || device='$(modprobe virtio_console; until ls /dev/vport* 2>/dev/null; do sleep 0.1; done)'
    cat <<END
export PATH=/run/kernel:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8 TERM=dumb TMPDIR=/var/tmp PMXCFS_LAB_PATIENCE=10
mkdir -p /run/kernel/lib && ln -s ${FOLDER@Q}/modules /run/kernel/lib
printf '#!/bin/sh\nexec /sbin/modprobe -d /run/kernel "\$@"\n' >/run/kernel/modprobe && chmod +x /run/kernel/modprobe
echo /run/kernel/modprobe >/proc/sys/kernel/modprobe
if [ -n "\$writable" ]; then
    export CHANNEL=$device
else
    mkdir -p /var/lib/pmxcfs-lab && mount -t tmpfs tmpfs /var/lib/pmxcfs-lab  # hides the labs of the host
fi
modprobe -a fuse veth bridge tun && chmod 666 /dev/fuse
ip link set lo up
if [ -d ${FOLDER@Q}/tools ]; then
    PATH+=:${FOLDER@Q}/tools/sbin
    ldconfig ${FOLDER@Q}/tools/lib/*-linux-gnu
    modprobe zfs zfs_arc_max=268435456
fi
cd ${PWD@Q}
echo "kernels: Linux \$(uname -r) has booted" | tee /run/job/booted
setpriv --bounding-set -sys_nice ${*@Q} </dev/null 2>&1 | cat
echo \${PIPESTATUS[0]} >/run/job/status
sync
busybox poweroff -f
END
}

# boot_qemu WRAPPER...: with the same addresses in each process (norandmaps), qemu translates Python's code only once.
boot_qemu() {
    local options=(-accel 'tcg,tb-size=512') root=local,path=$ROOT/,security_model=none,multidevs=remap
    # This clock counts instructions, so a busy host does not trigger the daemon's timeouts.
    [ -z "${KERNEL_ARCHITECTURE:-}" ] || options+=(-icount shift=1)
    local clock=clocksource=hpet  # on a busy host, an emulated kernel misjudges the TSC's rate
    [ -z "${KERNEL_KVM:-}" ] || clock=tsc=reliable
    [ -z "${KERNEL_KVM:-}" ] || options=(-accel kvm -cpu host -smp "$(($(nproc) < 4 ? $(nproc) : 4))")
    [ -z "$CHANNEL" ] || options+=(-virtfs "$root,mount_tag=live" -chardev "socket,id=channel,fd=$CHANNEL"
        -device virtio-serial-pci -device 'virtserialport,chardev=channel')
    exec "$@" "${qemu[@]}" "${options[@]}" -m "$MEMORY_MB" -nic none -display none -monitor none \
        -serial stdio -no-reboot -kernel "$FOLDER/vmlinuz" -initrd "$FOLDER/initrd" \
        -append "console=$console quiet loglevel=1 panic=-1 mitigations=off norandmaps init_on_alloc=0 $clock writable=$CHANNEL" \
        ${KERNEL_DISK:+-drive "file=$KERNEL_DISK,format=raw,if=virtio"} \
        -virtfs "$root,mount_tag=host,readonly=on" -virtfs "local,path=$job,mount_tag=job,security_model=none"
}

# boot_uml WRAPPER...: new versions can catch system calls with seccomp, which is faster than ptrace.
boot_uml() {
    cd "$FOLDER"
    ulimit -Sn hard  # it keeps a descriptor for each of the host's files in its cache
    exec "$@" env "TMPDIR=$job" LD_PRELOAD=./preload.so ./vmlinuz "mem=${MEMORY_MB}M" initrd=initrd "uml_dir=$job" seccomp=auto \
        con=null con0=null,fd:1 ${CHANNEL:+"con1=fd:$CHANNEL"} quiet loglevel=1 "job=$job" "writable=$CHANNEL"
}

boot() { if is_uml; then boot_uml "$@"; else boot_qemu "$@"; fi; }

[ "$1" != --packages ] || { needed_packages; exit; }
mkdir -p "$CACHE"
(flock 9; prepare) 9>"$CACHE/lock"  # two runs may begin at once
[ "$1" != --prepare ] || exit 0
[ -z "$ROOT" ] || { mkdir -p "$ROOT$FOLDER" && cp -au "$FOLDER"/{modules,root} "$ROOT$FOLDER"; }
job=${KERNEL_JOB:-$(mktemp -d)}
write_script "$@" >"$job/script"
[ -z "$CHANNEL" ] || boot
trap 'rm -rf "$job"' EXIT
boot timeout --foreground "$LIMIT_S" </dev/null | sed -u 's/\r$//' || true
if is_uml && [ ! -e "$job/booted" ]; then
    say "User-mode Linux does not boot on this machine, so qemu is used"
    rm -rf "$job"
    exec bash "$SELF" "${KERNEL#uml-}" "$@"
fi
[ -s "$job/status" ] || fail "the command did not finish under Linux $KERNEL: the virtual machine crashed, or exceeded KERNEL_LIMIT_S=$LIMIT_S"
say "Linux $KERNEL took $SECONDS s"
exit "$(cat "$job/status")"
