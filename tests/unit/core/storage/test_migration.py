"""Recovery from an earlier release's journal that does not fit. tests/golden has real journals."""

from dataclasses import replace
from pathlib import Path

import pytest

from pmxcfs.core.storage import legacy_logs
from pmxcfs.core.storage.crash_recovery import recover
from pmxcfs.core.storage.logs import Log
from pmxcfs.core.storage.spool import RECORD
from pmxcfs.core.tree.operations import Create
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.support.crashed_state import NOW_S, apply

MARK = 7


def tree_with(*names):
    """Return a tree with these files, and the messages that created them."""
    memdb = Memdb(Tree.new(), NOW_S)
    return memdb, [apply(memdb, Create(name))[0].message for name in names]


def journal_with(*names):
    """Return a journal that creates these files in a database which has only the file ``a``."""
    messages = tree_with(b"a", *names)[1][1:]
    return Log(Path("config.db-redo"), b"", {MARK: messages}, messages)


def test_a_journal_is_replayed_onto_its_own_database():
    memdb, _ = tree_with(b"a")
    recovery = recover([journal_with(b"b", b"c")], MARK, memdb, NOW_S)
    assert (recovery.count, recovery.left_out) == (2, {})
    assert memdb.tree.find(b"c") is not None


@pytest.mark.parametrize(
    ("names", "mark"),
    [
        pytest.param([b"a", b"other"], MARK, id="changed by the C daemon"),
        pytest.param([b"a"], MARK - 1, id="replaced by an earlier copy"),
        pytest.param([b"a"], 0, id="replaced by a backup"),
        pytest.param([b"a"], MARK + 1, id="written by a daemon that had not replayed it"),
    ],
)
def test_a_journal_is_kept_and_not_replayed_onto_another_database(names, mark):
    memdb, _ = tree_with(*names)
    journal = journal_with(b"b", b"c")
    recovery = recover([journal], mark, memdb, NOW_S)
    assert (recovery.count, recovery.left_out) == (0, {journal: journal.changes})
    assert memdb.tree.find(b"b") is None


def test_a_journal_is_not_kept_if_the_database_has_its_changes():
    memdb, _ = tree_with(b"a", b"b", b"c")
    recovery = recover([journal_with(b"b", b"c")], MARK + 1, memdb, NOW_S)
    assert (recovery.count, recovery.left_out) == (0, {})


def test_the_spool_of_another_writer_with_the_same_mark_is_kept():
    memdb, _ = tree_with(b"a")
    journal = replace(journal_with(b"b"), writer=b"later")
    other = journal_with(b"x", b"y").changes
    replays = {MARK - 1: [], MARK: other}
    spool = Log(Path("spool"), b"", replays, other, b"earlier", is_spool=True)
    recovery = recover([journal, spool], MARK, memdb, NOW_S)
    assert (recovery.source, recovery.left_out) == (journal, {spool: other})


def test_an_incomplete_last_record_of_an_unchecked_spool_is_dropped():
    records = [RECORD.pack(4, version, 0, 0, 0, 0, 1) + b"data" for version in (1, 2)]
    content = legacy_logs.SPOOL_MAGIC + bytes(16) + b"".join(records)
    assert [each.version for each in legacy_logs.spool_records_in(content)] == [1, 2]
    assert [each.version for each in legacy_logs.spool_records_in(content[:-1])] == [1]
