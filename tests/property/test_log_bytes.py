"""A truncated or damaged spool gives a tree that has existed, and never an exception."""

import random
from pathlib import Path

import pytest
import trio

from pmxcfs.core.storage import legacy_logs
from pmxcfs.core.storage.crash_recovery import recover
from pmxcfs.core.storage.effects import Commit, KeepTree, StorePast
from pmxcfs.core.storage.logs import parse_log, read_logs
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.db.left_out import LogContent
from tests.support.crashed_state import apply, options_for, put, started
from tests.support.recorded.recordings import tree_in, unpack
from tests.support.seeding import SEED

TRIES = 1500
OPERATIONS = [
    *(Mkdir(b"d"), Create(b"d/a"), Write(b"d/a", 0, b"text"), Rename(b"d/a", b"b")),
    *(SetMtime(b"b", 5), Write(b"b", 2, b"more" * 20, truncate=True), Delete(b"stored")),
]


def damaged(content, rng):
    """Return content that is truncated, or has flipped bits, or both."""
    changed = bytearray(content)
    used = [at for at in range(len(content)) if any(content[at : at + 24])]
    while True:
        changed[:] = content
        for _ in range(rng.choice((0, 1, 1, 3))):
            changed[rng.choice(used)] ^= 1 << rng.randrange(8)
        yield bytes(changed[: rng.choice((len(content), len(content), rng.choice(used)))])


@pytest.fixture
def crashed(tmp_path):
    """Return a database's mark, all states of its tree from the stored one on, and its logs."""
    options = options_for(tmp_path)
    with started(options) as stored:
        storage, memdb = stored.storage, stored.memdb
        put(storage, memdb, [Create(b"stored")])
        trio.run(storage.write_all)
        states = [frozenset(memdb.tree.entries())]
        for operation in OPERATIONS:
            put(storage, memdb, [operation])
            states.append(frozenset(memdb.tree.entries()))
        kept = KeepTree(tuple(memdb.tree.entries()), 5)
        copy = Commit(apply(memdb, Create(b"copied"))[0].changes, is_copy=True)
        storage.commit([StorePast(b"past"), kept, copy])
        states.append(frozenset(memdb.tree.entries()))
        return stored.database.mark, states, read_logs(options.database, options.run_dir)


def recovered(logs, mark, entries):
    memdb = Memdb(Tree.from_entries(entries), 0)
    return recover(logs, mark, memdb, 0), frozenset(memdb.tree.entries())


def test_damage_gives_an_earlier_tree(crashed):
    mark, states, (log,) = crashed
    contents = damaged(log.content, random.Random(SEED))
    logs = (parse_log(log.path, next(contents)) for _ in range(TRIES))
    assert {recovered([each], mark, states[0])[1] for each in logs} == {*states}


def test_a_spool_with_a_damaged_change_is_kept(crashed):
    mark, states, (spool,) = crashed
    log = parse_log(spool.path, spool.content.replace(b"moremore", b"moremorf"))
    assert list(recovered([log], mark, states[0])[0].left_out) == [log]


def test_extraction_survives_damage(crashed, tmp_path):
    path = tmp_path / "config.db-redo.1"
    for log in crashed[2]:
        contents = damaged(log.content, random.Random(SEED))
        for _ in range(TRIES // 5):
            path.write_bytes(next(contents))
            tree = LogContent(path, None).tree()
            assert {each.data for each in tree.entries()} <= {b"", b"text", b"te" + b"more" * 20}


def test_damage_to_a_spool_of_0_3_0_raises_nothing(tmp_path):
    """That format has no checksums, so a flipped bit can change a file."""
    unpack(Path(__file__).parents[1] / "golden/vectors/state/4b10c5eb-stalled.tar.xz", tmp_path)
    path = tmp_path / "state.run/config.db-spool"
    entries = tuple(tree_in(tmp_path / "state/config.db").entries())
    assert path.read_bytes().startswith(legacy_logs.SPOOL_MAGIC)
    (mark,) = parse_log(path, path.read_bytes()).replays
    contents = damaged(path.read_bytes(), random.Random(SEED))
    counts = {
        recovered([parse_log(path, next(contents))], mark, entries)[0].count for _ in range(TRIES)
    }
    assert counts == {0, 1, 2, 3}
