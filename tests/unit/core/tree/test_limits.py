"""Size and entry limits of the tree for local changes, and their warnings."""

from dataclasses import replace
from errno import EEXIST, ENOSPC

import pytest

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree import limits
from pmxcfs.core.tree.entry import Inode
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX, LimitWarnings, check_limits
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Rename,
    SetMtime,
    Write,
)
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.tree_group import TreeApplication
from tests.support.fake_storage import Disk
from tests.support.log_capture import capture_logs
from tests.support.scenes.tree import a_memdb, do
from tests.unit.daemon.node.scene import NOW_S, standalone

ME = Member(NodeId(1), Pid(1))


def tree_with(content_bytes):
    """Return a tree with a file ``f`` of 1000 bytes, and this total content size."""
    memdb = a_memdb("f")
    do(memdb, Write(b"f", 0, bytes(1000)))
    memdb.tree.content_size_bytes = content_bytes
    return memdb.tree


def refused(tree, operation):
    try:
        check_limits(tree, operation)
    except OperationError as refusal:
        return refusal.errno == ENOSPC
    return False


@pytest.mark.parametrize(
    ("left_bytes", "write", "is_refused"),
    [
        (100, Write(b"f", 1000, bytes(100)), False),
        (100, Write(b"f", 1000, bytes(101)), True),
        (100, Write(b"f", 900, bytes(201)), True),
        (100, Write(b"f", 900, bytes(200)), False),
        (100, Write(b"f", 1101, b"", truncate=True), True),
        (100, Write(b"f", 1100, b"", truncate=True), False),
        (0, Write(b"f", 0, bytes(1000)), False),
        (0, Write(b"f", 10, b"", truncate=True), False),
        (-5000, Write(b"f", 0, bytes(1000)), False),
        (-5000, Write(b"f", 1000, b"x"), True),
        (0, Write(b"absent", 0, b"x"), False),
        (1, Write(b"absent", 0, b"x", truncate=True, creates=True), False),
        (0, Write(b"absent", 0, b"x", truncate=True, creates=True), True),
        (0, Write(b"f", 0, b"", truncate=True), False),
        (-5000, Write(b"absent", 0, b"x"), False),
        (-5000, Write(b"f", 10, b"", truncate=True), False),
    ],
)
def test_content_may_reach_but_not_exceed_the_limit(left_bytes, write, is_refused):
    assert refused(tree_with(CONTENT_BYTES_MAX - left_bytes), write) is is_refused


@pytest.mark.parametrize("operation", [Create(b"new"), Mkdir(b"new")])
def test_entries_may_reach_but_not_exceed_the_limit(operation, monkeypatch):
    tree = a_memdb("f").tree
    monkeypatch.setattr(limits, "ENTRIES_MAX", 3)
    assert not refused(tree, operation)
    monkeypatch.setattr(limits, "ENTRIES_MAX", 2)
    assert refused(tree, operation)


def test_a_full_tree_can_be_changed_and_emptied(monkeypatch):
    monkeypatch.setattr(limits, "ENTRIES_MAX", 1)
    tree = tree_with(CONTENT_BYTES_MAX)
    for operation in (Delete(b"f"), Rename(b"f", b"g"), SetMtime(b"f", 1), Create(b"f")):
        assert not refused(tree, operation)


def test_in_a_full_tree_locks_can_be_taken_and_files_replaced(
    monkeypatch,
):
    """The management tools need both. They work until the reserve is used up too."""
    tree = a_memdb("priv/", "priv/lock/", "a.cfg").tree
    lock, draft = Mkdir(b"priv/lock/a"), Create(b"a.cfg.tmp.123")
    others = (Create(b"b.cfg.tmp.123"), Create(b"a"), Create(b".a"), Mkdir(b"a.cfg.d"))
    monkeypatch.setattr(limits, "ENTRIES_MAX", len(tree))
    assert [refused(tree, operation) for operation in (lock, draft)] == [False, False]
    assert all(refused(tree, operation) for operation in others)
    monkeypatch.setattr(limits, "RESERVED_ENTRIES", 0)
    assert [refused(tree, operation) for operation in (lock, draft)] == [True, True]


