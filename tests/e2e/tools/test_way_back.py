"""Without a history, each form of restore and move-node prints a revert, which is typed here."""

import json

import pytest
from pmxcfs_lab.plan import Options

from tests.e2e.recipes import Cook
from tests.e2e.stock import EITHER_DAEMON, NEEDS_C, lab_with
from tests.e2e.tools.test_host_commands import BACK_UP, RUN_GUEST, STOP_GUEST, WIPE, refusal
from tests.support.node_files import WRITE_FILES
from tests.support.recipes import recipe_named, with_any_plan

pytestmark = pytest.mark.lab_has("namespaces")

STATE = "grep -r . /etc/pve --exclude='.*' | sort; cksum /etc/corosync/[ac]*[yf] 2>&-; true"


def there_and_back(cook, node, line, is_done):
    before = cook.run(node, STATE)
    said = cook.run(node, f"pmxcfs-ctl {line} --yes --json 2>said || ! cat said")
    undo = json.loads(said)["undo"]
    assert undo in cook.run(node, "cat said").decode()
    cook.run(node, is_done.format(undo=undo))
    assert cook.run(node, STATE) != before
    cook.run(node, f"echo y | {undo}")
    assert cook.run(node, STATE) == before


@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_a_move_a_rollback_and_a_restore_are_reverted(make_lab, daemon):
    options = Options(daemon=("--history", "0") * (daemon == "ours"))
    cook = Cook(lab := lab_with(daemon, make_lab, 1, options=options))
    cook.run("node1", f"{WRITE_FILES} && rm ha/resources.cfg ha/rules.cfg")
    is_refused = f"{RUN_GUEST}; {{undo}} --yes 2>&1 | grep 'guest 100 is running' && {STOP_GUEST}"
    there_and_back(cook, "node1", "move-node --rename old node1", is_refused)
    cook.run("node1", f"{BACK_UP}; cd /etc/pve; rm nodes/old/lxc/101.conf; echo >jobs.cfg")
    for option in ("--whole-cluster", ""):
        is_done = "cd /etc/pve; grep nightly jobs.cfg && ls nodes/old/lxc/101.conf"
        there_and_back(cook, "node1", f"restore backup.tar.gz {option}", is_done)
    lab.down()


@pytest.mark.parametrize("daemon", [pytest.param("stock", marks=NEEDS_C)])
def test_a_dead_node_rejoins_is_renamed_and_becomes_the_last_one(make_lab, daemon):
    cook = Cook(lab := lab_with(daemon, make_lab, 3, options=Options(crypto=True)))
    for number in (1, 3):
        guests = f"/etc/pve/nodes/node{number}/lxc"
        cook.run("node3", f"mkdir -p {guests}; echo 'memory: 1' >{guests}/{number}00.conf")
    assert "online" in refusal(cook, "node1", "pmxcfs-ctl move-node --dead -y node3 node1")
    cook.run("node3", f"{BACK_UP}; {WIPE}; systemctl start pve-cluster")
    cook.until("node1", "echo newer >/etc/pve/notes")
    has_joined = "grep newer /etc/pve/notes && corosync-cmapctl totem.config_v | grep '= [1-9]'"
    there_and_back(cook, "node3", "restore --rejoin backup.tar.gz", has_joined)
    cook.carry_out(with_any_plan(recipe_named("restore.md", "Bring a node back into its cluster")))
    cook.carry_out(recipe_named("cluster.md", "Rename a host"))
    cook.until("node1", "ls /etc/pve/nodes/node4/lxc/300.conf && pmxcfs-ctl status", every_s=1)

    for node, left in (("node1", 2), ("node2", 1)):
        cook.run(node, "systemctl stop pve-cluster corosync; ip link set eth0 down")
        cook.until("node3", f"corosync-quorumtool -s | grep '^Nodes: *{left}'")
        if left == 2:
            lock, move = "/etc/pve/priv/lock/ha_agent_node1_lock", "move-node --dead node1 node4"
            assert "HA lock" in refusal(cook, "node3", f"mkdir -p {lock}; pmxcfs-ctl {move} -y")
            cook.run("node3", f"rmdir {lock}")
            there_and_back(cook, "node3", move, "ls /etc/pve/lxc/100.conf")
    there_and_back(
        cook, "node3", "restore --last-node backup.tar.gz", "touch /etc/pve/lxc/300.conf"
    )
    lab.down()
