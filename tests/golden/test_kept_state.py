"""State directories that earlier releases left, crashed ones too, open whole."""

import hashlib
import json
from pathlib import Path

import pytest

from pmxcfs.node.storage_care import open_storage
from pmxcfs.options import Options
from tests.golden.recordings import unpack

STATES = Path(__file__).parent / "vectors/state"


@pytest.mark.parametrize("state", ["crashed-in-a-burst", "001d7fa-crashed"])
def test_what_a_daemon_had_answered_before_it_was_killed_is_there(tmp_path, state):
    """It was in the middle of a burst: the database, its log and the redo log each have a part."""
    unpack(STATES / f"{state}.tar.xz", tmp_path)
    answered = json.loads((tmp_path / "manifest.json").read_text())
    texts = {path: text for path, (_, text) in answered.items()}
    options = Options("node1", state_dir=tmp_path / "state", is_local=True)
    for _ in range(2):
        with open_storage(options) as stored:
            assert contents_of(stored.memdb.tree) == texts


def contents_of(tree):
    """Return the digest of each file, and what a directory has in its place."""
    return {
        tree.path_of(entry.inode).decode(): "dir"
        if entry.is_directory
        else hashlib.sha256(entry.data).hexdigest()
        for entry in tree.entries()
        if entry.inode
    }