def test_a_write_that_creates_its_file_counts_as_an_entry(monkeypatch):
    monkeypatch.setattr(limits, "ENTRIES_MAX", 2)
    driver, results = standalone(Disk()), []
    for path in (b"a", b"b", b"a"):
        driver.begin(Write(path, 0, b"text", truncate=True, creates=True), results.append)
    assert results == [4, -ENOSPC, 4]


def test_enospc_is_enforced_on_submit_but_not_on_apply(
    monkeypatch,
):
    monkeypatch.setattr(limits, "ENTRIES_MAX", 2)
    driver = standalone(Disk())
    results = []
    for operation in (Create(b"a"), Create(b"b"), Create(b"a"), Delete(b"a"), Create(b"b")):
        driver.begin(operation, results.append)
    assert results == [0, -ENOSPC, -EEXIST, 0, 0]
    driver.replica.memdb.apply(Create(b"c"), 1, NOW_S, NOW_S)
    assert driver.replica.memdb.tree.find(b"c") is not None


# warnings


@pytest.fixture
def small(monkeypatch):
    monkeypatch.setattr(limits, "CONTENT_BYTES_MAX", 1000)
    return Memdb(Tree.new(), 0).tree


def levels(gauge, tree):
    """Return the warnings of a check."""
    with capture_logs() as lines:
        gauge.check(tree)
    return [(line["of"], line["percent"], line["used"], line["limit"]) for line in lines]


def test_entry_threshold_warning_is_logged_exactly_when_reached(small, monkeypatch):
    monkeypatch.setattr(limits, "ENTRIES_MAX", 1000)
    gauge = LimitWarnings()
    told = {}
    for count in (799, 800, 999, 1000):
        monkeypatch.setattr(Tree, "__len__", lambda self, count=count: count)
        told[count] = levels(gauge, small)
    assert told == {
        799: [],
        800: [("entries", 80, 800, 1000)],
        999: [],
        1000: [("entries", 100, 1000, 1000)],
    }


def test_size_threshold_warning_is_logged_exactly_when_reached(small):
    gauge = LimitWarnings()
    told = {}
    for size in (792, 799, 800, 999, 1000):
        small.content_size_bytes = size
        told[size] = levels(gauge, small)
    assert told == {
        792: [],
        799: [],
        800: [("bytes of content", 80, 800, 1000)],
        999: [],
        1000: [("bytes of content", 100, 1000, 1000)],
    }


def test_threshold_warning_repeats_only_after_usage_fell_well_below_it(small):
    gauge = LimitWarnings()
    told = []
    for content_bytes in (790, 800, 990, 999, 1000, 1001, 960, 1000, 950, 1000, 760, 800, 750, 800):
        small.content_size_bytes = content_bytes
        told.append([percent for _, percent, _, _ in levels(gauge, small)])
    assert {of for of, *_ in levels(LimitWarnings(), small)} == {"bytes of content"}
    assert told == [[], [80], [], [], [100], [], [], [], [], [100], [], [], [], [80]]


def test_entry_threshold_warning_names_the_entry_limit(monkeypatch):
    monkeypatch.setattr(limits, "ENTRIES_MAX", 2)
    assert levels(LimitWarnings(), a_memdb("f").tree) == [("entries", 100, 2, 2)]


def test_change_that_reaches_a_threshold_is_logged_once(
    monkeypatch,
):
    monkeypatch.setattr(limits, "CONTENT_BYTES_MAX", 1000)
    driver = standalone(Disk())
    driver.begin(Create(b"f"), lambda result: None)
    with capture_logs() as lines:
        driver.begin(Write(b"f", 0, bytes(700)), lambda result: None)
        for size in (800, 810, 820):
            driver.begin(Write(b"f", 0, bytes(size)), lambda result: None)
    assert [(line["of"], line["percent"], line["used"]) for line in lines] == [
        ("bytes of content", 80, 800)
    ]


def test_nearly_full_tree_is_logged_at_startup(small):
    inode = Inode(2)
    memdb = a_memdb("f")
    entry = memdb.tree.find(b"f")
    assert entry is not None
    assert entry.inode == inode
    memdb.tree.put(replace(entry, data=bytes(900), size=900))
    with capture_logs() as lines:
        TreeApplication(memdb, MessageChain())
    assert len(lines) == 1
