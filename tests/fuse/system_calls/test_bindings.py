"""Both FUSE bindings behave the same."""

# ruff: noqa: PTH101, PTH102, PTH104, PTH106, PTH108, PTH115, PTH208, PTH211
import errno
import os
import stat
import subprocess
import sys
import time
from contextlib import closing
from itertools import islice

import pytest
import trio

from pmxcfs.core.options import FuseBinding
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.mount import MountLostError
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.tools.system.client import follow
from tests.fuse.mounted_node import Node
from tests.support import fuse_terms


def _fields(found):
    return [(name, getattr(found, name)) for name in dir(found) if name.startswith("st_")]


def _answers(root):
    """Make every kind of call; return the results."""
    answers = []

    def ask(call):
        try:
            answers.append(call())
        except OSError as error:
            answers.append(errno.errorcode[error.errno or 0])

    def look(name):
        found = os.lstat(root / name)
        return [value for field, value in _fields(found) if field != "st_dev"]

    ask(lambda: os.mkdir(root / "d"))
    ask(lambda: os.mkdir(root / "d"))
    ask(lambda: (root / "d/f").write_bytes(b"text" * 100_000))
    ask(lambda: (root / "d/f").read_bytes() == b"text" * 100_000)
    ask(lambda: look("d/f"))
    ask(lambda: os.truncate(root / "d/f", 3))
    ask(lambda: (root / "d/f").read_bytes())
    ask(lambda: os.utime(root / "d/f", (1, 2)))
    ask(lambda: look("d/f"))
    ask(lambda: os.chmod(root / "d/f", 0o777))
    ask(lambda: os.chmod(root / "d/f", 0o640))
    ask(lambda: os.chown(root / "d/f", 1, 1))
    ask(lambda: os.rename(root / "d/f", root / "g"))
    ask(lambda: sorted(os.listdir(root)))
    ask(lambda: [(entry.name, entry.is_dir()) for entry in os.scandir(root / "d")])
    ask(lambda: os.readlink(root / "local"))
    ask(lambda: os.symlink("a", root / "b"))
    ask(lambda: os.mknod(root / "n", stat.S_IFREG | 0o600))
    ask(lambda: os.mknod(root / "p", stat.S_IFIFO | 0o600))
    ask(lambda: os.getxattr(root / "g", "user.x"))
    ask(lambda: _synced(root / "s"))
    ask(lambda: os.rmdir(root / "d"))
    ask(lambda: os.unlink(root / "nothing"))
    ask(lambda: os.unlink(root / "g"))
    ask(lambda: os.statvfs(root))
    return answers


def _synced(path):
    handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DSYNC, 0o640)
    os.write(handle, b"synced")
    os.fsync(handle)
    os.close(handle)
    directory = os.open(path.parent, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)
    return path.read_bytes()


async def _answers_through(binding, mountpoint):
    node = Node(mountpoint, binding)
    async with node.running():
        return await node.call(_answers, mountpoint)


@pytest.mark.tier("quick")
async def test_both_bindings_give_the_same_results(tmp_path):
    ours = await _answers_through(FuseBinding.LOWLEVEL, tmp_path / "ours")
    theirs = await _answers_through(FuseBinding.PYFUSE3, tmp_path / "theirs")
    assert ours == theirs
    assert ours[:2] == [None, "EEXIST"]


async def test_invalid_reply_returns_eio_instead_of_hanging(tmp_path, monkeypatch):
    node = Node(tmp_path / "mnt", FuseBinding.LOWLEVEL)
    async with node.running():
        monkeypatch.setattr(PmxcfsOperations, "readlink", lambda *_: None)
        with pytest.raises(OSError, match="Input/output error"):
            await node.call(os.readlink, node.mountpoint / "local")


