"""A tree is extracted into files that only their owner can read, and nothing is overwritten."""

import os
from dataclasses import replace

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.pve.printed_config import has_mask
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.guests import add
from pmxcfs.tools.offline.import_extract import extract, write_file
from pmxcfs.tools.offline.snapshots import build
from tests.support.planted_secrets import IN_TREE, MARKER, ordinary, planted

NOW_S = 1_700_000_000


def test_extracted_tree_has_same_content_and_private_modes(tree, tmp_path):
    target = tmp_path / "a" / "pve"
    written = list(extract(tree, b"", target))
    assert len(written) == 4
    for entry in tree.entries():
        path = target / (tree.path_of(entry.inode).decode(errors="surrogateescape"))
        assert path.is_dir() == entry.is_directory
        assert path.stat().st_mode & 0o777 == (0o700 if entry.is_directory else 0o600)
        assert entry.is_directory or path.read_bytes() == entry.data
        assert entry.inode == 0 or path.stat().st_mtime == NOW_S


def test_subdirectory_is_extracted_without_its_parents(tree, tmp_path):
    list(extract(tree, b"nodes/n1", tmp_path / "out"))
    assert (tmp_path / "out/qemu-server/100.conf").read_bytes() == b"memory: 512\n"
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["qemu-server"]


def test_single_file_is_extracted_into_a_non_empty_directory(tree, tmp_path):
    (tmp_path / "other").touch()
    assert list(extract(tree, b"storage.cfg", tmp_path)) == [tmp_path / "storage.cfg"]


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    ("owner", "mode", "is_taken"),
    [(65534, 0o700, False), (0, 0o777, False), (0, 0o1777, True), (0, 0o755, True)],
)
def test_target_directory_writable_by_others_is_refused(tree, tmp_path, owner, mode, is_taken):
    target = tmp_path / "pve"
    target.mkdir()
    target.chmod(mode)
    os.chown(target, owner, owner)
    if is_taken:
        assert list(extract(tree, b"storage.cfg", target))
        return
    with pytest.raises(StorageError, match="other users can write"):
        list(extract(tree, b"storage.cfg", target))


def test_extract_neither_overwrites_nor_follows_symlinks(tree, tmp_path):
    (tmp_path / "elsewhere").write_text("mine")
    (tmp_path / "storage.cfg").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StorageError, match=r"storage.cfg: File exists"):
        list(extract(tree, b"storage.cfg", tmp_path))
    assert (tmp_path / "elsewhere").read_text() == "mine"


def test_directory_is_only_extracted_into_an_empty_target(tree, tmp_path):
    (tmp_path / "other").touch()
    with pytest.raises(StorageError, match="is not empty"):
        list(extract(tree, b"", tmp_path))
    assert [path.name for path in tmp_path.iterdir()] == ["other"]


def test_missing_path_is_reported(tree, tmp_path):
    with pytest.raises(StorageError, match=r"there is no 'a/b'"):
        list(extract(tree, b"a/b", tmp_path))


def test_a_size_without_content_becomes_zeros(tree, tmp_path):
    entry = tree.find(b"empty")
    assert entry is not None
    write_file(replace(entry, size=5), tmp_path / "f")
    assert (tmp_path / "f").read_bytes() == bytes(5)


def test_name_too_long_for_the_target_is_reported(make_tree, tmp_path):
    with pytest.raises(StorageError, match="File name too long"):
        list(extract(make_tree({b"x" * 300: b""}), b"", tmp_path / "out"))


@pytest.mark.parametrize("path", ["storage.cfg", "/storage.cfg", "/etc/pve/storage.cfg"])
def test_command_accepts_common_path_spellings(run, database, tmp_path, path):
    result = run("extract", database, tmp_path / "out", path)
    assert (result.status, result.out) == (0, f"1 file in {tmp_path}/out\n")
    assert (tmp_path / "out/storage.cfg").exists()


@pytest.mark.parametrize("typed", ["100", "/etc/pve/qemu-server/100.conf"])
def test_a_guest_is_extracted_and_compared_by_its_usual_name(run, database, make_tree, typed):
    target = database.parent / "out"
    assert run("extract", database, target, typed).status == 0
    assert (target / "100.conf").read_bytes() == b"memory: 512\n"
    build(make_tree({b"other": b""}), target / "later.db")
    compared = run("diff", "--brief", database, target / "later.db", typed)
    assert compared.out.split() == ["-", "/nodes/n1/qemu-server/100.conf"]


def test_a_masked_copy_has_the_settings_and_no_secret(run, tmp_path):
    memdb = Memdb(Tree.new(), 0)
    for path, content in (planted(IN_TREE, 1) | {"ha/manager_status": b"{}"}).items():
        add(memdb, path.encode(), content, NOW_S)
    build(memdb.tree, tmp_path / "secrets.db")
    assert run("extract", "--masked", tmp_path / "secrets.db", tmp_path / "copy").status == 0
    files = [path for path in (tmp_path / "copy").rglob("*") if path.is_file()]
    copy = {str(path.relative_to(tmp_path / "copy")): path.read_text() for path in files}
    assert MARKER.findall("".join(copy.values())) == []
    text = copy["datacenter.cfg"] + copy["nodes/node1/qemu-server/100.conf"]
    masked = [line for line in text.splitlines() if "HIDDEN" in line]
    assert [line for line in masked if not has_mask(line.encode())] == []  # restore objects
    assert f"memory: {ordinary(1)}" in copy["nodes/node1/qemu-server/100.conf"]
    assert copy["nodes/old/lxc/101.conf"] == "env: HIDDEN\nmemory: 512\n"
    assert [path for path in copy if "priv" in path or ".tmp" in path or "_status" in path] == []
