"""Conversion between database rows and entries, at the limits of their integer ranges."""

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.schema import entry_of
from pmxcfs.core.storage.statements import row_of, signed
from pmxcfs.core.tree.entry import Entry, EntryType, Inode


def row(inode=2, number=7, type_number=8, name=b"f"):
    return (inode, number, number, number, number, type_number, name, b"text")


@pytest.mark.parametrize(
    ("number", "stored"),
    [
        (0, 0),
        (2**62, 2**62),
        (2**63 - 1, 2**63 - 1),
        (2**63, -(2**63)),
        (2**63 + 5, -(2**63) + 5),
        (2**64 - 1, -1),
    ],
)
def test_unsigned_numbers_are_stored_as_twos_complement(number, stored):
    assert signed(number) == stored
    entry = Entry(Inode(2), Inode(number), number, 1, 1, EntryType.FILE, b"f")
    assert row_of(entry)[1:3] == (stored, stored)
    read = entry_of((stored, stored, stored, 1, 1, 8, b"f", None)) if number else None
    assert read is None or (read.inode, read.parent, read.version) == (number, number, number)


@pytest.mark.parametrize(
    ("stored", "small", "large"),
    [
        (2**31, 2**31, 2**31),
        (2**32 - 1, 2**32 - 1, 2**32 - 1),
        (2**32 + 5, 5, 2**32 + 5),
        (-1, 2**32 - 1, 2**64 - 1),
    ],
)
def test_numbers_are_truncated_to_their_width(stored, small, large):
    entry = entry_of(row(number=stored))
    assert (entry.writer, entry.mtime) == (small, small)
    assert (entry.parent, entry.version) == (large, large)


@pytest.mark.parametrize(("stored", "expected"), [(8, 8), (4, 4), (256 + 8, 8), (-248, 8)])
def test_the_type_is_the_lowest_byte(stored, expected):
    assert entry_of(row(type_number=stored)).type == expected


@pytest.mark.parametrize("stored", [0, 1, 5, 9, 12, 16 + 8, 128 + 8, 255, 8 << 8, 4096])
def test_unknown_type_is_refused(stored):
    with pytest.raises(StorageError, match=f"unknown type {stored}$"):
        entry_of(row(type_number=stored))


def test_a_row_without_a_name_has_an_empty_one():
    assert entry_of(row(name=None)).name == b""
