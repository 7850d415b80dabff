"""What a move and a rollback change, and what they leave."""

import pytest

from pmxcfs.errors import CommandError
from pmxcfs.tools.hosts import guards
from pmxcfs.tools.hosts.changes import Change
from pmxcfs.tools.hosts.moving import plan_move
from pmxcfs.tools.hosts.rollback import plan_rollback
from tests.support.node_files import FILES
from tests.unit.tools.reports import member, status

BEFORE = {path.encode(): text.encode() for path, text in FILES.items()}


def after(changes):
    files = dict(BEFORE)
    for path, content, target, _ in changes:
        old = files.pop(path)
        files[target or path] = content or old
    return files


def test_a_rename_changes_the_name_only_where_it_means_the_node():
    files = after(plan_move(BEFORE, "old", "new", is_rename=True).changes)
    assert [path for path in files if b"/old/" in path] == [b"nodes/old/pve-ssl.pem"]
    for path, key in {
        b"storage.cfg": b"nodes ",
        b"replication.cfg": b"source ",
        b"jobs.cfg": b"node ",
        b"vzdump.cron": b"--node ",
        b"ha/groups.cfg": b"nodes ",
        b"ha/rules.cfg": b"nodes ",
        b"mapping/pci.cfg": b"node=",
    }.items():
        assert files[path] == BEFORE[path].replace(key + b"old", key + b"new")


def test_a_dead_node_keeps_its_hardware_and_the_guests_of_ha():
    plan = plan_move(BEFORE, "old", "node2", is_rename=False)
    files, left = after(plan.changes), "\n".join(plan.left)
    assert [each.path[-8:] for each in plan.changes if each.target] == [b"101.conf", b"100.conf"]
    assert files[b"replication.cfg"] == b"local: 100-0\n\ttarget old\n\tsource node2\n"
    assert files[b"ha/groups.cfg"] == b"group: web\n\tnodes node2:1\n"
    assert files[b"storage.cfg"] == BEFORE[b"storage.cfg"].replace(b"nodes old\n", b"nodes node2\n")
    for text in ("100 has the local disk", "102 is left to HA", "mapping/pci.cfg still names"):
        assert text in left
    assert "100 uses the storage tank, which" in left
    assert "101" not in left


@pytest.mark.parametrize(("new", "is_rename"), [("new", True), ("node2", False)])
def test_a_move_resumes_after_any_step(new, is_rename):
    changes = plan_move(BEFORE, "old", new, is_rename=is_rename).changes
    for done in range(len(changes) + 1):
        rest = plan_move(after(changes[:done]), "old", new, is_rename=is_rename)
        assert rest.changes == changes[done:]


HA = {"has_manager": True, "lock_ages_s": {"node3": 70}}


@pytest.mark.parametrize(
    ("old", "new", "is_rename", "state", "said"),
    [
        ("node2", "node1", False, {}, "node2 is online"),
        ("node3", "typo", False, {}, "not an online node"),
        ("node3", "node1", True, {}, "still lists"),
        ("old", "node2", True, {}, "runs as node1"),
        ("old", "node2", True, {}, "node2 is another node"),
        ("old", "new", True, {}, "Give the host the name new"),
        ("old", "node1", True, {"ha": HA}, "HA is armed"),
        ("node3", "node1", False, {"ha": HA}, "holds its HA lock"),
        ("node3", "node1", False, {"writable": False}, "read-only"),
        ("node3", "node1", False, {"mode": "standalone", "host_has_corosync_conf": True}, "apart"),
    ],
)
def test_an_unsafe_move_is_refused(old, new, is_rename, state, said):
    report = status(members=[member(1), member(2), member(3, in_ring=False)], **state)
    with pytest.raises(CommandError, match=said):
        guards.check_move(report, old, new, is_rename=is_rename)


def test_a_node_that_corosync_knows_under_an_older_name_is_not_taken_for_dead():
    conf = b"nodelist {\nnode {\nname: new\nnodeid: 2\nring0_addr: 10.0.0.2\n}\n}\n"
    with pytest.raises(CommandError, match="new may be online"):
        guards.refuse_outdated_members(status(members=[member(1), member(2)]), conf, "new")


def test_disarmed_ha_only_admits_a_command_that_keeps_its_state(tmp_path):
    report = status(mountpoint=str(tmp_path), ha={"has_manager": True, "lock_ages_s": {}})
    state = tmp_path / "ha/manager_status"
    state.parent.mkdir()
    for text in ("", "[]", "{}", '{"disarm": {"state": "disarming"}}'):
        state.write_text(text)
        with pytest.raises(CommandError, match="HA is armed"):
            guards.refuse_active_ha(report, keeps_its_state=True)
    state.write_text('{"disarm": {"state": "disarmed"}}')
    guards.refuse_active_ha(report, keeps_its_state=True)
    with pytest.raises(CommandError, match="Stop its services"):
        guards.refuse_active_ha(report)


def test_a_rollback_after_a_move_takes_no_storage_or_replica_from_a_guest():
    present = after(plan_move(BEFORE, "old", "node2", is_rename=False).changes)
    conf = b"nodelist {\nnode {\nname: old\nnodeid: 1\nring0_addr: 10.0.0.1\n}\n}\n"
    plan = plan_rollback(present, BEFORE | {b"corosync.conf": conf})
    assert not {b"storage.cfg", b"replication.cfg"} & {each.path for each in plan.changes}
    for text in (
        "guest 101 would lose the storage old",
        "guest 100 would be replicated to its own node",
        "check its settings in ha/groups.cfg",
        "move-node --rename old NEW",
    ):
        assert text in "\n".join(plan.left)


def test_a_rollback_keeps_keys_and_leaves_guests_on_their_nodes_and_disks():
    present = after(
        each for each in plan_move(BEFORE, "old", "b", is_rename=True).changes if each.target
    )
    present |= {
        b"nodes/b/qemu-server/100.conf": b"scsi0: other:vm-100-disk-0\n",
        b"nodes/b/qemu-server/102.conf": b"name: changed\n",
        b"nodes/old/pve-ssl.pem": b"renewed",
    }
    assert plan_rollback(present, BEFORE).changes == [
        Change(b"nodes/old/host.fw", BEFORE[b"nodes/old/host.fw"]),
        Change(b"nodes/b/qemu-server/102.conf", b"name: managed\n"),
    ]