@pytest.mark.unmounts
async def test_aborted_connection_is_distinguished_from_unmount(tmp_path, binding):
    mountpoint, control = tmp_path / "mnt", tmp_path / "control"
    control.mkdir()

    async def serve_until(end):
        node = Node(mountpoint, binding)
        async with node.running():
            await node.call(os.listdir, mountpoint)
            await node.call(end)
            await trio.sleep(10)

    def abort():
        subprocess.run(["mount", "-t", "fusectl", "none", control], check=True)
        (control / str(os.minor(mountpoint.stat().st_dev)) / "abort").write_text("1")
        subprocess.run(["umount", control], check=True)

    with pytest.raises(ExceptionGroup) as ended:
        await serve_until(abort)
    assert ended.group_contains(MountLostError)
    assert os.listdir(mountpoint) == [], "no dead mount is left behind"
    with trio.move_on_after(1) as waiting:
        await serve_until(lambda: subprocess.run(["umount", mountpoint], check=True))
    assert waiting.cancelled_caught


@pytest.mark.tier("quick")
async def test_internal_error_returns_eio_to_one_caller_only(node, monkeypatch):
    async with node.running():
        monkeypatch.setattr(PmxcfsOperations, "statfs", lambda _: 1 / 0)
        with pytest.raises(OSError, match="Input/output error"):
            await node.call(os.statvfs, node.mountpoint)
        assert node.operations.requests.errors == {("statfs", errno.EIO): 1}
        assert await node.stat("local")


@pytest.mark.tier("quick")
def test_lock_refresh_works_at_any_fraction_of_a_second(mount):
    """Just after a full second, the kernel's coarse clock still shows the previous second."""
    lock = mount / "priv/lock/refreshed"
    lock.parent.mkdir(parents=True, exist_ok=True)
    end_s = int(time.time()) + 3.05
    while time.time() < end_s:
        lock.mkdir()
        os.utime(lock)
        lock.rmdir()


@pytest.mark.tier("quick")
def test_every_kind_of_change_is_recorded_with_its_program(daemon, place):
    with closing(follow(daemon.run_dir, "watch", path=place.name)) as watching:
        next(watching)
        for command in ("touch f", "tee -a f", "truncate -s 3 f", "mv f g", "rm g", "mkdir d"):
            subprocess.run(command.split(), input=b"text", cwd=place, check=True)
        programs = [told["change"]["program"] for told in islice(watching, 7)]
    assert programs == ["touch", "touch", "tee", "truncate", "mv", "rm", "mkdir"]


def test_redirected_output_is_recorded_with_the_program_that_a_shell_started(daemon, place):
    """The shell's child opens the file, and then becomes the program that writes."""
    with closing(follow(daemon.run_dir, "watch", path=place.name)) as watching:
        next(watching)
        subprocess.run(["bash", "-c", "sleep 0; cat >f; :"], input=b"text", cwd=place, check=True)
        assert [told["change"]["program"] for told in islice(watching, 2)] == ["bash", "cat"]


def test_a_write_is_recorded_with_its_own_program_after_the_opener_has_ended(daemon, place):
    script = "echo 1 >/proc/self/loginuid; exec 3>f 4<&0; cat <&4 >&3 &"
    with closing(follow(daemon.run_dir, "watch", path=place.name)) as watching:
        next(watching)
        with subprocess.Popen(["bash", "-c", script], stdin=subprocess.PIPE, cwd=place) as opener:
            opener.wait()
            opener.stdin.write(b"text")
        created, written = (told["change"] for told in islice(watching, 2))
    assert (created["program"], written["program"]) == ("bash", "cat")
    assert written["login"] == created["login"]


@pytest.mark.tier("quick")
def test_a_fractional_mtime_is_rounded_down(place):
    os.utime(place, (10, 10))
    os.utime(place, (9.9, 9.9))
    assert place.stat().st_mtime == 9


@pytest.mark.parametrize("method", ["forget", "release"])
async def test_internal_error_in_a_request_without_a_caller_is_survived(node, monkeypatch, method):
    async with node.running():
        monkeypatch.setattr(InodeTable, method, lambda *_: 1 / 0)
        for _ in range(20):
            await node.call((node.mountpoint / "f").write_bytes, b"text")
            assert await node.read("f") == b"text"
            await node.call(os.unlink, node.mountpoint / "f")


def test_both_bindings_agree_on_the_same_terms_with_the_kernel():
    subprocess.run(
        [sys.executable, fuse_terms.__file__, sys.executable, "-m", "pmxcfs"], check=True
    )
