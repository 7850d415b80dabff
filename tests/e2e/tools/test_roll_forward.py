"""After a lost database, the restore of a host also brings back what the history has recorded."""

import re

import pytest

from tests.e2e.recipes import Cook

pytestmark = pytest.mark.lab_has("namespaces")

DATABASE = "/var/lib/pve-cluster/config.db"
BEFORE = r"""cd /etc/pve; mkdir -p priv nodes/node1/lxc
for id in 100 101; do echo "rootfs: thin:vm-$id-disk-0" >nodes/node1/lxc/$id.conf; done
printf 'user:ann@pve:1:0::::::\ntoken:ann@pve!ci:0:1::\n' >user.cfg
echo 'ann@pve!ci 1234' >priv/token.cfg; sync .; mkdir -p /mnt/; pmxcfs-ctl backup /mnt/"""
LATER = r"""cd /etc/pve; echo 'rootfs: thin:vm-106-disk-0' >nodes/node1/lxc/106.conf
rm nodes/node1/lxc/101.conf; sed -i /^token/d user.cfg; : >priv/token.cfg; sync ."""
CONTENT = "cd /etc/pve; grep -r . --exclude='.*' --exclude=corosync.conf | sort"
RESTORE = "pmxcfs-ctl restore --last-node --yes latest"
STORAGE = r"printf 'lvmthin: thin\n\tthinpool data\n\tvgname pve\n' >/etc/pve/storage.cfg"
GUEST = "/etc/pve/nodes/node1/lxc/100.conf"
STOP = "systemctl stop pve-cluster"
LOSSES = {
    "damaged": f"{STOP}; dd if=/dev/zero of={DATABASE} bs=1k count=12 conv=notrunc",
    "wiped": "sleep 3; rm -rf /etc/pve/nodes /etc/pve/priv /etc/pve/user.cfg; sync /etc/pve",
    "replaced-by-an-empty-one": f"{STOP}; rm {DATABASE}*; systemctl start pve-cluster",
}


@pytest.mark.parametrize(
    "loss",
    [x if x == "damaged" else pytest.param(x, marks=pytest.mark.tier("release")) for x in LOSSES],
)
def test_a_newer_guest_returns_and_a_revoked_token_does_not(make_lab, loss):
    cook = Cook(make_lab(1))
    cook.run("node1", BEFORE)
    cook.run("node1", LATER)
    wanted = cook.run("node1", CONTENT)
    cook.run("node1", LOSSES[loss])
    said = " ".join(cook.run("node1", RESTORE).decode().split())
    print(said)
    assert cook.run("node1", CONTENT) == wanted
    assert "restored from the history" in said
    assert "removed after the backup" in said
    cook.run("node1", f"echo typo >/etc/pve/notes; {RESTORE}")
    assert cook.run("node1", CONTENT) == wanted


def failure(cook, line, name="100"):
    """Run a command that ends with status 1. Return its output, and its undo of a guest."""
    ended = cook.shell("node1", line)
    said = ended.stdout.decode()
    assert ended.exit_status == 1, said
    return said, re.findall(f"pmxcfs-ctl undo .*/{name}.conf", said)[-1]


def test_an_accident_in_the_history_or_the_backup_is_named_with_its_repair(make_lab):
    cook = Cook(make_lab(1))
    cook.run("node1", f"mkdir -p /etc/pve/nodes/node1/lxc; {STORAGE}; {BEFORE}")
    cook.run("node1", f"echo 'mp0: thin:vm-100-disk-1,mp=/a' >>{GUEST}; sync {GUEST}; sleep 3")
    wanted = cook.run("node1", CONTENT)
    cook.run("node1", f"echo 'onboot: 1' >{GUEST}; sync {GUEST}; {LOSSES['damaged']}")
    said, command = failure(cook, RESTORE)
    assert "stay as in the backup: guest 100" in said
    assert cook.run("node1", f"cat {GUEST}") == b"rootfs: thin:vm-100-disk-0\n"
    cook.run("node1", f"{command} --yes")
    assert cook.run("node1", CONTENT) == wanted

    cook.run("node1", f"sleep 3; sed -i s/^rootfs:.thin/rootfs:\\ tihn/ {GUEST}; sync {GUEST}")
    cook.run("node1", f"pmxcfs-db snapshot {DATABASE} /root/late.db")
    said, command = failure(cook, "pmxcfs-ctl restore --last-node --yes /root/late.db")
    assert "storage tihn does not exist" in said
    cook.run("node1", f"{command} --yes")
    assert cook.run("node1", CONTENT) == wanted


@pytest.mark.parametrize(
    "loss", ["damaged", pytest.param("wiped", marks=pytest.mark.tier("release"))]
)
def test_the_restore_of_only_the_database_names_the_later_changes(make_lab, loss):
    cook = Cook(make_lab(1))
    cook.run("node1", BEFORE)
    cook.run("node1", LATER)
    guests = "cd /etc/pve; grep -r . nodes user.cfg | sort"
    wanted = cook.run("node1", guests)
    cook.run("node1", f"{LOSSES[loss]}; {STOP}")
    said = cook.run("node1", f"pmxcfs-db restore /mnt/pmxcfs-*.tar.gz {DATABASE} 2>&1").decode()
    assert all(name in said.partition("lacks: ")[2] for name in ("101", "106", "user.cfg"))
    cook.run("node1", "systemctl start pve-cluster")
    cook.until("node1", "pmxcfs-ctl status | grep writable")
    _, further = failure(cook, re.findall("pmxcfs-ctl undo .*", said)[0] + " --yes", "101")
    cook.run("node1", f"{further} --yes")  # undo only removes a guest by name
    assert cook.run("node1", guests) == wanted
