"""The next call sees a change of another node, whatever the kernel has cached.

No test here waits or retries. ``tests/e2e/consistency/test_turns.py`` checks the same with random
operations.
"""

import fcntl
import os
import stat
import subprocess
from errno import EACCES, EAGAIN, ENOENT, ENOTDIR

import pytest
import trio

from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.replication.replica import QuorumChanged
from tests.fuse.calls import listed, put, refusal
from tests.fuse.mounted_node import HeldGroup

pytestmark = pytest.mark.tier("quick")

OLD = (Create(b"f"), Write(b"f", 0, b"old"))
SAVES = {
    "in place": [Write(b"f", 0, b"new")],
    "by a rename": [Create(b"t"), Write(b"t", 0, b"new"), Rename(b"t", b"f")],
    "in one message": [Write(b"f", 0, b"new", truncate=True)],
    "with a backup": [Rename(b"f", b"f~"), Create(b"f"), Write(b"f", 0, b"new")],
    "after a removal": [Delete(b"f"), Create(b"f"), Write(b"f", 0, b"new")],
}


@pytest.mark.parametrize("save", SAVES)
async def test_open_file_is_read_and_written_in_its_current_state(node, save):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f"):
        assert await node.read("f") == b"old"
        await node.elsewhere(*SAVES[save])
        assert await node.read("f") == b"new"
        await node.call(put, node.mountpoint / "f", b"!", 0, os.O_WRONLY | os.O_APPEND)
        assert node.content("f") == b"new!"
        assert await node.read("f~") in (None, b"old")


@pytest.mark.parametrize("save", SAVES)
async def test_a_lock_and_a_descriptor_follow_the_path_when_another_node_saves(node, save):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f", os.O_RDWR | os.O_APPEND) as holder:
        await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        for change in SAVES[save]:
            node.deliver(change)
            await node.stat("f")
        async with node.opened("f") as other:
            assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == EAGAIN
        await node.call(os.write, holder, b"er")
        assert node.content("f") == await node.call(os.pread, holder, 9, 0) == b"newer"


@pytest.mark.parametrize("how", ["created here", "synchronised"])
async def test_a_lock_passes_to_the_next_file_at_its_path(node, how):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f") as holder:
        await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        if how == "synchronised":
            node.take_over(Create(b"other"), *OLD)
        else:
            node.deliver(Delete(b"f"))
        async with node.opened("f", os.O_RDWR | os.O_CREAT) as other:
            assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == EAGAIN
            await node.call(os.write, other, b"new")
        assert node.content("f") == await node.call(os.pread, holder, 9, 0) == b"new"


@pytest.mark.parametrize("save", [name for name in SAVES if name != "in place"])
async def test_a_reader_finishes_the_version_that_another_node_replaces(node, save):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f") as reader:
        begun = await node.call(os.read, reader, 1)
        node.deliver(*SAVES[save])
        assert begun + await node.call(os.read, reader, 9) == b"old"
        assert await node.call(os.pread, reader, 9, 0) == b"new"


@pytest.mark.parametrize(
    ("edit", "rest"),
    [((os.pwrite, b"!", 1), b"!w"), ((os.ftruncate, 2), b"e")],
    ids=["write", "cut"],
)
async def test_a_reader_of_a_replaced_version_sees_its_own_change(node, edit, rest):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f", os.O_RDWR) as reader:
        assert await node.call(os.read, reader, 1) == b"o"
        node.deliver(*SAVES["in one message"])
        await node.call(edit[0], reader, *edit[1:])
        assert await node.call(os.read, reader, 9) == rest


@pytest.mark.parametrize("save", ["by a rename", "in one message"])
async def test_a_file_stays_hidden_by_a_mount_when_another_node_saves_it(node, save):
    """InaccessiblePaths= hides a file in this way."""
    await node.elsewhere(*OLD)
    hidden = node.mountpoint / "f"
    async with node.running():
        st_ino = (await node.stat("f")).st_ino
        await node.call(subprocess.check_call, ["mount", "--bind", os.devnull, hidden])
        try:
            node.deliver(*SAVES[save])
            assert await node.read("f") == b""
        finally:
            await node.call(subprocess.run, ["umount", "--lazy", hidden])
        assert (await node.stat("f")).st_ino == st_ino


