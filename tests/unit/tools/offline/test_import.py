"""A directory tree is imported into a database atomically."""

import os
import subprocess
import time

import pytest

from pmxcfs.tools.offline import import_extract
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.import_extract import extract


@pytest.fixture
def source(tree, tmp_path):
    list(extract(tree, b"", tmp_path / "source"))
    return tmp_path / "source"


def paths_and_contents(tree):
    return {tree.path_of(entry.inode): (entry.is_directory, entry.data) for entry in tree.entries()}


@pytest.fixture
def imported(run, load, tmp_path):
    """Return a function that imports a directory, and returns the tree and the command's result."""

    def call(directory, *options):
        result = run("import", *options, directory, tmp_path / "new.db")
        return load(tmp_path / "new.db") if result.status == 0 else None, result

    return call


def test_imported_entries_have_one_mtime_and_no_writer(imported, source):
    before_s = int(time.time())
    ((mtime, writer),) = {(entry.mtime, entry.writer) for entry in imported(source)[0].entries()}
    assert mtime >= before_s
    assert writer == 0


def test_versions_are_assigned_in_name_order(imported, tmp_path):
    for name in ("b", "a"):
        (tmp_path / name).write_text(name)
    tree = imported(tmp_path)[0]
    assert [(entry.name, entry.inode, entry.version) for entry in tree.entries()] == [
        (b"", 0, 5),
        (b"a", 2, 3),
        (b"b", 4, 5),
    ]


def test_virtual_files_are_skipped(imported, source):
    for name in (".version", ".members", "lxc"):
        (source / name).write_text("{}")
    (source / "local").symlink_to("nodes/n1")
    (source / "qemu-server").symlink_to("local/qemu-server")
    (source / "nodes" / ".version").write_text("an ordinary file down here")
    tree, result = imported(source)
    left_out = [line.split()[-1] for line in result.err.splitlines()]
    assert left_out == [".members", ".version", "local", "lxc", "qemu-server"]
    assert tree.find(b"nodes/.version")


def test_all_that_cannot_be_imported_is_listed(imported, source):
    (source / "link").symlink_to("../config.db")
    os.mkfifo(source / "priv" / "fifo")
    (source / "large").write_bytes(bytes(1024 * 1024 + 1))
    (source / "nodes/n1/lxc").mkdir()
    (source / "nodes/n1/lxc/100.conf").touch()
    lines = imported(source)[1].err.splitlines()[1:-1]
    assert [line.split(":")[0].strip() for line in lines] == [
        "'large'",
        "'link'",
        "'nodes/n1/qemu-server/100.conf'",
        "'priv/fifo'",
    ]


def test_a_file_of_1_mib_fits(imported, tmp_path):
    (tmp_path / "large").write_bytes(bytes(1024 * 1024))
    assert len(imported(tmp_path)[0]) == 2


def test_content_above_the_tree_limit_is_refused(imported, source, monkeypatch):
    monkeypatch.setattr(import_extract, "CONTENT_BYTES_MAX", 100)
    assert "more than the limit of 100 bytes" in imported(source)[1].err


@pytest.mark.parametrize(
    ("evidence", "node"),
    [
        ("true", "n1"),
        ("mkdir nodes/n2; ln -s nodes/n2 local", "n2"),
        ("""echo '{"nodename": "n2"}' >.members""", "n2"),
        ("mkdir nodes/n2; cp -r nodes/n1 local", "n1"),
    ],
)
def test_guests_in_place_of_a_link_go_to_their_node(imported, source, evidence, node):
    script = f"mkdir lxc; echo a >lxc/200.conf; {evidence}"
    subprocess.run(["sh", "-ec", script], cwd=source, check=True)
    tree, result = imported(source)
    assert tree.find(f"nodes/{node}/lxc/200.conf".encode()).data == b"a\n"
    assert not tree.find(b"lxc")
    assert "2 guests" in result.out


def test_guests_of_an_unknown_node_are_refused_until_it_is_named(imported, source):
    (source / "nodes/n2").mkdir()
    (source / "lxc").mkdir()
    (source / "lxc/200.conf").write_text("a")
    assert "--node NAME" in imported(source)[1].err
    assert imported(source, "--node", "n2.example.org")[1].status == 255
    assert "2 guests (1 on n1, 1 on n2)" in imported(source, "--node", "n2")[1].out


def test_two_different_copies_of_a_guest_are_refused(imported, source):
    (source / "qemu-server").mkdir()
    (source / "qemu-server/100.conf").write_text("memory: 1024\n")
    tree, result = imported(source)
    assert tree is None
    assert "'qemu-server/100.conf'" in result.err
    assert "'nodes/n1/qemu-server/100.conf' has the same VMID" in result.err


def test_import_creates_a_valid_database(run, source, tmp_path, load, tree):
    result = run("import", source, tmp_path / "new.db")
    assert result.status == 0, result.err
    assert examine(tmp_path / "new.db").problems == []
    assert paths_and_contents(load(tmp_path / "new.db")) == paths_and_contents(tree)
    assert (tmp_path / "new.db").stat().st_mode & 0o777 == 0o600


def test_a_refused_import_leaves_nothing_behind(run, source, tmp_path):
    (source / "link").symlink_to("../config.db")
    result = run("import", source, tmp_path / "new.db")
    assert result.status == 2
    assert "'link': is a link to '../config.db', which is not a file inside" in result.err
    assert [path.name for path in tmp_path.iterdir()] == ["source"]


def test_an_existing_database_is_refused(run, source, database):
    before = database.read_bytes()
    result = run("import", source, database)
    assert result.status == 2
    assert "exists and will not be overwritten" in result.err
    assert database.read_bytes() == before
