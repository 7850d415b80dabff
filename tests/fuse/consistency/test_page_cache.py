"""Reads are served from the kernel's page cache, which is never stale.

The mount runs in this process, and changes bypass it as if they came from another node.
"""

import fcntl
import mmap
import os
import subprocess
import sys
from errno import EACCES, ENOSPC

import pytest

from pmxcfs.replication.replica import QuorumChanged
from pmxcfs.tree.limits import CONTENT_BYTES_MAX
from pmxcfs.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from tests.fuse.calls import put, refusal
from tests.fuse.mounted_node import WITHIN_S

pytestmark = pytest.mark.tier("quick")

MAPPER = """
import mmap, os, sys
path, flags, kind = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
def errno_of(call):
    try:
        call()
    except OSError as error:
        return error.errno
    return 0
opened = os.open(path, flags)
access = mmap.PROT_READ | (mmap.PROT_WRITE if flags & os.O_RDWR else 0)
mapping = mmap.mmap(opened, os.fstat(opened).st_size, kind, access)
for line in sys.stdin:
    print(eval(line), flush=True)
"""


class Mapper:
    """A separate process that maps a file. A page fault in this process would block the mount."""

    def __init__(self, path, flags, kind):
        self._process = subprocess.Popen(
            [sys.executable, "-c", MAPPER, str(path), str(flags), str(kind)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def ask(self, expression):
        """Evaluate an expression in the process."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(expression + "\n")
        self._process.stdin.flush()
        return self._process.stdout.readline().strip()

    def end(self):
        """Make the process close its files and exit."""
        self._process.communicate(timeout=WITHIN_S)
        assert self._process.returncode == 0


@pytest.mark.parametrize("mtime", [None, 7])
async def test_writes_with_same_size_and_mtime_invalidate_the_page_cache(node, mtime):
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


@pytest.mark.parametrize("kind", [mmap.MAP_SHARED, mmap.MAP_PRIVATE])
async def test_mapping_shows_remote_write_once_its_descriptor_is_used(node, kind):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"one"))
    async with node.running():
        mapper = await node.call(Mapper, node.mountpoint / "f", os.O_RDONLY, kind)
        assert await node.call(mapper.ask, "mapping[:]") == "b'one'"
        await node.elsewhere(Write(b"f", 0, b"two"))
        assert await node.call(mapper.ask, "os.fstat(opened) and mapping[:]") == "b'two'"
        await node.call(mapper.end)


async def test_shared_mapping_is_written_to_the_tree_on_sync_or_close(
    node,
):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"x" * 5000))
    async with node.running():
        mapper = await node.call(Mapper, node.mountpoint / "f", os.O_RDWR, mmap.MAP_SHARED)
        await node.call(mapper.ask, "mapping.__setitem__(slice(4998, 5000), b'yz')")
        assert await node.call(mapper.ask, "errno_of(mapping.flush)") == "0"
        assert node.content("f") == b"x" * 4998 + b"yz"
        await node.call(mapper.ask, "mapping.__setitem__(0, 97)")
        assert await node.call(mapper.ask, "os.pread(opened, 2, 0)") == "b'ax'"
        await node.call(mapper.end)
        assert node.content("f") == b"a" + b"x" * 4997 + b"yz"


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


async def test_refused_write_to_a_mapping_is_discarded(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"text"))
    async with node.running():
        mapper = await node.call(Mapper, node.mountpoint / "f", os.O_RDWR, mmap.MAP_SHARED)
        await node.call(mapper.ask, "mapping.__setitem__(slice(4), b'lost')")
        node.driver.feed([QuorumChanged(False)])
        assert await node.call(mapper.ask, "errno_of(mapping.flush)") == str(EACCES)
        assert await node.call(mapper.ask, "os.pread(opened, 10, 0)") == "b'text'"
        assert await node.call(mapper.ask, "mapping[:]") == "b'text'"
        await node.call(mapper.end)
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


async def test_open_descriptor_keeps_content_of_remotely_replaced_file(
    node,
):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"old"))
    async with node.running(), node.opened("f") as opened:
        await node.elsewhere(Create(b"g"), Write(b"g", 0, b"new"), Rename(b"g", b"f"))
        assert await node.call((node.mountpoint / "f").read_bytes) == b"new"
        assert await node.call(os.pread, opened, 10, 0) == b"old"
        await node.elsewhere(Delete(b"f"))
        assert await node.call(os.pread, opened, 10, 0) == b"old"


async def test_repeated_reads_are_served_from_the_page_cache(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"text"))
    async with node.running():
        for _ in range(10):
            assert await node.read("f") == b"text"
        assert node.count("read") == 1


async def test_symlink_target_is_cached(node):
    await node.elsewhere(Mkdir(b"nodes"), Mkdir(b"nodes/n"), Create(b"nodes/n/f"))
    async with node.running():
        for _ in range(10):
            assert await node.read("local/f") == b""
        assert node.count("readlink") == 1


@pytest.mark.parametrize("call", [os.utime, lambda opened: os.ftruncate(opened, 3)])
async def test_setattr_does_not_keep_stale_pages(node, call):
    """The kernel adopts the mtime in the reply without invalidating its cached pages."""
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
async def test_a_synchronous_write_waits_for_the_disk(node, flag):
    async with node.running():
        file = node.mountpoint / "f"
        for turn, flags in enumerate((os.O_CREAT, 0, os.O_TRUNC), 1):
            await node.call(put, file, b"text", 0, os.O_WRONLY | flag | flags)
            assert node.count("fsync") == turn
        await node.call(put, file, b"text", 0, os.O_WRONLY)
        assert node.count("fsync") == turn


async def test_o_append_counts_as_it_is_at_the_write(node):
    await node.elsewhere(Create(b"f"), Write(b"f", 0, b"one,"))
    async with node.running(), node.opened("f", os.O_RDWR) as opened:
        await node.call(fcntl.fcntl, opened, fcntl.F_SETFL, os.O_APPEND)
        await node.elsewhere(Write(b"f", 4, b"two,"))
        await node.call(os.write, opened, b"three")
        await node.call(fcntl.fcntl, opened, fcntl.F_SETFL, 0)
        await node.call(os.pwrite, opened, b"ONE", 0)
    assert node.content("f") == b"ONE,two,three"
