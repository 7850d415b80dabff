"""What callers and the log learn when a sync fails, or when a VMID is taken."""

from unittest.mock import Mock

import pytest
import trio

from pmxcfs.errors import StorageError, TemporaryStorageError
from pmxcfs.node.fsync import SharedSync
from pmxcfs.node.vmid_conflicts import VmidConflictLog
from pmxcfs.tree.operations import Create, Mkdir
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree
from tests.support.crashed_state import NOW_S, apply
from tests.support.log_capture import capture_logs


async def test_a_failed_sync_reaches_its_caller():
    syncs = SharedSync(Mock(side_effect=StorageError("broken")), trio.lowlevel.checkpoint)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(syncs.run)
        with pytest.raises(StorageError, match="broken"):
            await syncs.wait()
        nursery.cancel_scope.cancel()


async def test_a_sync_that_never_ends_times_out(autojump_clock):
    syncs = SharedSync(Mock(), trio.sleep_forever)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(syncs.run)
        with pytest.raises(TemporaryStorageError, match="timed out"):
            await syncs.wait()
        assert not syncs.waiting
        nursery.cancel_scope.cancel()


def test_a_vmid_conflict_is_logged_once_with_the_place_of_the_guest(monkeypatch):
    monkeypatch.setattr("pmxcfs.node.vmid_conflicts.monotonic", lambda: 100.0)
    memdb = Memdb(Tree.new(), NOW_S)
    for path in (b"nodes", b"nodes/a", b"nodes/a/lxc"):
        apply(memdb, Mkdir(path))
    apply(memdb, Create(b"nodes/a/lxc/100.conf"))
    conflicts = VmidConflictLog()
    with capture_logs() as lines:
        for path in (b"user.cfg", b"nodes/b/lxc/101.conf", *[b"nodes/b/lxc/100.conf"] * 2):
            conflicts.explain(memdb.guests, Create(path))
    assert len(lines) == 1
    assert "VMID 100 is already used in nodes/a/lxc" in lines[0]["event"]
