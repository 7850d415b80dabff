"""Cached indexes and checksums follow every change."""

import struct
from dataclasses import replace

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.tree import index as index_module
from pmxcfs.core.tree.index import Index, index_digest, index_of
from pmxcfs.core.tree.operations import Write
from pmxcfs.core.tree.state import Memdb
from tests.support.scenes.tree import a_memdb, do


def test_an_index_after_one_change_hashes_only_what_changed(
    monkeypatch,
):
    memdb = a_memdb(*(f"file{number}" for number in range(50)))
    index_of(memdb.tree)
    hashed = []

    def counting(entry):
        hashed.append(entry)
        return index_digest(entry)

    monkeypatch.setattr(index_module, "index_digest", counting)
    do(memdb, Write(b"file7", 0, b"x"))
    index_of(memdb.tree)
    assert [entry.name for entry in hashed] == [b"", b"file7"]


GOOD = index_of(Memdb(a_memdb("f", "d/").tree, now_s=0).tree)
ROOT, FIRST, SECOND = (GOOD.digests[start : start + 40] for start in (0, 40, 80))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        GOOD.encode()[:31],
        GOOD.encode()[:-1],
        GOOD.encode() + b"\0",
        GOOD.encode()[:-40],
        GOOD.encode()[:32],
        struct.pack("<QQIIII", 1, 0, 0, 0, 0, 32),
        GOOD.encode()[:28] + struct.pack("<I", 31) + GOOD.encode()[32:],
        GOOD.encode()[:24] + struct.pack("<I", 2) + GOOD.encode()[28:],
        replace(GOOD, digests=FIRST + SECOND).encode(),
        replace(GOOD, digests=ROOT + SECOND + FIRST).encode(),
        replace(GOOD, digests=GOOD.digests + SECOND).encode(),
    ],
    ids=range(12),
)
def test_invalid_index_raises_protocol_error(data):
    with pytest.raises(ProtocolError):
        Index.decode(data)
