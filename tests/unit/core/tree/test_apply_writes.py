"""What a file holds after writes and truncations."""

import pytest

from pmxcfs.core.tree.index import index_digest
from pmxcfs.core.tree.operations import Rename, SetMtime, Write
from tests.support.scenes.tree import a_memdb, at, do, put


@pytest.mark.parametrize("emptied", [False, True])
def test_extending_an_empty_file_sets_only_its_size(emptied):
    memdb = a_memdb("file")
    if emptied:
        put(memdb, "file", b"content")
        put(memdb, "file", b"")
    do(memdb, Write(b"file", 5, b"", truncate=True))
    assert (at(memdb, "file").size, at(memdb, "file").data) == (5, b"")
    assert memdb.tree.content_size_bytes == 5


def test_a_size_without_content_survives_until_the_next_data():
    memdb = a_memdb("file")
    do(memdb, Write(b"file", 5, b"", truncate=True))
    do(memdb, SetMtime(b"file", 1))
    do(memdb, Rename(b"file", b"moved"))
    assert (at(memdb, "moved").size, at(memdb, "moved").data) == (5, b"")
    do(memdb, Write(b"moved", 3, b"", truncate=True))
    assert (at(memdb, "moved").size, at(memdb, "moved").data) == (3, b"")
    do(memdb, Write(b"moved", 1, b"x"))
    assert (at(memdb, "moved").size, at(memdb, "moved").data) == (2, b"\0x")


def test_a_size_without_content_is_part_of_the_digest():
    memdb = a_memdb("file")
    before = index_digest(at(memdb, "file"))
    do(memdb, Write(b"file", 5, b"", truncate=True))
    entry = at(memdb, "file")
    assert index_digest(entry) != before
    put(memdb, "file", bytes(5))
    assert index_digest(at(memdb, "file")) != index_digest(entry)
