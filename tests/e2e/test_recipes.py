"""What the manual tells operators to do does what it says."""

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options
from pmxcfs_lab.plugin.repairing import repair
from pmxcfs_lab.provider import Service

from .recipes import OTHER_DISK, SETTLED_WITHIN_S, Cook, for_node3, recipes_in

LIFE = recipes_in("cluster.md")
IN_A_CLUSTER = {
    recipe.title: recipe
    for document in ("undo.md", "recovery.md")
    for recipe in recipes_in(document, "in a cluster")
}
ALONE = {recipe.title: recipe for recipe in recipes_in("recovery.md", "on a host alone")}

DATABASE = "/var/lib/pve-cluster/config.db"
FURNISH = f"""\
mkdir -p /etc/pve/nodes/node1/qemu-server /etc/pve/nodes/node3/qemu-server
echo 'dir: local' >/etc/pve/storage.cfg
echo 'name: on the dead host' >/etc/pve/nodes/node3/qemu-server/103.conf
for id in $(seq 200 240); do
    head -c 600 /dev/zero | tr '\\0' x >/etc/pve/nodes/node1/qemu-server/$id.conf
done
pmxcfs-db snapshot {DATABASE} /root/before.db
"""
LOST_CLUSTER = """\
totem {
  version: 2
  cluster_name: lost
  config_version: 3
  crypto_cipher: aes256
  crypto_hash: sha256
}
nodelist {
  node {
    name: node1
    nodeid: 1
    ring0_addr: 10.97.0.1
  }
  node {
    name: node2
    nodeid: 2
    ring0_addr: 10.97.0.2
  }
}
quorum {
  provider: corosync_votequorum
}
"""
START_QNETD = "corosync-qnetd-certutil -i && mkdir -p /run/corosync-qnetd && corosync-qnetd"
"""What Debian's package does when it is installed."""

SPOIL_A_PAGE = f"head -c 1024 /dev/zero | tr '\\0' x | dd of={DATABASE} bs=1024 seek=9 conv=notrunc"
"""Of the middle of a database: its pages have 1024 bytes."""


@pytest.fixture(scope="module")
def hosts(make_lab):
    """Three hosts as Debian leaves them: corosync runs on the sample of its package."""
    lab = make_lab(3, options=Options(sample=True))
    yield lab
    lab.down()


@pytest.fixture(scope="module")
def cluster(make_lab):
    """Three nodes with a key of the cluster."""
    return make_lab(3, options=Options(crypto=True))


def spoil(cook, lab, node):
    """Have a page of a node's database damaged."""
    lab.stop(node, [Service.PMXCFS])
    cook.run(node, SPOIL_A_PAGE)


def die(cook, lab):
    """Have a node die, and give its disk to another."""
    lab.kill("node3", [Service.PMXCFS, Service.COROSYNC])
    disk = f"{OTHER_DISK}/var/lib/pve-cluster"
    lab.exec("node1", "mkdir", "-p", disk)
    for name in ("config.db", "config.db-wal", "config.db-redo"):
        content = lab.exec("node3", "cat", f"/var/lib/pve-cluster/{name}").stdout
        lab.write("node1", f"{disk}/{name}", content)


def overwrite(cook, lab):
    """Have a node replace a file that another one wrote."""
    draft = "/etc/pve/storage.cfg.new"
    cook.run("node2", f"echo changed >{draft} && mv {draft} /etc/pve/storage.cfg")


def nothing(cook, lab):
    """Nothing has to happen before this recipe."""


ACCIDENTS = {
    "In a cluster: take the others' copy": lambda cook, lab: spoil(cook, lab, "node3"),
    "Restore a removed directory": nothing,
    "Revert a change of a file": overwrite,
    "One file from an older state": overwrite,
    "The whole cluster back to a snapshot": overwrite,
    "Move its guests": die,
    "Read its disk": nothing,
}
"""What happens before each recipe for a cluster, in the order in which they are carried out."""


def test_the_document_has_all_recipes():
    assert len(LIFE) == 8
    assert set(IN_A_CLUSTER) == set(ACCIDENTS)
    assert list(ALONE) == [
        "On a single host: repair it",
        "On a single host: restore a copy",
        "No other node is left",
    ]
    assert all(recipe.steps for recipe in (*LIFE, *IN_A_CLUSTER.values(), *ALONE.values()))


@pytest.mark.thorough
def test_a_cluster_gets_over_its_accidents_as_it_is_written(cluster):
    cook = Cook(cluster)
    cook.run("node1", FURNISH)
    for title, happen in ACCIDENTS.items():
        happen(cook, cluster)
        carry_out(cook, IN_A_CLUSTER[title])
    repair(cluster)
    cluster.trees_are_equal()


@pytest.mark.thorough
def test_a_host_alone_gets_over_its_accidents_as_it_is_written(make_lab):
    lab = make_lab(1, local=True)
    cook = Cook(lab)
    cook.run("node1", FURNISH)
    cook.run("node1", "cp -a /etc/pve /root/pve-backup")
    cook.run("node1", "mkdir -p /var/lib/pve-cluster/backup")
    dump = "/var/lib/pve-cluster/backup/config-1795380122.sql.gz"
    cook.run("node1", f"sqlite3 /root/before.db .dump | gzip >{dump}")
    cook.run("node1", f"cat >/etc/pve/corosync.conf <<'EOF'\n{LOST_CLUSTER}EOF")
    cook.run("node1", f"mkdir /root/dead && pmxcfs-db snapshot {DATABASE} /root/dead/config.db")
    cook.run("node1", "rm /etc/pve/corosync.conf")
    spoil(cook, lab, "node1")
    for recipe in ALONE.values():
        carry_out(cook, recipe)


@pytest.mark.thorough
def test_a_clusters_life_goes_as_it_is_written(hosts):
    cook = Cook(hosts)
    for number in (1, 2, 3):
        guests = f"/etc/pve/nodes/node{number}/lxc"
        cook.run(f"node{number}", f"mkdir -p {guests} && touch {guests}/{number}00.conf")
    create, add, replace_it, rename, *rest, add_device = LIFE
    for recipe in (create, add, for_node3(add)):
        carry_out(cook, recipe)
    cook.run("node3", f"systemctl stop pve-cluster corosync && rm -r {DATABASE}* /etc/corosync/*")
    cook.run("node3", "systemctl start pve-cluster")  # a new machine
    for recipe in (replace_it, rename):
        carry_out(cook, recipe)
    nodes = cook.run("node1", "cd /etc/pve/nodes && echo */lxc/*.conf").split()
    assert nodes == [b"node1/lxc/100.conf", b"node2/lxc/200.conf", b"node4/lxc/300.conf"]
    for recipe in rest:
        carry_out(cook, recipe)
    cook.run("node2", "systemctl restart corosync")  # which reads the key that is on the disk
    eventually(lambda: has_both_votes(cook), within_s=SETTLED_WITHIN_S)
    cook.run("node3", START_QNETD)  # the host that has left is the third machine
    cook.connect("node1", "node2", "node3")
    carry_out(cook, add_device)


def has_both_votes(cook):
    text = cook.run("node1", "pmxcfs-ctl status")
    assert b"2 of 2 votes" in text, text


def carry_out(cook, recipe):
    try:
        cook.carry_out(recipe)
    except AssertionError as error:
        error.add_note(f"in the recipe: {recipe.title}")
        raise