@pytest.mark.parametrize("change", [Delete(b"f"), Rename(b"f", b"g")], ids=["removed", "moved"])
async def test_remotely_removed_name_disappears_while_the_file_is_open(node, change):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f") as descriptor:
        assert await node.read("f") == b"old"
        await node.elsewhere(change)
        assert (await node.stat("f"), await node.read("f")) == (None, None)
        assert await node.call(os.pread, descriptor, 9, 0) == b"old"


async def test_remote_change_keeps_inode_number_and_sets_whole_second_mtime(node):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f") as descriptor:
        before = await node.stat("f")
        await node.elsewhere(Write(b"f", 0, b"longer"), SetMtime(b"f", 7))
        after, held = await node.stat("f"), await node.call(os.fstat, descriptor)
        assert (after.st_size, after.st_mtime_ns) == (6, 7_000_000_000)
        assert before.st_ino == after.st_ino == held.st_ino


async def test_mtime_is_stable_while_the_file_is_unchanged(node):
    """Otherwise editors warn of a change whenever another node saves any file."""
    await node.elsewhere(Create(b"other"), Create(b"draft"))
    async with node.running():
        await node.call((node.mountpoint / "f").write_text, "text")
        saved = await node.stat("f")
        await node.elsewhere(Rename(b"draft", b"other"))
        node.driver.feed([QuorumChanged(False), QuorumChanged(True)])
        assert (await node.stat("f")).st_mtime_ns == saved.st_mtime_ns


async def test_descriptor_sees_a_change_that_raced_with_open(node, monkeypatch):
    """The invalidation arrives before the kernel has the inode, so it has no effect."""
    lookup = PmxcfsOperations.lookup

    def change_before_the_answer(*asked):
        monkeypatch.setattr(PmxcfsOperations, "lookup", lookup)
        answer = lookup(*asked)
        node.driver.begin(Write(b"f", 0, b"newer"), lambda _: None)
        return answer

    await node.elsewhere(*OLD)
    monkeypatch.setattr(PmxcfsOperations, "lookup", change_before_the_answer)
    async with node.running(), node.opened("f") as descriptor:
        assert await node.call(os.pread, descriptor, 9, 0) == b"newer"


async def test_flock_outlasts_writes_of_this_node(node):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f", os.O_RDWR | os.O_APPEND) as holder:
        await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        await node.call(os.write, holder, b"more")
        await node.call((node.mountpoint / "f").write_text, "mine")
        await node.elsewhere(SetMtime(b"f", 7))
        async with node.opened("f") as other:
            assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == EAGAIN


@pytest.mark.parametrize(
    "change",
    [Write(b"f", 3, b"more"), Write(b"f", 0, b"new"), Write(b"f", 0, b"", truncate=True)],
    ids=["appended", "overwritten", "emptied"],
)
async def test_flock_outlasts_changes_of_another_node(node, change):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f") as holder:
        await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        node.deliver(change)
        async with node.opened("f") as other:
            assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == EAGAIN


async def test_a_lock_and_an_inode_number_stay_at_the_path_from_which_a_file_is_moved(node):
    """``tail -F`` would print the new file twice if the number changed below its descriptor."""
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f") as holder:
        await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        st_ino = (await node.stat("f")).st_ino
        node.deliver(Rename(b"f", b"f~"))
        assert await node.read("f~") == b"old"
        node.deliver(Create(b"f"))
        async with node.opened("f") as other:
            assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == EAGAIN
        assert (await node.stat("f")).st_ino == st_ino != (await node.stat("f~")).st_ino


