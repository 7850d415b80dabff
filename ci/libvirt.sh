#!/usr/bin/env bash
# libvirt.sh COMMAND...: run a command with a private libvirt, Vagrant home and lab directory. Needs root.
#
# libvirt runs in private namespaces, so the host's network, firewall, machines and labs are untouched, and no virtual
# machine outlives the command. The guests reach no mirror, so they boot the box of `make box`. They use KVM if that
# box boots with it. Otherwise they are emulated, and PMXCFS_LAB_PATIENCE is 20 unless it is set.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly FOLDER=$PWD/build/libvirt KVM_BOOTS_WITHIN_S=20

say() { printf 'libvirt: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

# A /dev/kvm can exist and still be unable to run guests, as in some nested virtual machines.
kvm_boots() {
    [ -w /dev/kvm ] || return 1
    tar -C "$FOLDER" -xf "$1" box.img
    grep -qa 'Welcome to' <(timeout "$KVM_BOOTS_WITHIN_S" qemu-system-x86_64 -accel kvm -m 512 -nic none -display none \
        -serial stdio -drive "file=$FOLDER/box.img,if=virtio" </dev/null 2>/dev/null)
}

# The checkout stays visible, even if it is in a directory that is hidden.
make_private() {
    local path
    mount -t tmpfs tmpfs /run
    mount -t sysfs sysfs /sys
    mkdir -p "$FOLDER"/{dev/net,dev/pts,dev/shm,etc/libvirt,var/lib,var/log,var/cache}
    for path in null zero full random urandom tty net/tun "$@"; do
        touch "$FOLDER/dev/$path"
        mount --bind "/dev/$path" "$FOLDER/dev/$path"
    done
    cp -P /dev/{fd,stdin,stdout,stderr} "$FOLDER/dev"
    mount -t devpts -o newinstance,ptmxmode=666 devpts "$FOLDER/dev/pts"
    ln -s pts/ptmx "$FOLDER/dev/ptmx"
    for path in dev etc/libvirt var/log var/cache var/lib; do mount --no-canonicalize --rbind "build/libvirt/$path" "/$path"; done
    [ -d "$PWD" ] || { mkdir -p "$PWD" && mount --no-canonicalize --bind . "$PWD"; }
    ip link set lo up
}

start_libvirt() {
    printf '%s\n' 'user = "root"' 'group = "root"' 'security_driver = "none"' 'dynamic_ownership = 0' \
        'remember_owner = 0' 'namespaces = []' 'cgroup_controllers = []' >/etc/libvirt/qemu.conf
    printf '%s\n' 'auth_unix_rw = "none"' 'auth_unix_ro = "none"' 'keepalive_interval = -1' >/etc/libvirt/libvirtd.conf
    mkdir -p /var/lib/libvirt/images /var/log/libvirt
    { virtlogd --daemon && libvirtd --daemon && virsh -q version; } >/var/log/libvirt-start.log 2>&1 ||
        fail "libvirt did not start: $(tail -n 1 /var/log/libvirt-start.log)"
}

if [ "${1:-}" = --inside ]; then
    # shellcheck disable=SC2086  # "kvm", or no argument
    make_private $2
    start_libvirt
    shift 2
    "$@" # not exec: process 1 has to reap the orphans
    exit
fi

[ $# != 0 ] || fail "usage: ci/libvirt.sh COMMAND..."
[ "$(uname -m)" = x86_64 ] || fail 'our box is for x86-64. On this machine, `make e2e` tests the lab without Vagrant'
[ "$(id -u)" = 0 ] || fail "this needs root: use sudo"
dependencies/apt-install.sh --packages vagrant vagrant-libvirt libvirt-daemon-system libvirt-clients qemu-system-x86 qemu-utils \
    dnsmasq-base iproute2 iptables rsync openssh-client
box=$(lab/build-box.sh)
exec 9>"$FOLDER.lock"
flock -n 9 || fail "another run is using $FOLDER: wait until it has finished"
rm -rf --one-file-system "$FOLDER"
mkdir "$FOLDER"
trap 'rm -rf --one-file-system "$FOLDER"/{box.img,home,var/lib}' EXIT
if kvm_boots "$box"; then
    kvm=kvm
    say "the machines use KVM"
else
    export PMXCFS_LAB_PATIENCE=${PMXCFS_LAB_PATIENCE:-20}
    say "KVM does not work here, so the machines are emulated, which is slow"
fi
export VAGRANT_HOME=$FOLDER/home VAGRANT_DEFAULT_PROVIDER=libvirt VAGRANT_CHECKPOINT_DISABLE=1
export LIBVIRT_DEFAULT_URI=qemu:///system PMXCFS_PRIVATE_LIBVIRT=1
# Nobody else reaches these machines, so Vagrant need not spend time on replacing its key.
mkdir "$VAGRANT_HOME"
echo 'Vagrant.configure("2") { |config| config.ssh.insert_key = false }' >"$VAGRANT_HOME/Vagrantfile"
env -u BOX -u BOX_URL unshare --net --mount --pid --fork --kill-child --mount-proc ci/libvirt.sh --inside "${kvm:-}" "$@"
