"""Inode ids in races and corner cases that a test cannot produce on a real mount."""

import gc
import struct
from errno import EFBIG, ENOENT, ESTALE

import pytest

from pmxcfs.core.tree.entry import EntryType
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX, NAME_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.daemon.fuse import descriptors, inode_table, inodes, retention
from pmxcfs.daemon.fuse.attributes import ROOT_ID
from tests.unit.daemon.fuse.scene import CALLER, Scene, refused


@pytest.fixture
async def scene():
    scene = Scene()
    await scene.make("f", b"old")
    return scene


def names(scene, number):
    text, found = scene.fs.listings.read(scene.fs.listings.open(number), 0, 2**16), []
    while text:
        [size] = struct.unpack_from("I", text, 16)
        found.append(text[24 : 24 + size])
        text = text[24 + size + -size % 8 :]
    return found


async def test_own_write_keeps_the_inode_id(scene):
    number = await scene.find("f")
    await scene.write(number, 0, b"own")
    await scene.setattr(number, size=2)
    assert await scene.find("f") == number


async def test_remote_change_racing_with_own_write_keeps_the_inode_id(scene):
    number = await scene.find("f")
    scene.before_next_delivery(Write(b"f", 3, b" and theirs"))
    await scene.write(number, 0, b"own")
    assert await scene.find("f") == number
    assert scene.fs.descriptors.read(number, 0, 99) == b"own and theirs"


async def test_write_that_reached_a_new_file_at_its_path_is_read_back(scene):
    """Changes are addressed by path."""
    number = await scene.find("f")
    scene.before_next_delivery(Rename(b"f", b"f~"), Create(b"f"))
    await scene.write(number, 0, b"own")
    assert (scene.content("f"), scene.content("f~")) == (b"own", b"old")
    assert scene.fs.descriptors.read(number, 0, 9) == b"own"


async def test_a_write_that_loses_the_race_with_a_rename_fails(scene):
    """This happens if a guest is migrated while its configuration is being written."""
    number = await scene.find("f")
    scene.before_next_delivery(Rename(b"f", b"g"))
    with refused(ENOENT):
        await scene.write(number, 3, b"er")
    assert scene.content("g") == b"old"


async def test_a_write_that_loses_the_race_with_a_removal_fails(scene):
    number = await scene.find("f")
    scene.before_next_delivery(Delete(b"f"))
    with refused(ENOENT):
        await scene.write(number, 3, b"er")
    assert scene.fs.descriptors.read(number, 0, 100) == b"old"


async def test_unlinked_open_file_is_writable_without_replication(scene):
    number = await scene.find("f")
    await scene.fs.remove(ROOT_ID, b"f", EntryType.FILE, CALLER)
    await scene.write(number, 5, b"xyz")
    assert scene.fs.descriptors.read(number, 0, 100) == b"old\0\0xyz"
    await scene.setattr(number, size=4)
    await scene.setattr(number, mtime_s=9)
    attributes = scene.fs.getattr(number)
    assert (attributes.st_size, attributes.mtime_s, attributes.st_nlink) == (4, 9, 0)
    assert scene.driver.sent == [Delete(b"f")]
    with refused(EFBIG):
        await scene.write(number, FILE_SIZE_BYTES_MAX, b"x")


async def test_unlinked_file_is_kept_until_its_lookup_count_is_zero(scene):
    number, _ = await scene.find("f"), await scene.find("f")
    await scene.others(Delete(b"f"))
    scene.fs.inodes.forget(number, 1)
    assert scene.fs.descriptors.read(number, 0, 9) == b"old"
    scene.fs.inodes.forget(number, 1)
    with refused(ESTALE):
        scene.fs.descriptors.read(number, 0, 9)


async def test_memory_for_unlinked_files_is_bounded(monkeypatch):
    monkeypatch.setattr(inode_table, "ORPHANS_BYTES_MAX", 10)
    scene, numbers = Scene(), []
    for name in "abc":
        await scene.make(name, b"1234")
        numbers.append(await scene.open(name))
        await scene.others(Delete(name.encode()))
    with refused(ESTALE):
        scene.fs.descriptors.read(numbers[0], 0, 9)
    assert [scene.fs.descriptors.read(number, 0, 9) for number in numbers[1:]] == [b"1234", b"1234"]


