"""With either daemon, the recipes of a restore work, and print the plans that the manual shows."""

import pytest
from pmxcfs_lab.plan import Options

from tests.e2e.recipes import OTHER_DISK, Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with
from tests.support.recipes import recipe_named

pytestmark = [
    pytest.mark.lab_has("namespaces"),
    pytest.mark.tier("release"),
    pytest.mark.parametrize("daemon", EITHER_DAEMON),
]

DATABASE = "/var/lib/pve-cluster/config.db"
BACK_UP = "hostname >/etc/hostname && pmxcfs-ctl backup . && mv pmxcfs-*.tar.gz backup.tar.gz"
REINSTALL = """systemctl stop pve-cluster corosync
rm -rf /var/lib/pve-cluster/* /etc/corosync/*
systemctl start pve-cluster"""
FURNISH = r"""set -e; cd /etc/pve; mkdir -p nodes/node1/qemu-server nodes/node1/lxc
printf 'rbd: ceph\n\tpool guests\n' >storage.cfg
echo 'keyboard: de' >datacenter.cfg
echo 'user:ann@pve:1:0::::::' >user.cfg
echo 'scsi0: ceph:vm-100-disk-0,size=32G' >qemu-server/100.conf
echo 'rootfs: ceph:vm-201-disk-0,size=8G' >lxc/201.conf"""
LOSE_FILES = "cd /etc/pve && rm lxc/201.conf && echo 'keyboard: fr' >datacenter.cfg"
ARE_BACK = "cd /etc/pve && grep vm-201 nodes/node1/lxc/201.conf && grep ': de' datacenter.cfg"


@pytest.fixture
def start(make_lab, daemon):
    labs = []

    def start(count):
        labs.append(lab_with(daemon, make_lab, count, options=Options(crypto=True)))
        return Cook(labs[-1])

    yield start
    for lab in labs:
        lab.down()


def switch_off(cook, node):
    cook.run(node, "systemctl stop pve-cluster corosync; ip link set eth0 down")
    cook.until("node1", f"""grep '"{node}".*"online": 0' /etc/pve/.members""")


def test_a_single_host_is_copied_repaired_and_restored(start):
    cook = start(1)
    for script in (REINSTALL, FURNISH, BACK_UP):
        cook.run("node1", script)
    cook.carry_out(recipe_named("backup.md", "Copy only the database"))
    cook.run("node1", "pmxcfs-db extract /mnt/backup/config.db.*Z old && grep -r vm-201 old")

    cook.run("node1", f"{LOSE_FILES} && echo 'memory: 512' >lxc/202.conf")
    cook.carry_out(recipe_named("restore.md", "Restore a single host"))
    cook.run("node1", f"{ARE_BACK} && [ ! -e lxc/202.conf ]")

    cook.run("node1", "for name in $(seq 40); do seq 200 >/etc/pve/$name; done")
    cook.run("node1", f"systemctl stop pve-cluster && truncate -s -4096 {DATABASE}")
    cook.run("node1", f"head -c 4096 /dev/zero | tr '\\0' x >>{DATABASE}")
    cook.carry_out(recipe_named("recovery.md", "On a single host: repair it"))
    cook.run("node1", f"{ARE_BACK} && touch probe")


def test_a_cluster_recovers_from_ever_worse_accidents(start):
    cook = start(3)
    snapshot = f"rm -f before.db && pmxcfs-db snapshot {DATABASE} before.db"
    cook.run("node1", f"echo 'dir: local' >/etc/pve/storage.cfg && {snapshot}")
    cook.run("node1", "cd /etc/pve && echo changed >draft && mv draft storage.cfg")
    cook.carry_out(recipe_named("recovery.md", "One file from an older state"))
    cook.until("node2", "grep local /etc/pve/storage.cfg")

    guests = "/etc/pve/nodes/node3/qemu-server"
    cook.run("node1", f"mkdir -p {guests} && echo 'name: on the dead host' >{guests}/103.conf")
    for script in (FURNISH, snapshot, BACK_UP, LOSE_FILES):
        cook.run("node1", script)
    cook.carry_out(recipe_named("restore.md", "Roll the whole cluster back"))
    cook.until("node2", ARE_BACK)

    cook.run("node3", f"{BACK_UP} && systemctl stop pve-cluster && echo garbage 1<>{DATABASE}")
    cook.carry_out(recipe_named("recovery.md", "In a cluster: take the others' copy"))
    cook.until("node3", ARE_BACK)
    cook.run("node3", REINSTALL)
    cook.carry_out(recipe_named("restore.md", "Bring a node back into its cluster"))
    cook.until("node3", ARE_BACK)

    cook.run(
        "node1", "cd /etc/pve; echo 'scsi1: ceph:vm-100-disk-1,size=8G' >>qemu-server/100.conf"
    )
    # The pause makes the removal another action. Otherwise an undo would be advised.
    cook.run("node1", "cd /etc/pve; echo 'memory: 16' >>qemu-server/100.conf; sleep 3")
    cook.run("node1", "cd /etc/pve; rm lxc/201.conf; echo 'user:root@pam:1:0::::::' >user.cfg")
    cook.carry_out(recipe_named("restore.md", "Read the plan"))
    cook.run("node1", "pmxcfs-ctl restore --yes backup.tar.gz 201 user.cfg:ann@pve")
    cook.run("node1", "pmxcfs-ctl restore --yes --only memory backup.tar.gz 100")
    cook.run("node1", "cd /etc/pve; grep ann user.cfg && ! grep memory qemu-server/100.conf")
    cook.until("node2", f"{ARE_BACK} && grep disk-1 nodes/node1/qemu-server/100.conf")

    switch_off(cook, "node3")
    cook.until("node1", "pmxcfs-ctl status | grep 'state *writable'")
    cook.carry_out(recipe_named("recovery.md", "Move its guests"))
    cook.run("node1", "grep dead /etc/pve/qemu-server/103.conf")
    disk = cook.run("node3", f"cd / && tar c {DATABASE[1:]}*")
    cook.shell("node1", f"mkdir -p {OTHER_DISK} && tar x -C {OTHER_DISK}", disk)
    cook.carry_out(recipe_named("recovery.md", "Read its disk"))

    switch_off(cook, "node2")
    cook.run("node1", REINSTALL)
    cook.carry_out(recipe_named("restore.md", "No other node is left"))
    cook.run("node1", f"{ARE_BACK} && touch probe")
