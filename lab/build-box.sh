#!/usr/bin/env bash
# Build build/box/pmxcfs-lab.box, a Vagrant box for libvirt: a small Debian 12 with corosync and pmxcfs. Needs root.
#
# DEB=path is the package to install, by default that of the last commit. The box has no udev, D-Bus or timers, and
# a minimal initramfs, so that it boots quickly under emulation too.
set -euo pipefail
[ -z "${DEB:-}" ] || DEB=$(realpath -e "$DEB")
cd "$(dirname "$0")/.."
readonly FOLDER=$PWD/build/box RELEASE=bookworm
readonly BOX=$FOLDER/pmxcfs-lab.box WORK=$FOLDER/work ROOT=$FOLDER/work/root
readonly PACKAGES="linux-image-cloud-amd64 tiny-initramfs systemd-sysv openssh-server sudo rsync ifupdown
    isc-dhcp-client iproute2 netbase procps ca-certificates corosync nftables python3"
readonly DISK_GB=8 BOOT_MB=63
# norandmaps: with random addresses, qemu translates the same libraries again for every process.
readonly FOR_EMULATION="norandmaps mitigations=off init_on_alloc=0 cryptomgr.notests no_timer_check nowatchdog tsc=reliable"

say() { printf 'box: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

install_tools() {
    [ "$(id -u) $(uname -sm)" = "0 Linux x86_64" ] ||
        fail "building a box needs root on Linux for x86-64. Use \`make lab-up\`, which needs no box, or set BOX_URL: see docs/lab-runtimes.md"
    dependencies/apt-install.sh mmdebstrap mmdebstrap
    dependencies/apt-install.sh qemu-img qemu-utils
    dependencies/apt-install.sh syslinux syslinux syslinux-common mtools
    dependencies/apt-install.sh sfdisk fdisk
    dependencies/apt-install.sh mke2fs e2fsprogs
    dependencies/apt-install.sh vagrant vagrant
}

# Vagrant's well-known public key, which it replaces at the first boot of a machine.
public_key() {
    find /usr/share/rubygems-integration /opt/vagrant -path '*/keys/vagrant.pub' -print -quit 2>/dev/null | grep . ||
        fail "the installed Vagrant has no keys/vagrant.pub"
}

configure_system() {
    local key
    key=$(public_key)
    chroot "$ROOT" useradd --create-home --shell /bin/bash --password '*' vagrant
    install -D -m 600 "$key" "$ROOT/home/vagrant/.ssh/authorized_keys"
    chroot "$ROOT" chown -R vagrant: /home/vagrant
    # The host's name servers and apt settings do not belong in a box that may be passed on.
    rm -f "$ROOT/etc/resolv.conf" "$ROOT/etc/apt/apt.conf.d/99mmdebstrap"
    # Everyone with the box would know its host keys, so each machine makes its own.
    rm -f "$ROOT"/etc/ssh/ssh_host_*
    install -m 644 lab/box-host-key.service "$ROOT/etc/systemd/system/"
    chroot "$ROOT" systemctl -q enable box-host-key.service
    echo pmxcfs-lab >"$ROOT/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 pmxcfs-lab\n' >"$ROOT/etc/hosts"
    echo 'vagrant ALL=(ALL) NOPASSWD: ALL' >"$ROOT/etc/sudoers.d/vagrant"
    echo '/dev/vda2 / ext4 defaults 0 0' >"$ROOT/etc/fstab"
    printf '%s\n' virtio_net virtio_rng fuse >"$ROOT/etc/modules-load.d/box.conf"
    printf 'auto lo eth0\niface lo inet loopback\niface eth0 inet dhcp\n' >"$ROOT/etc/network/interfaces"
    # OpenSSH's default key exchange is slow under emulation.
    printf '%s\n' 'KexAlgorithms curve25519-sha256,ecdh-sha2-nistp256' 'LoginGraceTime 0' 'UsePAM no' \
        'HostKey /etc/ssh/ssh_host_ed25519_key' >"$ROOT/etc/ssh/sshd_config.d/box.conf"
    mkdir -p "$ROOT/etc/systemd/system.conf.d"
    printf '[Manager]\nDefaultTimeoutStartSec=infinity\n' >"$ROOT/etc/systemd/system.conf.d/box.conf"
    : >"$ROOT/etc/machine-id"
    touch "$ROOT/etc/.updated" "$ROOT/var/.updated"
    chroot "$ROOT" systemctl -q disable corosync pve-cluster e2scrub_reap
    chroot "$ROOT" systemctl -q mask timers.target getty.target ifupdown-pre.service systemd-logind.service
}

make_root() {
    # shellcheck disable=SC2016  # mmdebstrap expands the hooks
    INITRD=No DEB=$DEB lab/pmxcfs_lab/debian-root.sh "$RELEASE" "$ROOT" "$PACKAGES" --quiet \
        --customize-hook='cp "$DEB" "$1/tmp/pmxcfs.deb"' \
        --customize-hook='chroot "$1" apt-get -qq --no-install-recommends install /tmp/pmxcfs.deb >/dev/null'
    configure_system
}

# Two partitions: the boot loader with the kernel, and the root file system. Nothing is mounted to write them.
make_disk() {
    local disk=$WORK/disk.raw mb=$((1 << 20)) kernel
    kernel=$(ls "$ROOT/lib/modules")
    env -u TMPDIR chroot "$ROOT" mktirfs -o /boot/initrd -m no -M no --include-modules=virtio_pci,virtio_blk "$kernel"
    printf 'default linux\nlabel linux\nkernel vmlinuz\ninitrd initrd\nappend %s\n' \
        "root=/dev/vda2 rw console=ttyS0 loglevel=4 $FOR_EMULATION" >"$WORK/syslinux.cfg"
    truncate -s "${DISK_GB}G" "$disk"
    printf '1M,%sM,e,*\n,,L\n' "$BOOT_MB" | sfdisk -q "$disk"
    dd if=/usr/lib/syslinux/mbr/mbr.bin of="$disk" conv=notrunc status=none
    mformat -i "$disk@@$mb" -T $((BOOT_MB * 2048)) -h 64 -s 32 -H 2048 ::
    mcopy -i "$disk@@$mb" "$ROOT/boot/vmlinuz-$kernel" ::vmlinuz
    mcopy -i "$disk@@$mb" "$ROOT/boot/initrd" "$WORK/syslinux.cfg" ::
    syslinux --offset "$mb" --install "$disk"
    mke2fs -q -t ext4 -E "offset=$(((1 + BOOT_MB) * mb))" -d "$ROOT" "$disk" "$((DISK_GB * 1024 - 1 - BOOT_MB))M"
    qemu-img convert -O qcow2 "$disk" "$WORK/box.img"
}

pack() {
    printf '{"provider": "libvirt", "format": "qcow2", "virtual_size": %s}\n' "$DISK_GB" >"$WORK/metadata.json"
    tar -C "$WORK" -cf "$BOX.new" metadata.json box.img
    mv "$BOX.new" "$BOX"
}

install_tools
mkdir -p "$FOLDER"
exec 9>"$FOLDER/lock" && flock 9
DEB=${DEB:-$(packaging/build-deb.sh "$RELEASE" | tail -n 1)}
made_of=$(cat lab/build-box.sh lab/box-host-key.service "$DEB" | sha256sum)
if [ ! -e "$BOX" ] || [ "$(cat "$FOLDER/made-of" 2>/dev/null)" != "$made_of" ]; then
    say "installing Debian and ${DEB##*/}, which takes a few minutes"
    rm -rf --one-file-system "$WORK"
    mkdir "$WORK"
    make_root
    make_disk
    pack
    rm -rf --one-file-system "$WORK"
    echo "$made_of" >"$FOLDER/made-of"
fi
echo "$BOX"
