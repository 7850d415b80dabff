"""The virtual files and links at the root, statvfs, and the mount options."""

import errno
import json
import os
import shutil
import stat
import threading
from pathlib import Path

import pytest
import trio

from pmxcfs.daemon.fuse import descriptors
from tests.fuse.calls import listed, put, refusal
from tests.fuse.mounted_node import HeldGroup

pytestmark = pytest.mark.tier("quick")

STATUS_FILES = {".version", ".members", ".vmlist", ".clusterlog", ".rrd"}


def test_symlinks_point_to_the_local_node(mount, daemon):
    assert os.readlink(mount / "local") == f"nodes/{daemon.node_name}"  # noqa: PTH115
    (mount / "nodes" / daemon.node_name / "lxc").mkdir(parents=True)
    (mount / "local" / "lxc" / "f").touch()
    assert listed(mount / "lxc") == ["f"]
    assert os.lstat(mount / "lxc").st_size == len(f"nodes/{daemon.node_name}/lxc")


def test_status_files_are_json_and_match_their_stat_size(mount):
    for name in STATUS_FILES:
        text = (mount / name).read_bytes()
        assert name == ".rrd" or isinstance(json.loads(text), dict)
        assert (mount / name).stat().st_size == len(text)
        assert stat.S_IMODE((mount / name).stat().st_mode) == 0o440
        assert (mount / name).stat().st_mtime == 0


