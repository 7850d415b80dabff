"""What the history records of the tree's changes, and how it ends its gaps."""

import gc
import sys
import threading

import pytest

from pmxcfs.core.storage.effects import Commit
from pmxcfs.core.tree.entry import Change, combine_changes
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, SetMtime, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.history import recorder
from pmxcfs.daemon.history.coalescing import AppliedCommit
from pmxcfs.tools.planner.undo_reasons import Ambiguity
from tests.support.scenes.history import ANN, BOB, MIB, printed_commands

UNKNOWN = "its state at the requested time is unknown"


def listed(node):
    return [(row.action, row.path, row.size) for row in node.revisions()]


def test_each_save_is_one_revision_however_often_a_file_is_saved(node):
    for number in range(20):
        node.save(b"f", b"x" * number)
    assert listed(node) == [("create", b"f", 0), *(("write", b"f", size) for size in range(1, 20))]


def test_a_large_file_that_is_written_in_pieces_makes_no_gap(node):
    node.do(Create(b"f"), *(Write(b"f", at, b"x" * 8192) for at in range(0, MIB, 8192)))
    rows = listed(node)
    assert rows[-1][1:] == (b"f", MIB)
    assert len(rows) < 10
    assert "missed" not in {row[0] for row in rows}


def test_locks_and_ha_status_files_are_not_recorded(node):
    node.do(Mkdir(b"priv"), Mkdir(b"priv/lock"), Mkdir(b"ha"), Mkdir(b"nodes"), Mkdir(b"nodes/a"))
    before = listed(node)
    node.do(
        Mkdir(b"priv/lock/a"), SetMtime(b"priv/lock/a", int(node.now_s)), Delete(b"priv/lock/a")
    )
    for path in (b"ha/manager_status", b"ha/crm_commands", b"nodes/a/lrm_status") * 2:
        node.save(path, b"state")
    assert listed(node) == before


def test_writes_of_two_users_are_separate_revisions(node):
    node.do(Create(b"f"), Write(b"f", 0, b"a"))
    node.author = BOB
    node.do(Write(b"f", 1, b"b"))
    assert [row.author.account for row in node.revisions()] == ["ann", "bob"]


def test_revision_with_two_late_announced_authors_has_no_author(node):
    commits = [node.apply(operation) for operation in (Create(b"f"), Write(b"f", 0, b"b"))]
    node.recorder.put(commits)
    node.flush()
    node.recorder.notes.extend([(ANN, [commits[0].key]), (BOB, [commits[1].key])])
    assert [row.author.account for row in node.revisions()] == [None]


def test_late_announced_author_is_added_to_that_change_only(node):
    commits = [node.apply(Mkdir(name)) for name in (b"a", b"b")]
    node.recorder.put(commits)
    node.flush()
    node.recorder.notes.append((ANN, [commits[1].key]))
    assert [row.author.account for row in node.revisions()] == [None, "ann"]


def test_authors_that_arrive_half_a_minute_after_a_burst_are_added(node):
    node.pause(39)
    commits = [node.apply(Mkdir(b"%d" % number)) for number in range(2000)]
    node.recorder.put(commits)
    for _ in range(4):
        node.flush()
        node.pause(8)
    node.flush()
    node.recorder.notes.append((ANN, [commit.key for commit in commits]))
    assert {row.author.account for row in node.revisions()} == {"ann"}


def test_memory_does_not_grow_with_the_changes_of_past_minutes(node):
    blocks = []
    for minute in range(20):
        node.author = ANN._replace(program="pvedaemon worker", session=f"worker {minute}")
        for number in range(200):
            node.save(b"f", b"%d" % number)
        node.pause(60)
        node.flush()
        if minute in (9, 19):
            gc.collect()
            blocks.append(sys.getallocatedblocks())
    assert blocks[1] - blocks[0] < 2000, "each save has left an object"


def by_a_synchronisation(node, change, monkeypatch):
    root = node.memdb.tree.root
    changes = combine_changes(
        each for operation in change for each in node.apply(operation).changes
    )
    copy = Commit((*changes, Change(root, node.memdb.tree.root)), is_copy=True)
    node.recorder.put([AppliedCommit(copy, node.now_s)])


def by_a_daemon_that_is_killed(node, change, monkeypatch):
    node.stop()
    node.do(*change)
    node.start()


def by_an_overflow(node, change, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "QUEUE_BYTES_MAX", -1)
        node.do(*change)
        node.flush()


