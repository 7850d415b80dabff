"""Results of stat and statvfs, and that cached attributes are never stale."""

import stat

from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.fuse.attributes import ROOT_ID
from tests.unit.daemon.fuse.scene import CALLER, Scene


async def test_mode_follows_the_path_after_the_parent_is_renamed():
    scene = Scene()
    await scene.make("d/f", b"")
    number = await scene.find("d/f")
    assert scene.fs.getattr(number).st_mode == stat.S_IFREG | 0o640
    directory = await scene.find("d")
    await scene.fs.rename(directory, b"f", ROOT_ID, b"f", 0, CALLER)
    await scene.fs.rename(ROOT_ID, b"d", ROOT_ID, b"priv", 0, CALLER)
    await scene.fs.rename(ROOT_ID, b"f", directory, b"f", 0, CALLER)
    assert scene.fs.getattr(number).st_mode == stat.S_IFREG | 0o600


async def test_free_blocks_wrap_around_beyond_the_limit():
    scene = Scene()
    scene.driver.replica.memdb.tree.content_size_bytes = 129 * 2**20
    assert scene.fs.statfs().blocks_free == 2**64 - 256


async def test_no_inode_is_free_beyond_the_limit(monkeypatch):
    scene = Scene()
    monkeypatch.setattr(Tree, "__len__", lambda self: 262_145)
    assert scene.fs.statfs().inodes_free == 0


async def test_root_attributes_are_independent_of_mtime_and_quorum():
    scene = Scene()
    await scene.make("f", b"")
    scene.set_quorate(False)
    root = scene.fs.getattr(ROOT_ID)
    assert (root.st_mode, root.st_nlink, root.st_size) == (stat.S_IFDIR | 0o755, 2, 0)
    assert root.mtime_s == 0
