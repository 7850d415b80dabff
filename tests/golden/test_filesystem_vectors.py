"""The tree engine against a sequence of operations recorded from the C daemon."""

import json
from errno import ENOTEMPTY
from pathlib import Path

from pmxcfs.core.tree.index import Index, entry_checksum, index_of, tree_checksum
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.core.tree.state import OBSERVED_PATHS, Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.virtual_files import vmlist_text
from tests.golden.tree_recordings import NEWER_COUNTERS

VECTORS = Path(__file__).parent / "vectors"
RECORDED = json.loads((VECTORS / "vectors-filesystem.json").read_text())


def test_every_recorded_operation_gives_the_recorded_result_and_tree():
    memdb = Memdb(Tree.new(), now_s=0)
    steps = 0
    for step in RECORDED["sequence"]:
        if "state" in step:
            assert_state(memdb, step)
        elif step["op"] == "read":
            assert read(memdb.tree, step["path"].encode()) == step["result"], step
        else:
            outcome = apply(memdb, step)
            assert outcome.result == step["result"], step
            if step.get("to") == "db" and outcome.result == -ENOTEMPTY:
                # The recorded daemon has lost the target here. Newer ones keep it, as we do.
                target = memdb.tree.find(b"db")
                assert target is not None
                memdb.tree.remove(target.inode)
        steps += 1
    assert steps == 66


def test_the_observed_files_are_the_recorded_ones_in_their_order():
    recorded = json.loads((VECTORS / "views/01.json").read_text())["special"][".version"]
    shown = [name.encode() for name in json.loads(recorded)]
    older = [path for path in OBSERVED_PATHS if path.decode() not in NEWER_COUNTERS]
    assert shown == [b"starttime", b"clinfo", b"vmlist", *older, b"kvstore"]


def apply(memdb, step):
    return memdb.apply(operation_of(step), step["writer"], step["mtime"], now_s=0)


def operation_of(step):
    path = step.get("path", step.get("from", "")).encode()
    match step["op"]:
        case "create":
            return Create(path)
        case "mkdir":
            return Mkdir(path)
        case "write":
            data = (step["data"] or "").encode()
            assert len(data) == step["count"]
            return Write(path, step["offset"], data, truncate=bool(step["truncate"]))
        case "mtime":
            return SetMtime(path, step["mtime"])
        case "delete":
            return Delete(path)
        case "rename":
            return Rename(path, step["to"].encode())
        case other:
            raise AssertionError(other)


def read(tree, path):
    entry = tree.find(path)
    return -2 if entry is None or entry.is_directory else len(entry.data)


def assert_state(memdb, state):
    tree = memdb.tree
    assert [described(entry) for entry in tree.entries()] == [
        {key: value for key, value in entry.items() if key != "data_hex"}
        for entry in state["entries"]
    ], state["state"]
    for entry in state["entries"]:
        stored = tree.get(entry["inode"])
        assert stored is not None
        assert stored.data == bytes.fromhex(entry.get("data_hex") or "")
    assert index_of(tree).encode().hex() == state["index_hex"]
    assert Index.decode(bytes.fromhex(state["index_hex"])) == index_of(tree)
    assert tree_checksum(tree).hex() == state["tree_sha256"]
    replica = Replica(memdb, node_name="", standalone=True)
    assert vmlist_text(replica).decode() == state["vmlist_text"], state["state"]


def described(entry):
    return {
        "inode": entry.inode,
        "parent": entry.parent,
        "version": entry.version,
        "writer": entry.writer,
        "mtime": entry.mtime,
        "size": entry.size,
        "type": int(entry.type),
        "name": entry.name.decode(),
        "sha256": entry_checksum(entry).hex(),
    }
