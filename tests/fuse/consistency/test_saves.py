"""A save through ``NAME.tmp.PID`` is one message, and programs cannot tell the difference."""

import ctypes
import os
import struct
import subprocess
import threading
from errno import EACCES, EEXIST, EIO, ENOENT, ENOSPC, ENOTEMPTY
from types import SimpleNamespace

import pytest
import trio

from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.daemon.fuse import drafts
from pmxcfs.daemon.replication.replica import QuorumChanged
from tests.fuse.calls import listed, put, refusal
from tests.fuse.mounted_node import HeldGroup
from tests.support.polling import until_async

pytestmark = pytest.mark.tier("quick")

OLD = (Mkdir(b"d"), Create(b"d/f"), Write(b"d/f", 0, b"the old text"))
SAVE = Write(b"d/f", 0, b"new", truncate=True)


@pytest.fixture(autouse=True)
def _slow_timer(monkeypatch):
    monkeypatch.setattr(drafts, "PERIOD_S", 3600.0)


@pytest.fixture
def sent(node, monkeypatch):
    """The operations that the mount has submitted."""
    operations, submit = [], node.driver.submit

    def record(operation):
        operations.append(operation)
        return submit(operation)

    async def elsewhere(*changes):
        for change in changes:
            await submit(change)

    monkeypatch.setattr(node.driver, "submit", record)
    node.elsewhere = elsewhere
    return operations


async def draft_of(node, name="d/f", text=b"new", flags=os.O_EXCL):
    """Write a temporary file as Proxmox does, and return its name."""

    def write():
        draft = f"{name}.tmp.{threading.get_native_id()}"
        put(node.mountpoint / draft, text, 0, os.O_WRONLY | os.O_CREAT | flags)
        return draft

    return await node.call(write)


async def rename(node, name, target="d/f"):
    await node.call(os.rename, node.mountpoint / name, node.mountpoint / target)


async def refused_rename(node, name, target="d/f"):
    return await node.call(refusal, os.rename, node.mountpoint / name, node.mountpoint / target)


async def test_a_save_is_one_write_and_looks_like_a_rename(node, sent):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("d/f") as reader:
        old = await node.stat("d/f")
        draft = await draft_of(node)
        new = await node.stat(draft)
        assert (await node.read(draft), new.st_size) == (b"new", 3)
        assert await node.call(listed, node.mountpoint / "d") == ["f", draft[2:]]
        assert sent == []
        await rename(node, draft)
        assert sent == [SAVE]
        assert (await node.read("d/f"), await node.read(draft)) == (b"new", None)
        [entry] = await node.call(lambda: list(os.scandir(node.mountpoint / "d")))
        assert entry.inode() == (await node.stat("d/f")).st_ino == new.st_ino != old.st_ino
        assert await node.call(os.pread, reader, 99, 0) == b"the old text"
        assert (await node.call(os.fstat, reader)).st_nlink == 0


async def test_inotify_reports_the_steps_of_a_save(node):
    create, close_write, moved_from, moved_to = masks = 0x100, 0x8, 0x40, 0x80
    libc, events = ctypes.CDLL(None), []
    await node.elsewhere(*OLD)
    async with node.running():
        with os.fdopen(libc.inotify_init(), "rb", buffering=0) as watch:
            folder = bytes(node.mountpoint / "d")
            await node.call(libc.inotify_add_watch, watch.fileno(), folder, sum(masks))
            draft = await draft_of(node)
            await rename(node, draft)
            text = watch.read(4096)
    while text:
        _, mask, _, size = struct.unpack_from("iIII", text)
        events.append((mask, "d/" + text[16 : 16 + size].rstrip(b"\0").decode()))
        text = text[16 + size :]
    assert events == [(create, draft), (close_write, draft), (moved_from, draft), (moved_to, "d/f")]


async def test_extending_an_empty_file_does_not_replace_it(node):
    await node.elsewhere(Create(b"f"))
    async with node.running(), node.opened("f", os.O_RDWR) as opened:
        await node.call(os.ftruncate, opened, 2)
        await node.call(os.write, opened, b"x")
        assert node.content("f") == b"x\0"


async def test_a_descriptor_of_the_temporary_file_writes_to_the_saved_one(node):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        async with node.opened(draft, os.O_WRONLY | os.O_APPEND) as opened:
            await rename(node, draft)
            await node.call(os.write, opened, b"er")
        assert node.content("d/f") == b"newer"


@pytest.mark.parametrize("name", ["d/other", "corosync.conf", "nodes/n/lxc/100.conf"])
async def test_new_files_and_corosync_conf_are_sent_at_once(node, name):
    folders = map(Mkdir, (b"nodes", b"nodes/n", b"nodes/n/lxc"))
    await node.elsewhere(*OLD, *folders, Create(b"corosync.conf"))
    async with node.running():
        assert node.content(await draft_of(node, name)) == b"new"


