"""Reads bypass the kernel's page cache, so it never shows stale or refused data.

The mount runs in this process, and changes bypass it as if they came from another node.
"""

import fcntl
import mmap
import os
import shutil
import subprocess
import sys
from errno import EACCES, ENOSPC

import pytest
import trio

from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Mkdir, SetMtime, Write
from pmxcfs.daemon.node.fsync import Fsyncs
from pmxcfs.daemon.replication.replica import QuorumChanged
from tests.fuse.calls import put, refusal
from tests.fuse.mounted_node import WITHIN_S

pytestmark = pytest.mark.tier("quick")

MAP = """
import errno, mmap, sys
with open(sys.argv[1], "r+b") as file:
    try:
        print(mmap.mmap(file.fileno(), 0, int(sys.argv[2]))[:].decode())
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


def mapped(path, kind):
    """Map a file in a separate process. A page fault in this process would block the mount."""
    words = [sys.executable, "-c", MAP, path, str(kind)]
    return subprocess.check_output(words, text=True, timeout=WITHIN_S).strip()


@pytest.mark.parametrize("mtime", [None, 7])
async def test_writes_with_same_size_and_mtime_are_seen(node, mtime):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"000"))
    async with node.running(), node.opened("f") as opened:
        for turn in range(1, 30):
            text = b"%03d" % turn
            change = [Write(b"f", 0, text)]
            if mtime is not None:
                change.append(SetMtime(b"f", mtime))
            await node.elsewhere(*change)
            assert await node.call(os.pread, opened, 10, 0) == text
            assert await node.call((node.mountpoint / "f").read_bytes) == text


async def test_new_private_mapping_shows_the_current_content(node):
    await node.elsewhere(Create(b"f"))
    async with node.running(), node.opened("f"):
        await node.read("f")  # the first close sends FLUSH, which a forked child would wait for
        for text in ("one", "two"):
            await node.elsewhere(Write(b"f", 0, text.encode()))
            assert await node.call(mapped, node.mountpoint / "f", mmap.MAP_PRIVATE) == text


async def test_shared_mapping_is_refused(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"text"))
    async with node.running():
        assert await node.call(mapped, node.mountpoint / "f", mmap.MAP_SHARED) == "ENODEV"


async def test_copy_with_sendfile_has_the_current_content(node, tmp_path):
    await node.elsewhere(Create(b"f"))
    async with node.running(), node.opened("f"):
        for text in (b"one", b"two", b"longer"):
            await node.elsewhere(Write(b"f", 0, text))
            await node.call(shutil.copyfile, node.mountpoint / "f", tmp_path / "copy")
            assert (tmp_path / "copy").read_bytes() == text


async def test_creator_reads_the_writes_of_another_node(node):
    async with node.running(), node.opened("f", os.O_RDWR | os.O_CREAT) as opened:
        await node.call(os.write, opened, b"one")
        assert await node.call(os.pread, opened, 9, 0) == b"one"
        await node.elsewhere(Write(b"f", 0, b"two"))
        assert await node.call(os.pread, opened, 9, 0) == b"two"


async def test_refused_write_does_not_stay_in_the_page_cache(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"text"))
    async with node.running():

        def write(opened):
            assert os.pread(opened, 10, 0) == b"text"
            assert refusal(os.pwrite, opened, b"lost", 0) == EACCES
            assert os.pread(opened, 10, 0) == b"text"
            assert refusal(os.pwrite, opened, b"more", 4) == EACCES
            assert os.pread(opened, 10, 0) == b"text"
            assert os.fstat(opened).st_size == 4

        async with node.opened("f", os.O_RDWR) as opened:
            await node.call(os.pread, opened, 10, 0)
            node.driver.feed([QuorumChanged(False)])
            await node.call(write, opened)


async def test_write_failing_with_enospc_does_not_stay_in_the_page_cache(
    node,
):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"text"))
    node.driver.replica.memdb.tree.content_size_bytes = CONTENT_BYTES_MAX

    def write(opened):
        assert os.pread(opened, 10, 0) == b"text"
        for offset in (0, 4, 4096):
            assert refusal(os.pwrite, opened, b"too long", offset) == ENOSPC
            assert os.pread(opened, 10, 0) == b"text"
            assert os.fstat(opened).st_size == 4
        assert refusal(os.ftruncate, opened, 5) == ENOSPC
        assert os.fstat(opened).st_size == 4

    async with node.running(), node.opened("f", os.O_RDWR) as opened:
        await node.call(write, opened)
    assert node.content("f") == b"text"


async def test_local_append_follows_remote_append(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"one,"))
    async with node.running():
        async with node.opened("f", os.O_RDWR | os.O_APPEND) as opened:
            await node.call(os.write, opened, b"two,")
            await node.elsewhere(Write(b"f", 8, b"three,"))
            await node.call(os.write, opened, b"four")
            assert await node.call(os.pread, opened, 100, 0) == b"one,two,three,four"
        assert node.content("f") == b"one,two,three,four"


async def test_remotely_truncated_file_is_shorter_and_grows_with_zeros(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"x" * 9000))
    async with node.running():
        file = node.mountpoint / "f"
        assert await node.call(file.read_bytes) == b"x" * 9000
        await node.elsewhere(Write(b"f", 5000, b"", truncate=True))
        assert await node.call(file.read_bytes) == b"x" * 5000
        await node.call(os.truncate, file, 9000)
        assert await node.call(file.read_bytes) == b"x" * 5000 + bytes(4000)


async def test_symlink_target_is_cached(node):
    await node.elsewhere(Mkdir(b"nodes"), Mkdir(b"nodes/n"), Create(b"nodes/n/f"))
    async with node.running():
        for _ in range(10):
            assert await node.read("local/f") == b""
        assert node.count("readlink") == 1


@pytest.mark.parametrize("call", [os.utime, lambda opened: os.ftruncate(opened, 3)])
async def test_setattr_does_not_keep_stale_pages(node, call):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"old"))
    async with node.running(), node.opened("f", os.O_RDWR) as opened:
        assert await node.call(os.pread, opened, 9, 0) == b"old"
        await node.elsewhere(Write(b"f", 0, b"new"))
        await node.call(call, opened)
        assert await node.call(os.pread, opened, 9, 0) == b"new"


async def test_write_through_old_descriptor_is_visible_by_path(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"old"))
    async with node.running(), node.opened("f", os.O_RDWR) as opened:
        await node.elsewhere(Write(b"f", 0, b"new"))
        assert await node.read("f") == b"new"
        await node.call(os.pwrite, opened, b"own", 0)
        assert await node.read("f") == b"own"


async def test_open_with_o_trunc_truncates_the_file_in_the_tree(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"a long text"))
    async with node.running():
        for text in (b"longer than before", b"short", b""):
            await node.call((node.mountpoint / "f").write_bytes, text)
            assert node.content("f") == await node.read("f") == text
        await node.call((node.mountpoint / ".debug").write_bytes, b"1\n")
        assert node.is_debug_on
        assert await node.read(".debug") == b"1\n"


@pytest.mark.parametrize("flag", [os.O_SYNC, os.O_DSYNC])
async def test_a_synchronous_write_waits_for_the_disk(node, flag, monkeypatch):
    synced = []

    async def wait(_):
        await trio.lowlevel.checkpoint()
        synced.append(node.content("f"))

    monkeypatch.setattr(Fsyncs, "wait", wait)
    async with node.running():
        file = node.mountpoint / "f"
        for text, flags in ((b"1", flag | os.O_CREAT), (b"2", flag), (b"3", flag | os.O_TRUNC)):
            await node.call(put, file, text, 0, os.O_WRONLY | flags)
            assert synced[-1] == text
        await node.call(put, file, b"4", 0, os.O_WRONLY)
    assert synced == [b"1", b"2", b"3"]


async def test_o_append_counts_as_it_is_at_the_write(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"one,"))
    async with node.running(), node.opened("f", os.O_RDWR) as opened:
        await node.call(fcntl.fcntl, opened, fcntl.F_SETFL, os.O_APPEND)
        await node.elsewhere(Write(b"f", 4, b"two,"))
        await node.call(os.write, opened, b"three")
        await node.call(fcntl.fcntl, opened, fcntl.F_SETFL, 0)
        await node.call(os.pwrite, opened, b"ONE", 0)
    assert node.content("f") == b"ONE,two,three"