def on_a_full_disk(node, change, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("pmxcfs.daemon.history.db_writer.FREE_BYTES_MIN", 2**62)
        node.do(*change)
        node.flush()
        assert "history.db has less than" in node.recorder.trouble


@pytest.mark.parametrize(
    "unrecorded", [by_a_synchronisation, by_a_daemon_that_is_killed, by_an_overflow, on_a_full_disk]
)
def test_a_gap_hides_only_the_states_inside_it(node, unrecorded, monkeypatch):
    for name in (b"changed", b"removed", b"same", b"earlier"):
        node.save(name, b"old " + name)
    before = node.pause()
    node.do(Delete(b"earlier"))
    node.flush()
    inside = node.pause()
    unrecorded(node, [Write(b"changed", 0, b"new"), Delete(b"removed"), Mkdir(b"new")], monkeypatch)
    node.flush()
    after = node.pause()

    names = (b"changed", b"removed", b"earlier")
    assert node.undone(b"", *names, since=before, is_exact=True) == {
        **{name: b"old " + name for name in names},
        b"new": "remove",
    }
    assert node.undone(b"", since=inside) == dict.fromkeys(
        (b"changed", b"removed", b"new"), UNKNOWN
    )
    assert node.undone(b"", since=after) == {}
    assert node.undone(b"earlier") == {b"earlier": b"old earlier"}
    assert node.undone(b"changed") is Ambiguity.IN_GAP


@pytest.mark.parametrize(("pause_s", "undone"), [(0, Ambiguity.AFTER_GAP), (3, {b"f": b"half"})])
def test_an_action_right_after_a_gap_may_have_begun_inside_it(node, monkeypatch, pause_s, undone):
    node.save(b"f", b"old")
    node.pause()
    by_an_overflow(node, [Write(b"f", 0, b"half")], monkeypatch)
    node.pause(pause_s)
    node.save(b"f", b"another")
    assert node.undone(b"f") == undone


def test_a_save_that_continues_long_after_a_gap_may_have_begun_inside_it(node, monkeypatch):
    node.save(b"f", b"old")
    node.pause()
    by_an_overflow(node, [Write(b"f", 0, b"half")], monkeypatch)
    node.pause(60)
    node.do(Write(b"f", 4, b" and the rest"))
    assert node.undone(b"f") is Ambiguity.AFTER_GAP


@pytest.mark.parametrize("was_in_sync", [True, False])
def test_the_gap_after_a_clean_stop_begins_at_the_stop(node, was_in_sync):
    node.save(b"f", b"old")
    moment = node.pause(600)
    if was_in_sync:
        node.recorder.note_in_sync(node.now_s)
    node.stop()
    node.pause()
    node.save(b"f", b"new")
    node.start()
    status, said = node.run(f"undo --yes --since @{moment / 1000} f")
    assert status == (not was_in_sync), said
    if not was_in_sync:
        assert node.run(printed_commands(said)[-1])[0] == 0


@pytest.mark.parametrize("is_reported", [True, False], ids=["kept tree", "by mtime"])
def test_after_losing_a_partition_the_winners_earlier_changes_are_not_reverted(node, is_reported):
    for name in (b"theirs", b"ours"):
        node.save(name, b"old")
    before = node.pause()
    node.save(b"untouched", b"old")
    node.pause()
    common = node.memdb.tree.root.version
    winner = Memdb(Tree.from_entries(node.memdb.tree.entries()), 0)
    for _ in range(9):
        winner.apply(Write(b"theirs", 0, b"won"), 1, int(node.now_s), int(node.now_s))
    during = node.pause(1 if is_reported else 60)
    node.do(Write(b"ours", 0, b"lost"))
    ours, node.memdb = node.memdb.tree, winner
    changes = (Change(ours.get(each.inode), each) for each in winner.tree.entries())
    copy = AppliedCommit(Commit(tuple(changes), is_copy=True), node.now_s + 1)
    copy.fork_version = common if is_reported else None
    node.pause(2)
    node.recorder.put([copy])
    assert node.undone(b"theirs", since=during) == {b"theirs": UNKNOWN}
    assert node.run(f"undo --yes --since @{during / 1000}")[0] == 1
    assert node.files()[b"theirs"] == b"won"
    assert node.undone(b"theirs", since=before) == {b"theirs": b"old"}


@pytest.mark.parametrize("with_restart", [False, True])
@pytest.mark.parametrize("later_s", [10, 3 * 3600])
def test_after_the_clock_is_set_back_older_changes_are_not_reverted(node, with_restart, later_s):
    node.clock.ahead_s = 7200
    for text in (b"old", b"wanted"):
        node.pause()
        node.save(b"f", text)
        node.save(b"other", text)
    node.flush()
    if with_restart:
        node.stop()
    node.clock.ahead_s = 0
    node.start() if with_restart else node.flush()
    moment = node.pause(later_s)
    node.save(b"f", b"bad")
    assert node.undone(b"", b"f", since=moment) == {b"f": b"wanted"}
    assert node.run(f"undo --dry-run --since @{moment / 1000} /etc/pve f")[0] == 0
    assert node.run("undo --yes other")[0] == 0
    assert node.files()[b"other"] == b"old"


def test_a_clean_restart_makes_no_gap(node):
    node.save(b"f", b"text")
    node.do(SetMtime(b"f", 7))
    node.stop()
    node.start()
    assert [row.action for row in node.revisions()] == ["create", "touch"]


def test_state_before_a_late_delivered_change_is_unknown(node):
    node.save(b"f", b"old")
    node.pause()
    commit = node.apply(Delete(b"f"))
    moment = node.pause(60)
    commit.time_s = node.now_s
    node.recorder.put([commit])
    assert node.undone(b"f", since=moment) == {b"f": UNKNOWN}


def test_no_change_waits_for_a_disk_that_hangs(node):
    node.stop()
    is_back, open_store = threading.Event(), node.open_store
    node.open_store = lambda: is_back.wait(60) and open_store()
    node.start()
    node.save(b"f", b"text")
    is_back.set()
    assert listed(node) == [("create", b"f", 4)]


@pytest.mark.parametrize("with_restart", [False, True])
def test_after_a_clock_was_behind_an_earlier_moment_is_reported_as_uncertain(node, with_restart):
    node.save(b"f", b"good")
    moment = node.pause(60)
    node.save(b"f", b"bad")
    for ahead_s in (-7200, 0):
        node.flush()
        if with_restart:
            node.stop()
        node.clock.ahead_s = ahead_s
        node.start() if with_restart else node.flush()
    status, said = node.run(f"undo --yes --since @{moment / 1000}")
    assert (status, "clock was set back" in said) == (1, True)
    assert node.run(f"undo --yes --before {node.revisions()[-1].number} f")[0] == 0
    assert node.files()[b"f"] == b"good"