async def test_id_of_a_dropped_orphan_is_not_reused(monkeypatch):
    """Another tree can have the same inode number for another file."""
    monkeypatch.setattr(inode_table, "ORPHANS_BYTES_MAX", 0)
    scene = Scene()
    await scene.make("f", b"old")
    number = await scene.find("f")
    scene.fs.open(number)
    await scene.take_over("other")
    other = scene.fs.lookup(ROOT_ID, b"other")
    assert other.st_ino == number != other.number
    with refused(ESTALE):
        scene.fs.descriptors.read(number, 0, 9)
    scene.fs.inodes.forget(number, 1)
    assert scene.fs.descriptors.read(other.number, 0, 9) == b"kept"


async def test_names_that_other_nodes_remove_leave_nothing_if_the_kernel_never_forgets(scene):
    await scene.make("stays/f", b"text")
    stays, opened, records = await scene.find("stays"), await scene.find("f"), []
    scene.fs.open(opened)
    await scene.others(Delete(b"f"))
    scene.fs.cache.invalidate_all()
    for number in range(1, 3001):
        await scene.make(f"{number}/f", b"x")
        await scene.find(f"{number}/f")
        await scene.others(Delete(b"%d/f" % number), Delete(b"%d" % number))
        if number % 1500 == 0:
            gc.collect()
            records.append(
                sum(
                    type(each) in (inodes.File, inodes.Directory, inodes.KernelInode)
                    for each in gc.get_objects()
                )
            )
    assert records[1] <= records[0]
    assert b"f" in names(scene, stays)
    assert scene.fs.descriptors.read(opened, 0, 9) == b"old"


async def test_open_file_follows_its_path_after_a_synchronisation(scene):
    number = await scene.find("f")
    await scene.take_over("f")
    await scene.write(number, 0, b"K")
    assert scene.fs.descriptors.read(number, 0, 9) == scene.content("f") == b"Kept"


@pytest.mark.parametrize(("mine", "theirs"), [("draft", "theirs"), ("a/conf", "b/conf")])
async def test_open_file_never_affects_another_with_the_same_inode_number(mine, theirs):
    """Partitioned nodes assign the same inode numbers to different entries."""
    scene = Scene()
    await scene.make(mine, b"mine")
    number, inode = await scene.find(mine), scene.entry(mine).inode
    await scene.take_over(theirs)
    assert scene.entry(theirs).inode == inode
    await scene.others(Write(theirs.encode(), 4, b"!"))
    with refused(ENOENT):
        await scene.write(number, 0, b"MY")
    assert scene.fs.descriptors.read(number, 0, 9) == b"mine"
    assert (
        scene.fs.descriptors.read(await scene.find(theirs), 0, 9)
        == scene.content(theirs)
        == b"kept!"
    )


async def test_removed_directory_is_empty_and_refuses_new_entries(scene):
    await scene.make("d")
    number = await scene.find("d")
    handle = scene.fs.listings.open(number)
    await scene.others(Delete(b"d"))
    with refused(ENOENT):
        await scene.create(number, b"f")
    assert scene.fs.listings.read(handle, 0, 4096) == b""


async def test_overlong_name_is_omitted_from_the_listing(scene):
    """Such names can come from a database or from another member."""
    long, longest = b"l" * (NAME_BYTES_MAX + 1), b"b" * NAME_BYTES_MAX
    await scene.others(Mkdir(b"d"), Create(b"d/" + long), Create(b"d/" + longest))
    assert names(scene, await scene.find("d")) == [b".", b"..", longest]


async def test_the_root_shows_virtual_objects_first_and_once(scene):
    await scene.others(Mkdir(b"local"))
    assert (
        b" ".join(names(scene, ROOT_ID)) == b". .. local qemu-server lxc openvz .version .debug f"
    )


