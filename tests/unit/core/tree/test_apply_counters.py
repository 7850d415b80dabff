"""Which operations count as a change of an observed file."""

import pytest

from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from tests.support.scenes.tree import a_memdb, do, refusal


def counted(memdb, operation):
    """Return how much an operation changes each counter."""
    before = dict(memdb.counters.count_of.items())
    memdb.apply(operation, 1, 1, 0)
    return {
        path: n - before[path] for path, n in memdb.counters.count_of.items() if n != before[path]
    }


@pytest.mark.parametrize(
    "operation",
    [Create(b"user.cfg"), Delete(b"storage.cfg"), Rename(b"user.cfg", b"none/x")],
)
def test_refused_operation_increments_no_counter(operation):
    memdb = a_memdb("user.cfg")
    assert refusal(memdb, operation) != "none"
    assert counted(memdb, operation) == {}


def test_refused_rename_of_a_non_empty_directory_keeps_its_target_and_counts_nothing():
    memdb = a_memdb("user.cfg/", "user.cfg/file", "storage.cfg")
    operation = Rename(b"user.cfg", b"storage.cfg")
    assert refusal(memdb, operation) == "ENOTEMPTY"
    assert counted(memdb, operation) == {}
    assert memdb.tree.find(b"storage.cfg")


def test_a_counter_wraps_at_32_bits():
    memdb = a_memdb("user.cfg")
    memdb.counters.count_of[b"user.cfg"] = 2**32 - 2
    for count in (2**32 - 1, 0):
        do(memdb, Write(b"user.cfg", 0, b"x"))
        assert memdb.counters.count_of[b"user.cfg"] == count


@pytest.mark.parametrize(
    "operation",
    [Write(b"user.cfg", 0, b"x"), SetMtime(b"user.cfg", 1), Delete(b"user.cfg")],
)
def test_a_change_of_a_file_counts_once(operation):
    assert counted(a_memdb("user.cfg"), operation) == {b"user.cfg": 1}


def test_creating_counts_and_making_a_directory_does_not():
    memdb = a_memdb()
    assert counted(memdb, Create(b"user.cfg")) == {b"user.cfg": 1}
    assert counted(memdb, Mkdir(b"storage.cfg")) == {}
    assert counted(memdb, Delete(b"storage.cfg")) == {b"storage.cfg": 1}
