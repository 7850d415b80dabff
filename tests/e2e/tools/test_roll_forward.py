"""After a lost database, the restore of a host also brings back what the history has recorded."""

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
    said = " ".join(
        cook.run("node1", "pmxcfs-ctl restore --last-node --yes latest").decode().split()
    )
    print(said)
    assert cook.run("node1", CONTENT) == wanted
    assert "restored from the history" in said
    assert "removed after the backup" in said