async def test_a_file_that_is_created_without_o_excl_is_sent_at_once(node):
    await node.elsewhere(*OLD)
    async with node.running():
        assert node.content(await draft_of(node, flags=os.O_TRUNC)) == b"new"


@pytest.mark.parametrize("text", [b"", b"\0\0"])
async def test_a_file_without_text_is_saved_too(node, text):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("d/f") as reader:
        await rename(node, await draft_of(node, text=text))
        assert node.content("d/f") == await node.read("d/f") == text
        assert await node.call(os.pread, reader, 99, 0) == b"the old text"


async def test_a_save_succeeds_if_its_target_is_removed_at_that_moment(node):
    await node.elsewhere(*OLD)
    async with node.running(), trio.open_nursery() as nursery:
        draft = await draft_of(node)
        wiring, group = node.driver.wiring, HeldGroup(node)
        nursery.start_soon(rename, node, draft)
        await group.asked.wait()
        node.deliver(Delete(b"d/f"))
        node.driver.wiring = wiring
        group.deliver()
    assert node.content("d/f") == b"new"


async def test_a_save_does_not_bring_back_a_guest_that_has_moved(node):
    here, there = b"nodes/a/lxc/100.conf", b"nodes/b/lxc/100.conf"
    folders = (b"nodes", b"nodes/a", b"nodes/a/lxc", b"nodes/b", b"nodes/b/lxc")
    await node.elsewhere(*map(Mkdir, folders), Create(here))
    async with node.running():
        draft = await draft_of(node, here.decode())
        node.deliver(Rename(here, there))
        assert await refused_rename(node, draft, here.decode()) == EEXIST
        assert node.content(there.decode()) == b""


async def test_a_temporary_file_can_be_renamed_elsewhere_or_replaced(node):
    await node.elsewhere(*OLD)
    async with node.running():
        await rename(node, await draft_of(node), "g")
        assert (node.content("g"), node.content("d/f")) == (b"new", b"the old text")
        draft = await draft_of(node, text=b"replaced")
        await rename(node, "g", draft)
        assert node.content(draft) == await node.read(draft) == b"new"


async def test_a_removed_temporary_file_sends_nothing(node, sent):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        async with node.opened(draft) as opened:
            await node.call(os.unlink, node.mountpoint / draft)
            assert await node.call(os.pread, opened, 9, 0) == b"new"
        assert await node.call(listed, node.mountpoint / "d") == ["f"]
    assert sent == []


