"""Fixtures for the command-line tools: an intact database, and a function that runs a command."""

import pytest

from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.snapshots import build
from tests.support.command_line import CommandLine

NOW_S = 1_700_000_000


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    """Skip the wait for files to stop changing before a copy. Nothing writes to them in tests."""
    monkeypatch.setattr(snapshots, "PAUSE_S", 0.0001)


@pytest.fixture
def make_tree():
    """Return a function that builds a tree of files. A path without content is a directory."""

    def make(files, now_s=NOW_S):
        memdb = Memdb(Tree.new(), 0)
        for path, content in files.items():
            operations = [Mkdir(path)]
            if content is not None:
                operations = [Create(path), Write(path, 0, content)]
            for operation in operations:
                assert memdb.apply(operation, 1, now_s, 0).result >= 0, operation
        return memdb.tree

    return make


@pytest.fixture
def tree(make_tree):
    """Return a small tree."""
    return make_tree(
        {
            b"storage.cfg": b"dir: local\n\tpath /var\n",
            b"empty": b"",
            b"nodes": None,
            b"nodes/n1": None,
            b"nodes/n1/qemu-server": None,
            b"nodes/n1/qemu-server/100.conf": b"memory: 512\n",
            b"priv": None,
            b"priv/\xff\n": b"\x00\xff" * 3000,
        }
    )


@pytest.fixture
def database(tree, tmp_path):
    """Return the path of a database that holds the small tree."""
    path = tmp_path / "config.db"
    build(tree, path)
    return path


@pytest.fixture
def run(monkeypatch, capsys):
    """Return a function that runs ``pmxcfs-db``."""
    return CommandLine(monkeypatch, capsys)


@pytest.fixture
def load():
    """Return a function that loads a database as the daemon does."""

    def load_tree(path):
        opened = Database.open(path, 0)
        try:
            loaded = opened.load()
            Memdb(loaded, 0)
        finally:
            opened.close()
        return loaded

    return load_tree
