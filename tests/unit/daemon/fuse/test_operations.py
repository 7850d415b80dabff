"""Translation of FUSE requests into replicated operations, and requests that send none."""

from errno import EACCES, EEXIST, EIO, ENOENT

import pytest

from pmxcfs.core.tree.entry import EntryType
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Rename,
    SetMtime,
    Write,
)
from pmxcfs.daemon.fuse.attributes import ROOT_ID
from tests.support.log_capture import capture_logs
from tests.unit.daemon.fuse.scene import CALLER, Scene, refused


async def test_every_change_becomes_one_operation_with_the_current_path():
    scene = Scene()
    fs = scene.fs
    directory = (await fs.mkdir(ROOT_ID, b"d", CALLER)).number
    attributes = await scene.create(directory, b"f")
    assert await scene.write(attributes.number, 3, b"abc") == 3
    await fs.rename(directory, b"f", directory, b"g", 0, CALLER)
    await scene.setattr(attributes.number, size=2)
    await scene.setattr(attributes.number, mtime_s=77)
    await fs.rename(directory, b"g", ROOT_ID, b"h", 0, CALLER)
    await fs.remove(ROOT_ID, b"h", EntryType.FILE, CALLER)
    await fs.remove(ROOT_ID, b"d", EntryType.DIRECTORY, CALLER)
    assert scene.driver.sent == [
        Mkdir(b"d"),
        Create(b"d/f"),
        Write(b"d/f", 3, b"abc"),
        Rename(b"d/f", b"d/g"),
        Write(b"d/g", 2, b"", truncate=True),
        SetMtime(b"d/g", 77),
        Rename(b"d/g", b"h"),
        Delete(b"h"),
        Delete(b"d"),
    ]


async def test_after_a_refused_truncation_a_file_is_only_overwritten_once_it_is_opened_again():
    """Otherwise vim would leave its new text, followed by the end of the old one."""
    scene = Scene()
    await scene.make("f", b"a long old text")
    await scene.open("f")
    number = await scene.find("f")
    scene.set_quorate(False)
    with refused(EACCES):
        await scene.setattr("f", size=0)
    scene.set_quorate(True)
    with refused(EIO):
        await scene.write(number, 0, b"new")
    assert scene.content("f") == b"a long old text"
    await scene.open("f")
    assert await scene.write(number, 0, b"new") == 3


async def test_an_empty_file_grows_by_a_write_of_zeros():
    scene = Scene()
    await scene.make("f", b"")
    assert (await scene.setattr("f", size=3)).st_size == 3
    assert scene.driver.sent == [Write(b"f", 0, b"\0\0\0", truncate=True)]
    assert scene.content("f") == b"\0\0\0"


async def test_file_with_size_but_no_data_reads_as_zeros_and_is_fixed_by_truncation():
    """Such a file only exists briefly, until this node's corrective write is delivered."""
    scene = Scene()
    await scene.make("f", b"")
    scene.driver.replica.memdb.apply(Write(b"f", 9, b"", truncate=True), 0, 0, 0)
    assert (scene.content("f"), scene.fs.descriptors.read(await scene.find("f"), 4, 99)) == (
        b"",
        bytes(5),
    )
    assert (await scene.setattr("f", size=4)).st_size == 4
    assert scene.content("f") == bytes(4)


async def test_a_rename_onto_itself_is_not_sent():
    scene = Scene()
    await scene.make("f", b"text")
    await scene.fs.rename(ROOT_ID, b"f", ROOT_ID, b"f", 0, CALLER)
    assert scene.driver.sent == []
    assert scene.content("f") == b"text"


async def test_vmid_in_use_is_logged_with_the_location_of_its_guest():
    scene = Scene()
    await scene.make("nodes/a/qemu-server/100.conf", b"")
    await scene.make("nodes/a/lxc/101.conf", b"")
    await scene.make("nodes/b/qemu-server")
    directory = await scene.find("nodes/b/qemu-server")
    with capture_logs() as logs:
        for name in (b"100.conf", b"100.conf", b"101.conf"):
            with refused(EEXIST):
                await scene.create(directory, name)
    assert [line["event"] for line in logs] == [
        "VMID 100 is already used in nodes/a/qemu-server: move that guest, or use another VMID",
        "VMID 101 is already used in nodes/a/lxc: move that guest, or use another VMID",
    ]


async def test_existing_file_is_not_logged_as_a_vmid_in_use():
    scene = Scene()
    await scene.make("nodes/a/qemu-server/100.conf", b"")
    with capture_logs() as logs, refused(EEXIST):
        await scene.create(await scene.find("nodes/a/qemu-server"), b"100.conf")
    assert logs == []


def follow_with(scene, *changes):
    """Apply another node's changes between our next request and its completion."""

    def make():
        scene.driver.before_answer = lambda: None
        scene.deliver(*changes)

    scene.driver.before_answer = make


async def test_create_succeeds_despite_immediate_remote_removal():
    scene = Scene()
    follow_with(scene, Delete(b"f"))
    made = await scene.create(ROOT_ID, b"f")
    assert (made.st_nlink, made.name_timeout_s) == (0, 0)
    with refused(ENOENT):
        await scene.write(made.number, 0, b"text")
    assert scene.fs.descriptors.read(made.number, 0, 9) == b""
    with refused(ENOENT):
        await scene.lookup(ROOT_ID, b"f")
    follow_with(scene, Delete(b"d"))
    assert (await scene.fs.mkdir(ROOT_ID, b"d", CALLER)).name_timeout_s == 0


async def test_a_created_file_that_another_node_moves_at_once_refuses_writes():
    scene = Scene()
    follow_with(scene, Rename(b"f", b"g"))
    made = await scene.create(ROOT_ID, b"f")
    assert made.name_timeout_s == 0
    with refused(ENOENT):
        await scene.write(made.number, 0, b"text")
    assert (await scene.lookup(ROOT_ID, b"g")).st_ino != made.st_ino
    with refused(ENOENT):
        await scene.lookup(ROOT_ID, b"f")


async def test_setting_mtime_of_the_root_is_accepted_and_ignored():
    """Tools that restore a whole tree, such as rsync and tar, set the root's mtime at the end."""
    scene = Scene()
    assert (await scene.setattr(ROOT_ID, mtime_s=1)).mtime_s == 0
    assert scene.driver.sent == []


@pytest.mark.parametrize("how", ["write", "truncate"])
async def test_fsync_fails_at_once_after_a_refused_write_and_only_then(how):
    """An editor that waited for quorum in fsync would overwrite newer changes with old content."""
    scene = Scene()
    await scene.make("f", b"text")
    number = await scene.find("f")
    for _ in range(2):
        scene.set_quorate(False)
        with refused(EACCES):
            if how == "write":
                await scene.write(number, 0, b"more")
            else:
                await scene.setattr("f", size=0)
        with refused(EIO):
            await scene.fs.fsync(number)
        scene.set_quorate(True)
        await scene.fs.fsync(number)


async def test_successful_write_clears_the_error_of_a_refused_one():
    scene = Scene()
    await scene.make("f", b"text")
    number = await scene.find("f")
    for write_again in (
        lambda: scene.write(number, 0, b"more"),
        lambda: scene.setattr(number, size=0),
    ):
        scene.set_quorate(False)
        with refused(EACCES):
            await scene.write(number, 0, b"more")
        scene.set_quorate(True)
        await write_again()
        await scene.fs.fsync(number)
