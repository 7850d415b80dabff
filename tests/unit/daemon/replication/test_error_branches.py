"""Malformed messages, invalid trees and local faults are refused, and change nothing."""

import struct
from dataclasses import replace
from errno import EIO, ENOSPC
from zlib import crc32

import pytest

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.ids import Member
from pmxcfs.core.tree.entry import Change
from pmxcfs.core.tree.index import index_of
from pmxcfs.core.tree.operations import (
    Create,
    Mkdir,
    Rename,
    Write,
    encode_operation,
    encode_update,
)
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.core import MessageChain, Point
from pmxcfs.daemon.replication.divergence.detector import Past
from pmxcfs.daemon.replication.divergence.lineage import decode_lineage
from pmxcfs.daemon.replication.fsync.messages import FsyncMessageType, Message, decode
from pmxcfs.daemon.replication.reverted_files import RevertedFiles
from pmxcfs.daemon.replication.tree_group import DiskState, TreeApplication
from tests.support.log_capture import capture_logs
from tests.support.scenes.tree import a_memdb, do
from tests.unit.daemon.replication.replica import ReplicaPlayer

ME, OTHER = Member(1, 1), Member(3, 1)
ASK = Message(FsyncMessageType.ASK, Point(1, bytes(16))).encode()


def with_checksum(body):
    return body + struct.pack("<I", crc32(body))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (ASK[:7], "too short"),
        (b"XXXX" + ASK[4:], "magic number"),
        (ASK[:4] + b"\x09\0" + ASK[6:], "unsupported version 9"),
        (with_checksum(ASK[:6] + b"\x63\0" + ASK[8:-4]), "unknown type 99"),
    ],
)
def test_a_malformed_fsync_message_is_refused_with_its_reason(data, reason):
    with pytest.raises(ProtocolError, match=reason):
        decode(data)


def test_an_oversized_version_history_is_refused_before_it_is_read():
    with pytest.raises(ProtocolError, match="too many"):
        decode_lineage(b"\xff" * 200)


def application(memdb, chain=None):
    node = TreeApplication(memdb, chain or MessageChain(), Past(memdb.tree, b""))
    node.me = ME
    node.is_quorate = True
    return node


def test_a_malformed_version_history_counts_as_none():
    records = []
    for lineages in ([], [b"garbage"]):
        past = Past(a_memdb().tree, b"")
        for lineage in lineages:
            past.receive(OTHER.node_id, lineage)
        past.note_agreement({OTHER.node_id}, {OTHER.node_id})
        records.append(past.record().record)
    assert records[0] == records[1]


def test_a_malformed_echo_is_ignored():
    chain = MessageChain()
    chain.begin(b"era", is_replaced=False)
    assert application(a_memdb(), chain).on_extension(ME, wire.MessageType.ECHO, b"x") == ()


def test_a_node_whose_disk_has_failed_applies_no_change():
    node = application(a_memdb())
    node.disk = DiskState.FAILED
    assert node.deliver(OTHER, *encode_operation(Create(b"f")), 0, 0) == (-EIO, ())
    assert node.memdb.tree.find(b"f") is None


def test_the_end_of_a_copy_that_has_not_begun_is_refused():
    with pytest.raises(ProtocolError, match="not copying"):
        application(a_memdb()).commit(0)


def test_a_leaders_tree_with_a_duplicate_vmid_is_not_adopted():
    ours, theirs = a_memdb(), a_memdb()
    for folder in (b"nodes", b"nodes/x", b"nodes/x/lxc", b"nodes/x/other"):
        do(theirs, Mkdir(folder))
    do(theirs, Create(b"nodes/x/lxc/100.conf"))
    do(theirs, Create(b"nodes/x/other/100.conf"))
    entries = [
        replace(each, name=b"qemu-server") if each.name == b"other" else each
        for each in theirs.tree.entries()
    ]
    invalid = type(theirs.tree).from_entries(entries)
    node, before = application(ours), index_of(ours.tree)
    node.compare_states({ME: before.encode(), OTHER: index_of(invalid).encode()})
    for entry in entries:
        node.collect_update(encode_update(entry))
    with capture_logs() as lines, pytest.raises(StorageError):
        node.commit(0)
    assert "remove the invalid entry on another node" in str(lines)
    assert index_of(ours.tree) == before


def test_a_change_beyond_the_limits_of_the_tree_is_not_sent(monkeypatch):
    node = ReplicaPlayer()
    list(node.play("with 2 3"))
    monkeypatch.setattr("pmxcfs.core.tree.limits.ENTRIES_MAX", 0)
    [answer] = node.replica.submit(1, Create(b"f"), 0)
    assert answer.result == -ENOSPC


@pytest.mark.parametrize("later", [Write(b"f", 0, b"newer"), Rename(b"g", b"f")])
def test_a_later_save_cancels_the_repair_of_a_file(later):
    """A synchronisation has emptied f.tmp while its rename was in flight."""
    memdb, reverted = a_memdb(), RevertedFiles()
    for name in (b"f.tmp", b"g"):
        do(memdb, Create(name))
    write, rename = Write(b"f.tmp", 0, b"lost"), Rename(b"f.tmp", b"f")
    changes = memdb.apply(write, 1, 0, 0).changes
    reverted.note_own_operation(write, changes)
    rollback = [Change(each.after, each.before) for each in changes]
    memdb.redo(rollback, 0)
    reverted.begin(memdb.tree, rollback, 0)
    has_damaged, _ = reverted.note_own_operation(rename, memdb.apply(rename, 1, 0, 0).changes)
    assert has_damaged
    assert reverted.unfinished(memdb.tree)
    assert not reverted.refuses(memdb.tree, later, 0)
    assert reverted.unfinished(memdb.tree) == []
