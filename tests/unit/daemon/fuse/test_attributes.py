"""Results of stat and statvfs, and that cached attributes are never stale."""

import stat

from pmxcfs.core.tree.operations import Rename
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.fuse.attributes import ROOT_ID
from tests.unit.daemon.fuse.scene import Scene


async def test_mode_follows_the_path_after_the_parent_is_renamed():
    scene = Scene()
    await scene.make("d/f", b"")
    number = await scene.find("d/f")
    assert scene.fs.getattr(number).st_mode == stat.S_IFREG | 0o640
    moves = ((b"d/f", b"f"), (b"d", b"priv"), (b"f", b"priv/f"))
    await scene.others(*(Rename(source, target) for source, target in moves))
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