async def test_two_holders_never_write_to_one_file_after_another_node_has_moved_it(node):
    await node.elsewhere(*OLD, Create(b"g"))
    async with (
        node.running(),
        node.opened("f", os.O_RDWR) as staying,
        node.opened("g", os.O_RDWR) as moved,
    ):
        for holder in (staying, moved):
            await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        node.deliver(Rename(b"g", b"f"))
        assert await node.call(refusal, os.write, moved, b"second") == ENOENT
        await node.call(os.write, staying, b"first")
        assert node.content("f") == b"first"


async def test_flock_outlasts_a_refused_write(node):
    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f", os.O_RDWR) as holder:
        await node.call(fcntl.flock, holder, fcntl.LOCK_EX)
        node.driver.feed([QuorumChanged(False)])
        assert await node.call(refusal, os.write, holder, b"lost") == EACCES
        async with node.opened("f") as other:
            assert refusal(fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == EAGAIN


async def test_rename_of_an_open_file_fails_if_another_node_was_first(node, monkeypatch):
    lookup = PmxcfsOperations.lookup

    def move_after_the_source_was_found(*asked):
        monkeypatch.setattr(PmxcfsOperations, "lookup", lookup)
        answer = lookup(*asked)
        node.deliver(Rename(b"f", b"g"))
        return answer

    await node.elsewhere(*OLD)
    async with node.running(), node.opened("f"):
        monkeypatch.setattr(PmxcfsOperations, "lookup", move_after_the_source_was_found)
        names = node.mountpoint / "f", node.mountpoint / "g"
        assert await node.call(refusal, os.rename, *names) == ENOENT


async def test_followers_only_read_what_another_node_has_appended(node):
    """Each follows the file as ``tail -f`` does."""
    lines = [b"line %d\n" % number for number in range(300)]
    whole = b"".join(lines)

    def follow():
        with (node.mountpoint / "f").open("rb", buffering=0) as file:
            seen = b""
            while len(seen) < len(whole):
                os.fstat(file.fileno())
                seen += file.read(4096)
        assert seen == whole

    await node.elsewhere(Create(b"f"))
    async with node.running(), trio.open_nursery() as followers:
        for _ in range(6):
            followers.start_soon(node.call, follow)
        for line in lines:
            node.deliver(Write(b"f", len(node.content("f")), line))
            await trio.sleep(0.001)


@pytest.mark.parametrize("save", SAVES)
async def test_bind_mount_of_a_file_shows_the_saves_of_another_node(node, tmp_path, save):
    bound = tmp_path / "bound"
    bound.touch()
    await node.elsewhere(*OLD)
    async with node.running():
        await node.call(subprocess.check_call, ["mount", "--bind", node.mountpoint / "f", bound])
        try:
            node.deliver(*SAVES[save])
            assert await node.call(bound.read_bytes) == await node.read("f") == b"new"
        finally:
            await node.call(subprocess.run, ["umount", "--lazy", bound])


async def test_a_directory_that_was_removed_is_gone(node):
    await node.elsewhere(Mkdir(b"d"))
    async with node.running():
        assert await node.stat("d")
        await node.elsewhere(Delete(b"d"))
        assert await node.stat("d") is None


@pytest.mark.parametrize("change", [Delete(b"d"), Rename(b"d", b"e")], ids=["removed", "moved"])
async def test_recreated_directory_replaces_the_cached_one(node, change):
    await node.elsewhere(Mkdir(b"d"))
    async with node.running():
        assert await node.call(listed, node.mountpoint / "d") == []
        await node.elsewhere(change, Mkdir(b"d"), Create(b"d/f"))
        await node.call((node.mountpoint / "d/g").touch)
        assert await node.call(listed, node.mountpoint / "d") == ["f", "g"]
        assert node.content("d/g") == b""


async def test_open_directory_follows_a_local_rename(node):
    await node.elsewhere(Mkdir(b"d"))
    async with node.running(), node.opened("d") as descriptor:
        await node.call(os.rename, node.mountpoint / "d", node.mountpoint / "e")
        await node.elsewhere(Create(b"e/f"), Mkdir(b"d"))
        assert await node.call(listed, descriptor) == ["f"]


async def test_a_file_that_takes_the_name_of_a_directory_is_found(node):
    async with node.running():
        for _ in range(3):
            await node.elsewhere(Mkdir(b"f"))
            assert stat.S_ISDIR((await node.stat("f")).st_mode)
            await node.elsewhere(Delete(b"f"), *OLD)
            assert await node.read("f") == b"old"
            assert await node.call(refusal, os.stat, node.mountpoint / "f/g") == ENOTDIR
            await node.elsewhere(Delete(b"f"))


async def test_type_change_racing_with_lookup_never_returns_estale(node, monkeypatch):
    """The kernel retries after ESTALE, but only once."""
    lookup = PmxcfsOperations.lookup

    def be_a_directory_for_the_lookup(*asked):
        for change in (Delete(b"f"), Mkdir(b"f")):
            node.driver.begin(change, lambda _: None)
        answer = lookup(*asked)
        for change in (Delete(b"f"), Create(b"f")):
            node.driver.begin(change, lambda _: None)
        return answer

    monkeypatch.setattr(PmxcfsOperations, "lookup", be_a_directory_for_the_lookup)
    async with node.running():
        assert await node.read("f") is None  # the state between the two changes


async def test_a_listing_shows_every_change(node):
    await node.elsewhere(Mkdir(b"d"), Mkdir(b"e"), Create(b"d/a"))
    async with node.running():
        root = await node.call(listed, node.mountpoint)
        for change, in_d, in_e, more in (
            (Create(b"d/f"), ["a", "f"], [], []),
            (Rename(b"d/f", b"e/f"), ["a"], ["f"], []),
            (Rename(b"e/f", b"e/g"), ["a"], ["g"], []),
            (Rename(b"e/g", b"g"), ["a"], [], ["g"]),
            (Delete(b"g"), ["a"], [], []),
        ):
            await node.elsewhere(change)
            assert await node.call(listed, node.mountpoint / "d") == in_d
            assert await node.call(listed, node.mountpoint / "e") == in_e
            assert await node.call(listed, node.mountpoint) == sorted(root + more)


async def test_long_listing_has_no_duplicates_despite_remote_changes(node):
    # The listing takes several requests.
    names = [f"{number:03d}{'x' * 200}" for number in range(500)]
    await node.elsewhere(Mkdir(b"d"), *(Create(f"d/{name}".encode()) for name in names))
    async with node.running():
        entries = await node.call(os.scandir, node.mountpoint / "d")
        first = await node.call(entries.__next__)
        await node.elsewhere(*(Delete(f"d/{name}".encode()) for name in (names[0], names[-1])))
        assert await node.call(listed, node.mountpoint / "d") == names[1:-1]
        found = [first.name, *(entry.name for entry in await node.call(list, entries))]
        assert found in (names, names[:-1])


async def test_quorum_loss_clears_write_bits_of_all_modes(node):
    await node.elsewhere(Create(b"f"), Mkdir(b"d"))
    async with node.running():
        for is_quorate, bits in ((True, 0o777), (False, 0o555), (True, 0o777)):
            node.driver.feed([QuorumChanged(is_quorate)])
            for name, mode in (("f", 0o640), ("d", 0o755), ("local", 0o755)):
                assert stat.S_IMODE((await node.stat(name)).st_mode) == mode & bits


async def test_synchronisation_invalidates_all_kernel_caches(node):
    await node.elsewhere(*OLD, Mkdir(b"d"), Create(b"d/f"), Mkdir(b"e"), Create(b"e/a"))
    async with node.running():
        await node.call(put, node.mountpoint / "f", b"own", 0)
        assert (await node.read("f"), await node.read("d/f")) == (b"own", b"")
        assert await node.call(listed, node.mountpoint / "e") == ["a"]
        node.take_over(*OLD, Create(b"d"), Write(b"d", 0, b"a file"), Mkdir(b"e"), Create(b"e/b"))
        assert (await node.read("f"), await node.read("d")) == (b"old", b"a file")
        assert await node.call(listed, node.mountpoint / "e") == ["b"]


async def test_mount_on_a_subdirectory_survives_invalidation(node):
    """Services with InaccessiblePaths= use such mounts.

    Losing one would expose the hidden files.
    """
    await node.elsewhere(Mkdir(b"secret"), Create(b"secret/key"), *OLD)
    hidden = node.mountpoint / "secret"
    async with node.running():
        await node.call(subprocess.check_call, ["mount", "-t", "tmpfs", "none", hidden])
        try:
            await node.elsewhere(*SAVES["by a rename"], SetMtime(b"secret", 7))
            node.take_over(*OLD, Mkdir(b"secret"), Create(b"secret/key"))
            await node.call(listed, node.mountpoint)
            await node.call(refusal, os.mkdir, hidden)  # the kernel looks the name up again
            assert await node.call(listed, hidden) == []
        finally:
            await node.call(subprocess.run, ["umount", "--lazy", hidden])


async def test_open_file_stays_usable_after_losing_its_name(node):
    names = ("removed", "replaced", "absent")
    for name in names:
        await node.elsewhere(Create(name.encode()), Write(name.encode(), 0, b"old text"))
    async with (
        node.running(),
        node.opened(names[0], os.O_RDWR) as first,
        node.opened(names[1], os.O_RDWR) as second,
        node.opened(names[2], os.O_RDWR) as third,
    ):
        await node.call(os.unlink, node.mountpoint / "removed")
        await node.elsewhere(Create(b"new"))
        await node.call(os.rename, node.mountpoint / "new", node.mountpoint / "replaced")
        node.take_over()
        assert await node.call(refusal, os.write, third, b"lost") == ENOENT
        assert await node.call(os.pread, third, 100, 0) == b"old text"
        for opened in (first, second):
            assert await node.call(os.pread, opened, 100, 0) == b"old text"
            await node.call(os.pwrite, opened, b"NEW", 0)
            assert await node.call(os.pread, opened, 100, 0) == b"NEW text"
            await node.call(os.ftruncate, opened, 3)
            found = await node.call(os.fstat, opened)
            assert (found.st_size, found.st_nlink) == (3, 0)
        for name in names:
            assert await node.stat(name) is None


async def test_removed_files_that_were_only_seen_do_not_evict_an_open_one(node):
    names, content = [b"%d" % number for number in range(70)], bytes(2**20)
    await node.elsewhere(*OLD, *map(Create, names), *(Write(name, 0, content) for name in names))
    async with node.running(), node.opened("f") as opened:
        await node.call(listed, node.mountpoint)
        for name in names:
            assert await node.stat(name.decode())
        await node.elsewhere(Delete(b"f"), *map(Delete, names))
        assert await node.call(os.pread, opened, 9, 0) == b"old"


@pytest.mark.parametrize("is_abandoned", [False, True])
@pytest.mark.parametrize(
    "pending",
    [Create(b"a/f"), Mkdir(b"a/f"), Rename(b"f", b"a/f")],
    ids=lambda each: type(each).__name__,
)
async def test_a_directory_is_not_renamed_while_an_entry_is_on_its_way_into_it(
    node, pending, is_abandoned
):
    """That rename would fail, remove its target, and damage a C daemon's database."""
    await node.elsewhere(*OLD, Mkdir(b"a"), Mkdir(b"b"))
    group = HeldGroup(node)
    ticket = node.driver.begin(pending, lambda result: None)
    if is_abandoned:
        node.driver.give_up(ticket, pending)
    async with node.running():
        with pytest.raises(OSError, match="not empty"):
            await node.call(os.rename, node.mountpoint / "a", node.mountpoint / "b")
        group.deliver()
        assert await node.stat("a/f")
        assert await node.stat("b")
    results = []
    for operations in ([Delete(b"a/f")], [Create(b"ab"), Rename(b"a", b"b")]):
        for operation in operations:
            node.driver.begin(operation, results.append)
        group.deliver()
    assert results == [0, 0, 0]