async def test_a_status_file_keeps_its_id_and_a_reader_its_version(scene, monkeypatch):
    monkeypatch.setattr(descriptors, "PIN_S", -1.0)
    number = await scene.find(".version")
    handle = scene.fs.open(number)
    scene.version_text = b"version 22"
    scene.set_quorate(False)
    assert scene.fs.getattr(number).st_size == 10
    assert await scene.find(".version") == number
    assert [scene.fs.descriptors.read(handle, at, 99) for at in (8, 0, 8)] == [
        b"1",
        b"version 22",
        b"22",
    ]


async def test_a_file_that_another_node_has_moved_gets_a_new_id(scene):
    """The kernel lets a rename succeed without a request if both names lead to one id."""
    number = await scene.find("f")
    scene.deliver(Rename(b"f", b"g"))
    assert await scene.find("g") != number


async def test_two_files_never_share_an_st_ino_after_a_synchronisation(scene):
    """Our first file's number goes to a file of the other tree."""
    await scene.open("f")
    scene.deliver(Create(b"t"), Rename(b"t", b"f"))
    await scene.take_over("other", "f")
    found = [scene.fs.lookup(ROOT_ID, name).st_ino for name in (b"other", b"f")]
    assert found[0] != found[1]


async def test_a_reader_at_the_end_of_a_replaced_file_goes_on_in_the_new_one(scene, monkeypatch):
    handle = await scene.open("f")
    assert scene.fs.descriptors.read(handle, 0, 9) == b"old"
    scene.deliver(Write(b"f", 0, b"new text", truncate=True))
    monkeypatch.setattr(descriptors, "END_S", 3600.0)
    assert [scene.fs.descriptors.read(handle, 3, 9) for _ in range(2)] == [b"", b""]
    monkeypatch.setattr(descriptors, "END_S", -1.0)
    assert scene.fs.descriptors.read(handle, 3, 9) == b" text"


async def test_memory_for_open_versions_of_a_virtual_file_is_bounded(scene):
    async def opened(version):
        scene.version_text = bytes([version]) * 2**20
        return await scene.open(".version")

    handles = [
        await opened(version) for version in (*range(70), *[70] * 20)
    ]  # equal ones count once
    for version in range(80, 100):
        scene.fs.descriptors.release(await opened(version))
    with refused(ESTALE):
        scene.fs.descriptors.read(handles[0], 1, 1)
    assert scene.fs.descriptors.read(handles[10], 1, 1) == bytes([10])
    assert scene.fs.descriptors.read(handles[0], 0, 1) == bytes([99])


async def test_memory_for_the_listings_of_open_directories_is_bounded(monkeypatch):
    monkeypatch.setattr(retention, "HELD_BYTES_MAX", 2000)
    scene, handles = Scene(), []
    for name in "abcdefghij":
        await scene.make(name)
        for _ in range(20):  # these share one snapshot
            handles.append(scene.fs.listings.open(ROOT_ID))
            assert scene.fs.listings.read(handles[-1], 0, 64)
    with refused(ESTALE):
        scene.fs.listings.read(handles[0], 2, 64)
    assert scene.fs.listings.read(handles[0], 0, 64)
    assert scene.fs.listings.read(handles[-40], 2, 64)


async def test_a_truncation_is_one_change_so_that_no_refusal_can_follow_it(scene):
    await scene.setattr("f", size=1, mtime_s=9)
    assert scene.driver.sent == [Write(b"f", 1, b"", truncate=True)]


async def test_a_standalone_kernel_caches_only_the_files_that_the_daemon_never_changes(scene):
    await scene.make("cluster-id", b"id")
    await scene.make("priv/lock/f", b"")
    locks = await scene.find("priv/lock")
    names = [(ROOT_ID, b"f"), (ROOT_ID, b"cluster-id"), (ROOT_ID, b".version"), (locks, b"f")]
    found = [scene.fs.lookup(*name) for name in names]
    assert [(each.name_timeout_s, each.timeout_s) for each in found] == [(1, 1), *[(0, 0)] * 3]