def fsync(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


CAUSES = {
    "fsync": fsync,
    "fsync of its directory": lambda draft: fsync(draft.parent),
    "fsync of another file": lambda draft: fsync(draft.with_name("f")),
    "chmod": lambda draft: draft.chmod(0o640),
}


@pytest.mark.parametrize("cause", CAUSES)
async def test_some_calls_publish_the_temporary_file(node, cause):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        st_ino = (await node.stat(draft)).st_ino
        await node.call(CAUSES[cause], node.mountpoint / draft)
        assert node.content(draft) == b"new"
        await rename(node, draft)
        assert (await node.read("d/f"), (await node.stat("d/f")).st_ino) == (b"new", st_ino)


async def test_the_release_of_a_lock_only_publishes_the_files_of_its_holder(node):
    script = "set -C; echo new >d/f.tmp.$$; exec rmdir priv/lock/a"
    await node.elsewhere(*OLD, *map(Mkdir, (b"priv", b"priv/lock", b"priv/lock/a")))
    async with node.running():
        others = await draft_of(node)
        await node.call(subprocess.check_call, ["env", "-C", node.mountpoint, "sh", "-ec", script])
        [holders] = {*await node.call(listed, node.mountpoint / "d")} - {"f", others[2:]}
        assert node.content(f"d/{holders}") == b"new\n"
        assert list(node.operations.inodes.drafts) == [others.encode()]


async def test_the_timer_publishes_the_temporary_file(node, monkeypatch):
    monkeypatch.setattr(drafts, "PERIOD_S", 0.01)
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        await until_async(lambda: not node.operations.inodes.drafts)
        assert node.content(draft) == b"new"


async def test_a_directory_with_a_temporary_file_is_not_empty(node):
    await node.elsewhere(*OLD, Mkdir(b"e"))
    async with node.running():
        for call in (
            lambda: (node.mountpoint / "d").rmdir(),
            lambda: (node.mountpoint / "d").rename(node.mountpoint / "moved"),
            lambda: (node.mountpoint / "e").rename(node.mountpoint / "d"),
        ):
            draft = await draft_of(node)
            node.deliver(Delete(b"d/f"))
            assert await node.call(refusal, call) == ENOTEMPTY
            await rename(node, draft)


async def test_without_quorum_the_rename_fails_and_so_does_a_new_temporary_file(node):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        node.driver.feed([QuorumChanged(False)])
        assert await refused_rename(node, draft) == EACCES
        with pytest.raises(PermissionError):
            await draft_of(node)
        assert await node.call(listed, node.mountpoint / "d") == ["f"]
    assert node.content("d/f") == b"the old text"


async def fail_to_publish(node, errno):
    """Publish the drafts as the timer does, so that no program gets the error."""
    tree = node.driver.replica.memdb.tree
    used = tree.content_size_bytes
    if errno == ENOSPC:
        tree.content_size_bytes = CONTENT_BYTES_MAX
    else:
        node.driver.feed([QuorumChanged(False)])
    assert not await node.operations.drafts.publish_below(b"")
    tree.content_size_bytes = used
    node.driver.feed([QuorumChanged(True)])


@pytest.mark.parametrize("errno", [ENOSPC, EACCES])
@pytest.mark.parametrize("flags", [os.O_EXCL, os.O_TRUNC])
async def test_a_failed_publication_leaves_nothing_and_the_next_save_works(node, errno, flags):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        await fail_to_publish(node, errno)
        assert await node.call(listed, node.mountpoint / "d") == ["f"]
        assert node.driver.replica.memdb.tree.find(draft.encode()) is None
        assert await refused_rename(node, draft) == ENOENT
        assert node.content("d/f") == b"the old text"
        await node.call(put, node.mountpoint / draft, b"next", 0, os.O_WRONLY | os.O_CREAT | flags)
        await rename(node, draft)
    assert node.content("d/f") == b"next"


async def test_a_program_cannot_continue_a_file_whose_publication_has_failed(node):
    append = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        async with node.opened(draft, os.O_WRONLY) as opened:
            await fail_to_publish(node, ENOSPC)
            assert await node.call(refusal, os.write, opened, b"x") == ENOSPC
            assert await node.call(refusal, os.fsync, opened) == EIO
            assert await node.call(refusal, os.fsync, opened) == ENOSPC
        assert await node.call(refusal, put, node.mountpoint / draft, b"x", 0, append) == ENOSPC
        assert await node.call(put, node.mountpoint / draft, b"x", 0, append) == 1


async def test_the_call_that_needs_a_publication_gets_its_error(node):
    await node.elsewhere(*OLD)
    tree = node.driver.replica.memdb.tree
    async with node.running():
        draft = await draft_of(node)
        tree.content_size_bytes = CONTENT_BYTES_MAX
        assert await refused_rename(node, draft, "elsewhere") == ENOSPC
        assert await node.call(listed, node.mountpoint / "d") == ["f"]
    assert [entry.name for entry in tree.entries()] == [b"", b"d", b"f"]


@pytest.mark.parametrize("is_reused", [False, True])
async def test_a_partly_published_file_is_hidden_until_it_can_be_deleted(
    node, monkeypatch, is_reused
):
    timers = []
    scheduler = SimpleNamespace(call_later=lambda _, on_timer: timers.append(on_timer))
    monkeypatch.setattr(drafts, "callback_scheduler", lambda: scheduler)
    await node.elsewhere(*OLD)
    tree, submit = node.driver.replica.memdb.tree, node.driver.submit

    def lose_quorum_after_create(operation):
        if isinstance(operation, Write):
            node.driver.feed([QuorumChanged(False)])
        return submit(operation)

    async with node.running():
        with monkeypatch.context() as patch:
            patch.setattr(node.driver, "submit", lose_quorum_after_create)
            draft = await draft_of(node)
            await node.operations.drafts.publish_below(b"")
        assert node.content(draft) == b""
        assert await node.call(listed, node.mountpoint / "d") == ["f"]
        node.driver.feed([QuorumChanged(True)])
        assert await refused_rename(node, draft) == ENOENT
        if is_reused:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            await node.call(put, node.mountpoint / draft, b"next", 0, flags)
            assert await node.read(draft) == b"next"
        else:
            timers.pop()()
            assert tree.find(draft.encode()) is None
    assert node.content("d/f") == b"the old text"


async def test_a_draft_goes_with_a_directory_that_another_node_removes(node):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        node.deliver(Delete(b"d/f"), Delete(b"d"))
        assert not await node.operations.drafts.publish_below(b"")
        node.deliver(Mkdir(b"d"))
        assert await node.call(listed, node.mountpoint / "d") == []
        await node.call(put, node.mountpoint / draft, b"next", 0, os.O_WRONLY | os.O_CREAT)
        await rename(node, draft)
    assert node.content("d/f") == b"next"


async def test_a_removed_draft_leaves_the_listing_of_a_directory_that_was_made_anew(node):
    await node.elsewhere(*OLD)
    async with node.running():
        draft = await draft_of(node)
        node.deliver(Delete(b"d/f"), Delete(b"d"), Mkdir(b"d"))
        assert await node.call(listed, node.mountpoint / "d") == [draft[2:]]
        await node.call(os.unlink, node.mountpoint / draft)
        assert await node.call(listed, node.mountpoint / "d") == []
