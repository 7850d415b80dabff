"""What callers and the log learn when a sync fails, or when a VMID is taken."""

from dataclasses import replace
from errno import EINTR
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from pmxcfs.core.errors import OperationError, StorageError, TemporaryStorageError
from pmxcfs.core.tree.operations import Create, Mkdir
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.node.assembly import Node
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.node.fsync import SharedSync
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.node.vmid_conflicts import VmidConflictLog
from tests.support.crashed_state import NOW_S, apply, options_for
from tests.support.fake_storage import Disk
from tests.support.log_capture import capture_logs
from tests.unit.daemon.node.scene import BROKEN, Outbox, clustered, standalone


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
    monkeypatch.setattr("pmxcfs.daemon.node.vmid_conflicts.monotonic", lambda: 100.0)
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


async def test_fsync_fails_after_a_failed_sync_and_so_do_all_changes():
    driver = clustered(Disk(), Outbox(), sync_disk=AsyncMock(side_effect=[BROKEN, None]))
    for _ in range(2):  # after an error, the kernel lets the next sync succeed
        with pytest.raises(OperationError, match="EIO"):
            await driver.fsyncs.wait()
    with pytest.raises(OperationError, match="EIO"):
        await driver.submit(Create(b"a"))


async def test_a_change_of_corosync_conf_succeeds_if_its_caller_is_interrupted_afterwards():
    driver = standalone(Disk())
    publisher = Mock(in_effect=AsyncMock(side_effect=OperationError(EINTR)))
    driver.wiring = Wiring(publisher=publisher)
    assert await driver.submit(Create(b"corosync.conf")) == 0
    publisher.in_effect.assert_awaited_once()


def test_a_start_warns_if_only_the_host_has_a_corosync_conf(tmp_path):
    options = options_for(tmp_path, corosync_conf=tmp_path / "corosync.conf")
    options.corosync_conf.write_text("totem {\n}\n")
    with open_storage(options) as stored, capture_logs() as lines:
        node = Node(replace(options, is_local=False), stored, lambda: NOW_S, lambda: NOW_S)
    assert node.driver.replica.is_standalone
    assert any("but /etc/pve has none" in line["event"] for line in lines)
