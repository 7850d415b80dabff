"""A directory tree is imported into a database atomically."""

import os

import pytest

from pmxcfs.errors import StorageError
from pmxcfs.tools.database import import_extract
from pmxcfs.tools.database.check import examine
from pmxcfs.tools.database.import_extract import extract, read_directory

NOW_S = 1_700_000_000


@pytest.fixture
def source(tree, tmp_path):
    list(extract(tree, b"", tmp_path / "source"))
    return tmp_path / "source"


def paths_and_contents(tree):
    return {tree.path_of(entry.inode): (entry.is_directory, entry.data) for entry in tree.entries()}


def test_imported_entries_have_one_mtime_and_no_writer(source):
    entries = list(read_directory(source, NOW_S)[0].entries())
    assert {(entry.mtime, entry.writer) for entry in entries} == {(NOW_S, 0)}


def test_versions_are_assigned_in_name_order(tmp_path):
    for name in ("b", "a"):
        (tmp_path / name).write_text(name)
    tree = read_directory(tmp_path, NOW_S)[0]
    assert [(entry.name, entry.inode, entry.version) for entry in tree.entries()] == [
        (b"", 0, 5),
        (b"a", 2, 3),
        (b"b", 4, 5),
    ]


def test_virtual_files_are_skipped(source):
    for name in (".version", ".members", "lxc"):
        (source / name).write_text("{}")
    (source / "local").symlink_to("nodes/n1")
    (source / "qemu-server").symlink_to("local/qemu-server")
    (source / "nodes" / ".version").write_text("an ordinary file down here")
    tree, left_out = read_directory(source, NOW_S)
    assert left_out == [b".members", b".version", b"local", b"qemu-server"]
    assert tree.find(b"nodes/.version")
    assert tree.find(b"lxc")


def test_all_that_cannot_be_imported_is_listed(source):
    (source / "link").symlink_to("storage.cfg")
    os.mkfifo(source / "priv" / "fifo")
    (source / "large").write_bytes(bytes(1024 * 1024 + 1))
    (source / "nodes/n1/lxc").mkdir()
    (source / "nodes/n1/lxc/100.conf").touch()
    with pytest.raises(StorageError) as refusal:
        read_directory(source, NOW_S)
    lines = str(refusal.value).splitlines()[1:]
    assert [line.split(":")[0].strip() for line in lines] == [
        "'large'",
        "'link'",
        "'nodes/n1/qemu-server/100.conf'",
        "'priv/fifo'",
    ]


def test_a_file_of_1_mib_fits(tmp_path):
    (tmp_path / "large").write_bytes(bytes(1024 * 1024))
    assert len(read_directory(tmp_path, NOW_S)[0]) == 2


def test_content_above_the_tree_limit_is_refused(source, monkeypatch):
    monkeypatch.setattr(import_extract, "CONTENT_BYTES_MAX", 100)
    with pytest.raises(StorageError, match="more than the limit of 100 bytes"):
        read_directory(source, NOW_S)


def test_import_creates_a_valid_database(run, source, tmp_path, load, tree):
    result = run("import", source, tmp_path / "new.db")
    assert result.status == 0, result.err
    assert examine(tmp_path / "new.db").problems == []
    assert paths_and_contents(load(tmp_path / "new.db")) == paths_and_contents(tree)
    assert (tmp_path / "new.db").stat().st_mode & 0o777 == 0o600


def test_a_refused_import_leaves_nothing_behind(run, source, tmp_path):
    (source / "link").symlink_to("storage.cfg")
    result = run("import", source, tmp_path / "new.db")
    assert result.status == 2
    assert "'link': is neither a regular file nor a directory" in result.err
    assert [path.name for path in tmp_path.iterdir()] == ["source"]


def test_an_existing_database_is_refused(run, source, database):
    before = database.read_bytes()
    result = run("import", source, database)
    assert result.status == 2
    assert "exists and will not be overwritten" in result.err
    assert database.read_bytes() == before
