"""The manual's recipes for operators work as documented."""

from functools import partial

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Service

from pmxcfs.core.corosync_conf import editing
from tests.e2e.diagnosis.judge import follow_advice, judge
from tests.e2e.recipes import OTHER_DISK, SETTLED_WITHIN_S, Cook
from tests.support.recipes import after_rename, for_node3, recipes_in, with_any_plan

LIFE = recipes_in("cluster.md")
IN_A_CLUSTER = {
    recipe.title: recipe
    for document in ("undo.md", "recovery.md", "restore.md")
    for recipe in recipes_in(document, "in a cluster")
}
ALONE = {
    recipe.title: recipe
    for document in ("recovery.md", "restore.md")
    for recipe in recipes_in(document, "on a host alone")
}
[LAST_COPY] = recipes_in("restore.md", "on a spare host")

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
START_QNETD = "corosync-qnetd-certutil -i && mkdir -p /run/corosync-qnetd && corosync-qnetd"
"""The commands that Debian's corosync-qnetd package runs when it is installed."""

SPOIL_A_PAGE = f"head -c 1024 /dev/zero | tr '\\0' x | dd of={DATABASE} bs=1024 seek=9 conv=notrunc"
"""A command that corrupts a page (1024 bytes) in the middle of the database."""


@pytest.fixture(scope="module")
def hosts(make_lab):
    """Three freshly installed Debian hosts, whose corosync runs with the sample configuration."""
    lab = make_lab(3, options=Options(sample=True))
    yield lab
    lab.down()


@pytest.fixture(scope="module")
def cluster(make_lab):
    """Three freshly installed Debian hosts, joined into a cluster as the manual describes."""
    lab = make_lab(3, options=Options(sample=True))
    create, add, *_ = LIFE
    for recipe in (create, add, for_node3(add)):
        carry_out(Cook(lab), recipe)
    yield lab
    lab.down()


@pytest.fixture
def spare(make_lab):
    """A freshly installed Debian host, and the database of node1 of a three-node cluster."""
    lab = make_lab(1, options=Options(sample=True))
    conf = editing.template("demo", "0" * 32)
    for number in (1, 2, 3):
        conf = editing.with_node(conf, f"node{number}", [f"10.97.0.{number}"])
    cook = Cook(lab)
    cook.run("node1", "mkdir -p /root/tree /root/dead && echo 'dir: local' >/root/tree/storage.cfg")
    cook.run("node1", f"cat >/root/tree/corosync.conf <<'EOF'\n{conf}EOF")
    cook.run("node1", "pmxcfs-db import /root/tree /root/dead/config.db")
    cook.run("node1", "tar czf backup.tar.gz dead")
    yield lab
    lab.down()


def spoil(cook, lab, node):
    """Corrupt a page of a node's database."""
    lab.stop(node, [Service.PMXCFS])
    cook.run(node, SPOIL_A_PAGE)


def die(cook, lab):
    """Make a node fail, and move its disk to another host."""
    lab.run("node3", "sync", "/etc/pve/corosync.conf")
    lab.kill("node3", [Service.PMXCFS, Service.COROSYNC])
    lab.run("node3", "ip", "link", "set", "eth0", "down")
    cook.until("node1", """grep '"online": 0' /etc/pve/.members""")
    lab.wait(["node1", "node2"])
    disk = f"{OTHER_DISK}/var/lib/pve-cluster"
    lab.exec("node1", "mkdir", "-p", disk)
    for name in ("config.db", "config.db-wal"):
        content = lab.exec("node3", "cat", f"/var/lib/pve-cluster/{name}").stdout
        lab.write("node1", f"{disk}/{name}", content)


def overwrite(cook, lab):
    """Make a node overwrite a file that another node wrote."""
    draft = "/etc/pve/storage.cfg.new"
    cook.run("node2", f"echo changed >{draft} && mv {draft} /etc/pve/storage.cfg")


def drop_storage(cook, lab):
    """Replace the only storage with another. A rollback would leave unreadable text in place."""
    cook.run("node2", "echo 'dir: other' >/etc/pve/storage.cfg")


def nothing(cook, lab):
    """Do nothing, for a recipe that needs no preparation."""


ACCIDENTS = {
    "In a cluster: take the others' copy": lambda cook, lab: spoil(cook, lab, "node3"),
    "Restore a removed directory": lambda cook, _: cook.run("node1", "rm -r /etc/pve/nodes/node3"),
    "Revert a change of a file": overwrite,
    "One file from an older state": overwrite,
    "Roll the whole cluster back": drop_storage,
    "Move its guests": die,
    "Read its disk": nothing,
}
"""The incident that precedes each cluster recipe, in the order in which the recipes run."""