def test_cluster_log_begins_with_the_start_entry(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    (entry,) = json.loads((daemon.mountpoint / ".clusterlog").read_bytes())["data"]
    assert (entry["msg"], entry["pid"]) == ("starting cluster log", daemon.pid)
    assert (entry["node"], entry["user"], entry["tag"]) == (daemon.node_name, "root", "cluster")
    assert daemon.stop() == 0


def test_status_file_reflects_the_latest_change(mount):
    def counter():
        return int(json.loads((mount / ".version").read_bytes())["storage.cfg"])

    before = counter()
    for turn in range(1, 4):
        os.truncate(mount / "storage.cfg", 0) if turn > 1 else (mount / "storage.cfg").touch()
        assert counter() == before + turn
        (mount / ".version").stat()


def test_partial_reads_see_a_consistent_snapshot(mount):
    descriptor = os.open(mount / ".version", os.O_RDONLY)
    parts = []
    while part := os.read(descriptor, 100):
        parts.append(part)
        (mount / "user.cfg").write_bytes(b"x" * len(parts))
    os.close(descriptor)
    assert len(parts) > 3
    assert json.loads(b"".join(parts))["user.cfg"] >= 1


def test_each_descriptor_gets_the_current_version_when_it_reads_from_the_start(mount):
    guests, path = mount / "nodes/reread/lxc", mount / ".vmlist"
    guests.mkdir(parents=True)
    with path.open("rb", buffering=0) as polling, path.open("rb", buffering=0) as slow:
        polling.read()
        for change in (Path.touch, Path.unlink):  # the list grows by some pages, and shrinks
            slow.seek(0)
            before, begun = path.read_bytes(), slow.read(5)
            for vmid in range(77000, 77150):
                change(guests / f"{vmid}.conf")
            assert os.pread(polling.fileno(), 2**20, 0) == path.read_bytes() != before
            assert os.fstat(polling.fileno()).st_size == len(path.read_bytes())
            assert begun + slow.read() == before


async def test_a_changed_status_file_is_read_while_a_create_locks_the_root(node):
    group = HeldGroup(node)
    async with node.running(), trio.open_nursery() as nursery:
        assert await node.read(".debug") == b"0\n"
        nursery.start_soon(node.call, (node.mountpoint / "new").touch)
        await group.asked.wait()
        try:
            for node.is_debug_on in (True, False, True):
                assert await node.read(".debug") == b"%d\n" % node.is_debug_on
                assert node.driver.replica.gate.callers == 1
        finally:
            group.deliver()


def test_a_status_file_can_be_copied_by_the_kernel(mount, tmp_path):
    for _ in range(2):
        (mount / "user.cfg").write_bytes(b"x")
        copy = shutil.copyfile(mount / ".version", tmp_path / "copy")  # with sendfile
        assert copy.read_bytes() == (mount / ".version").read_bytes()


@pytest.mark.parametrize("change", [Path.touch, Path.unlink])
def test_a_copy_by_the_kernel_is_whole_if_the_size_changes_after_open(mount, tmp_path, change):
    guest = mount / "nodes/copied/lxc/78000.conf"
    guest.parent.mkdir(parents=True, exist_ok=True)
    guest.unlink(missing_ok=True)
    if change is Path.unlink:
        guest.touch()
    before = (mount / ".vmlist").read_bytes()
    with (mount / ".vmlist").open("rb") as source, (tmp_path / "copy").open("wb") as copy:
        change(guest)
        while os.sendfile(copy.fileno(), source.fileno(), None, 2**20):
            pass
    assert (tmp_path / "copy").read_bytes() in (before, (mount / ".vmlist").read_bytes())


async def test_a_lookup_waits_for_a_copy_by_the_kernel(node, tmp_path, monkeypatch):
    """The kernel has one size and one page cache for all readers."""
    monkeypatch.setattr(descriptors, "PIN_S", 3600.0)

    async def read_the_new_version():
        assert await node.read(".debug") == b"1\n"

    async with node.running(), trio.open_nursery() as others, node.opened(".debug") as source:
        node.is_debug_on = True
        others.start_soon(read_the_new_version)
        await trio.sleep(0.1)
        with (tmp_path / "copy").open("wb") as copy:
            await node.call(os.sendfile, copy.fileno(), source, 0, 9)
    assert (tmp_path / "copy").read_bytes() == b"0\n"


def test_concurrent_readers_never_see_torn_content(mount):
    failures = []
    is_over = threading.Event()

    def read():
        try:
            while not is_over.is_set():
                json.loads((mount / ".version").read_bytes())
        except BaseException as error:
            failures.append(error)

    readers = [threading.Thread(target=read) for _ in range(3)]
    for reader in readers:
        reader.start()
    for turn in range(60):
        (mount / "datacenter.cfg").write_bytes(b"y" * turn)
    is_over.set()
    for reader in readers:
        reader.join()
    assert failures == []


def test_statvfs_shows_limits_and_free_space(mount):
    before = os.statvfs(mount)
    assert (before.f_bsize, before.f_frsize, before.f_blocks) == (4096, 4096, 32768)
    assert (before.f_files, before.f_namemax) == (262144, 256)
    (mount / "big").write_bytes(bytes(10 * 4096))
    after = os.statvfs(mount)
    assert before.f_bfree - after.f_bfree == before.f_bavail - after.f_bavail == 10
    assert before.f_ffree - after.f_ffree == before.f_favail - after.f_favail == 1
    (mount / "big").unlink()


def test_mount_options_match_the_c_daemon(daemon):
    (line,) = [
        line
        for line in Path("/proc/self/mounts").read_text().splitlines()
        if line.split()[1] == str(daemon.mountpoint)
    ]
    assert line == (
        f"/dev/fuse {daemon.mountpoint} fuse "
        "rw,nosuid,nodev,relatime,user_id=0,group_id=0,default_permissions,allow_other 0 0"
    )


def test_the_status_socket_counts_what_the_mount_changes(daemon, place):
    before = daemon.status()
    (place / "f").write_bytes(b"x")
    after = daemon.status()
    assert after["tree_version"] == before["tree_version"] + 2
    assert after["tree_entries"] == before["tree_entries"] + 1
    assert after["quorate"] is True


def test_debug_file_accepts_two_bytes_at_offset_zero_and_ignores_truncation(mount):
    switch = mount / ".debug"
    assert put(switch, b"1\nmore", 0) == 2
    os.truncate(switch, 0)
    assert switch.read_bytes() == b"1\n"
    for text, offset in ((b"0", 0), (b"0 ", 0), (b"2\n", 0), (b"0\n", 1), (b"00\n", 0)):
        assert refusal(put, switch, text, offset) == errno.EIO
    assert switch.read_bytes() == b"1\n"
    assert put(switch, b"0\n", 0) == 2
    assert switch.read_bytes() == b"0\n"
