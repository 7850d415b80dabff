"""A restore point reverts exactly what a command has changed, however far that command got."""

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.tools.planner.plan import FileChange, Snapshot
from pmxcfs.tools.restore import restore_points
from pmxcfs.tools.restore.guards import require_spare_vote
from pmxcfs.tools.restore.proposals.moving import plan_move
from pmxcfs.tools.restore.proposals.revert import plan_revert
from pmxcfs.tools.system.mount import Mount
from tests.support.accident_model import corosync_conf
from tests.support.node_files import FILES
from tests.unit.tools.reports import member, status

OLD, NEW, OTHER = (b"nodes/%b/lxc/100.conf" % name for name in (b"old", b"new", b"other"))


@pytest.mark.parametrize("is_rename", [True, False])
def test_a_move_is_reverted_after_any_of_its_steps(tmp_path, database, is_rename):
    mount = Mount(tmp_path / "pve")
    for path, text in FILES.items():
        mount.write(FileChange(path.encode(), None, text.encode()))
    mount.write(FileChange(b"nodes/old/\xff", None, b"\0\xfe"))
    (mount.root / "nodes/old/priv").mkdir()
    before = mount.snapshot()
    changes = plan_move(before, "old", "new", is_rename=is_rename).changes
    kept = restore_points.changes_in(restore_points.keep(changes, database))
    for count in range(1, len(changes) + 1):
        for change in changes[:count]:
            mount.write(change)
        assert mount.snapshot() != before
        for change in plan_revert(mount.snapshot(), kept).changes:
            mount.write(change)
        assert mount.snapshot().files == before.files
        assert mount.snapshot().directories >= before.directories


@pytest.mark.parametrize("change", [FileChange(NEW, b"a", b"a", OLD), FileChange(NEW, None, b"a")])
@pytest.mark.parametrize("files", [{NEW: b"edited"}, {OTHER: b"a"}])
def test_nothing_is_reverted_if_a_guest_has_changed_or_migrated_since(change, files):
    with pytest.raises(CommandError, match="changed again"):
        plan_revert(Snapshot(files), [change])


@pytest.mark.parametrize(("target", "nodes"), [(b"old", ["new"]), (b"other", ["old", "new"])])
def test_a_replicated_guest_does_not_go_back_to_another_host(target, nodes):
    files = {
        NEW: b"a",
        b"replication.cfg": b"local: 100-0\n\ttarget %b\n" % target,
        b"corosync.conf": corosync_conf(nodes).encode(),
    }
    with pytest.raises(CommandError, match="migrate it"):
        plan_revert(Snapshot(files), [FileChange(NEW, b"a", b"a", OLD)])


def test_a_restored_corosync_conf_stays():
    change = FileChange(b"corosync.conf", None, b"a")
    assert plan_revert(Snapshot({change.path: b"a"}), [change]).changes == []


@pytest.mark.parametrize(
    "text", ["", "[]", '{"format": 2}', '{"format": 1, "changes": [["../a", "", null, null]]}']
)
def test_a_damaged_record_is_refused(tmp_path, text):
    (tmp_path / "way-back.json").write_text(text)
    with pytest.raises(CommandError, match="not a restore point"):
        restore_points.changes_in(tmp_path)


def test_the_restore_point_of_another_host_is_refused(tmp_path):
    (tmp_path / "way-back.json").write_text('{"format": 1, "node": "else", "changes": null}')
    with pytest.raises(CommandError, match="of the host 'else'"):
        restore_points.changes_in(tmp_path)


def test_a_host_only_leaves_a_cluster_that_keeps_its_quorum():
    require_spare_vote(status(members=[member(1), member(2), member(3)]))
    for absent in ([], [member(3, in_ring=False)]):
        with pytest.raises(CommandError, match="read-only"):
            require_spare_vote(status(members=[member(1), member(2), *absent]))