def test_the_document_has_all_recipes():
    assert len(LIFE) == 8
    assert set(IN_A_CLUSTER) == set(ACCIDENTS)
    assert list(ALONE) == [
        "On a single host: repair it",
        "Restore a single host",
    ]
    assert all(recipe.steps for recipe in (*LIFE, *IN_A_CLUSTER.values(), *ALONE.values()))


@pytest.mark.tier("release")
def test_documented_cluster_recovery_recipes_work(cluster):
    cook = Cook(cluster, after_change=judge)
    cook.run("node1", FURNISH)
    for title, happen in ACCIDENTS.items():
        happen(cook, cluster)
        carry_out(cook, IN_A_CLUSTER[title])
    cluster.run("node3", "ip", "link", "set", "eth0", "up")
    follow_advice(cook, cluster)
    cluster.trees_are_equal()


@pytest.mark.tier("release")
def test_documented_standalone_recovery_recipes_work(make_lab):
    lab = make_lab(1, options=Options(sample=True))
    cook = Cook(lab, after_change=judge)
    cook.run("node1", FURNISH)
    cook.run("node1", "pmxcfs-ctl backup . && mv pmxcfs-*.tar.gz backup.tar.gz")
    spoil(cook, lab, "node1")
    for recipe in ALONE.values():
        carry_out(cook, recipe)
    lab.down()


@pytest.mark.tier("release")
def test_last_database_copy_restores_the_cluster_on_a_spare_host(spare):
    carry_out(Cook(spare, after_change=judge), LAST_COPY)


@pytest.mark.tier("release")
@pytest.mark.lab_has("namespaces")
def test_restored_node_does_not_join_the_sample_cluster_and_gives_advice(spare):
    cook = Cook(spare)
    cook.run("node1", "systemctl stop pve-cluster")
    cook.run("node1", f"pmxcfs-db restore /root/dead/config.db {DATABASE}")
    cook.run("node1", "systemctl start pve-cluster")
    eventually(
        lambda: cook.run("node1", "pmxcfs-ctl explain | grep 'runs the cluster \"debian\"'"),
        within_s=SETTLED_WITHIN_S,
    )
    assert b"cluster create" not in cook.shell("node1", "pmxcfs-ctl explain").stdout
    assert not judge(spare)[0]["node1"][-1]["written"]
    assert b"Copy corosync's files" in cook.shell("node1", "pmxcfs-ctl explain").stdout
    carry_out(cook, LAST_COPY)


@pytest.mark.tier("release")
def test_documented_cluster_lifecycle_works(hosts):
    cook = Cook(hosts)
    for number in (1, 2, 3):
        guests = f"/etc/pve/nodes/node{number}/lxc"
        cook.run(f"node{number}", f"mkdir -p {guests} && touch {guests}/{number}00.conf")
    create, add, replace_it, rename, remove, *rest, add_device = LIFE
    for recipe in (create, add, for_node3(add)):
        carry_out(cook, recipe)
    cook.run("node3", f"systemctl stop pve-cluster corosync && rm -r {DATABASE}* /etc/corosync/*")
    cook.run("node3", "systemctl start pve-cluster")  # a new machine
    for recipe in (replace_it, rename):
        carry_out(cook, recipe)
    nodes = cook.run("node1", "cd /etc/pve/nodes && echo */lxc/*.conf").split()
    assert nodes == [b"node1/lxc/100.conf", b"node2/lxc/200.conf", b"node4/lxc/300.conf"]
    cook.run("node3", "cd /etc/pve/nodes && mv node4/lxc/300.conf node2/lxc")
    cook.connect("node1", "node2", "node3")
    for recipe in (after_rename(remove), *rest):
        carry_out(cook, recipe)
    cook.run("node2", "systemctl restart corosync")  # makes corosync read the key from disk
    eventually(partial(has_both_votes, cook), within_s=SETTLED_WITHIN_S)
    cook.run("node3", START_QNETD)  # the host that has left is the third machine
    carry_out(cook, add_device)


def has_both_votes(cook):
    text = cook.run("node1", "pmxcfs-ctl status")
    assert b"2 of 2 votes" in text, text


def carry_out(cook, recipe):
    try:
        cook.carry_out(with_any_plan(recipe))
    except AssertionError as error:
        error.add_note(f"in the recipe: {recipe.title}")
        raise
