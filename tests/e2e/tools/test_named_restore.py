"""Everyday accidents on real daemons. Each takes one command, or the one that it prints."""

import re

import pytest

from tests.e2e.recipes import Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with
from tests.e2e.tools.test_accidents import enact, read
from tests.e2e.tools.test_host_commands import refusal
from tests.support.accident_model import World
from tests.support.node_files import WRITE_FILES
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.lab_has("namespaces")

DAEMON_PID = "cat /run/pve-cluster.pid"


def advice_in(said):
    return re.findall(r"pmxcfs-ctl (?:restore|undo|move-node) .*", said)[-1] + " --yes"


@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_a_single_host_gets_a_guest_back_and_rolls_back_gently(make_lab, daemon):
    cook = Cook(lab := lab_with(daemon, make_lab, 1))

    def run(script):
        return cook.run("node1", script).decode()

    run("systemctl stop pve-cluster corosync; rm -f /etc/corosync/*.conf /var/lib/pve-cluster/*")
    run("systemctl start pve-cluster; mkdir /run/backups")
    world = World(0, ("node1",))
    enact(cook, world)
    pid = run(DAEMON_PID)
    run("cd /etc/pve; echo 'rootfs: thin:vm-201-disk-0,size=8G' >lxc/201.conf; :>firewall/201.fw")
    run("pmxcfs-ctl backup /run/backups")
    run("rm /etc/pve/lxc/201.conf /etc/pve/firewall/201.fw")
    cook.carry_out(recipe_named("restore.md", "Get a file or a guest back"))
    run("pmxcfs-ctl restore --yes --revert /var/lib/pve-cluster/way-back-*")
    run("pmxcfs-ctl backup /run/backups")
    run(advice_in(refusal(cook, "node1", "pmxcfs-ctl restore latest /etc/pve/lxc/201.conf")))
    run("grep vm-201-disk-0 /etc/pve/lxc/201.conf")

    world.live_a_week()
    world.files["ceph.conf"] = "typo\n"
    world.files["jobs.cfg"] = ""
    enact(cook, world)
    plan = run("pmxcfs-ctl restore --dry-run latest")
    assert ("restore --rollback" in plan, "nightly backup is off" in plan) == (True, True)
    said = refusal(cook, "node1", "pmxcfs-ctl restore --rollback --yes latest")
    assert re.search(r"(?s)To do more:.*pmxcfs-ctl restore .*ceph\.conf", said), said
    assert [*world.faults_of_rollback(*read(cook), said, is_success=False)] == [], said
    assert "-typo" in run("pmxcfs-ctl restore --yes latest ceph.conf")

    run("cd /etc/pve; cp storage.cfg storage.cfg.bak; sed -i '/^rbd:/,/^$/d' storage.cfg")
    run("pmxcfs-ctl restore --yes /etc/pve/storage.cfg.bak storage.cfg:rbd")
    run("cd /etc/pve; cmp storage.cfg storage.cfg.bak")

    # A guest that is newer than the backup is only in the history.
    run("cd /etc/pve; echo 'rootfs: thin:vm-202-disk-0' >lxc/202.conf; sleep 1; rm lxc/202.conf")
    cook.shell("node1", "pmxcfs-ctl restore --yes latest nodes/node1")
    assert ("nodes/node1/lxc/202.conf" in read(cook)[0]) == (daemon == "ours")
    assert run(DAEMON_PID) == pid
    print(plan, said)
    lab.down()


@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_a_replicated_guest_stays_with_its_newest_data(make_lab, daemon):
    cook = Cook(lab := lab_with(daemon, make_lab, 2))
    guest = "/etc/pve/nodes/node2/qemu-server/100.conf"
    cook.run("node1", WRITE_FILES)
    cook.run("node1", "mkdir /run/backups; pmxcfs-ctl backup /run/backups")
    assert "no address" in refusal(cook, "node1", "pmxcfs-ctl move-node --dead --yes old node1")
    cook.run("node1", "echo 10.97.0.1 old >>/etc/hosts")
    said = cook.run("node1", "pmxcfs-ctl move-node --dead --yes old node1").decode()
    assert "except for guest 100" in said.splitlines()[-1]
    said = cook.run("node1", advice_in(re.search("guest 100 can only run.*", said)[0])).decode()
    before = read(cook)[0]
    assert "--revert" not in said
    revert = f"pmxcfs-ctl restore --yes --revert {re.search('kept in (.*)', said)[1]}"
    assert "migrate it" in refusal(cook, "node1", revert)
    assert read(cook)[0] == before

    cook.run("node1", f"rm {guest}; mkdir -p /etc/pve/priv/lock/ha_manager_lock")
    assert "HA is armed" in refusal(cook, "node1", "pmxcfs-ctl restore --rollback --yes latest")
    cook.run("node1", "pmxcfs-ctl restore --yes latest /etc/pve/qemu-server/100.conf")
    assert read(cook)[0] == before
    lab.down()
