"""The files beside a database are explained, and only unneeded ones are removed."""

import json
import sqlite3
from contextlib import closing

import pytest

from pmxcfs.process.instance import claim_database
from pmxcfs.replication.events import KeepTree, Loss
from pmxcfs.storage.database import Database
from pmxcfs.storage.kept.merge_bases import mark_merged, read_metadata
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tools.database.snapshots import build, restore
from pmxcfs.tree.operations import Create
from tests.support.crashed_state import crash_after


def keep(database, tree, now_s):
    """Keep a tree as a synchronisation does; return its path."""
    entries, trees = tuple(tree.entries()), KeptTrees(database)
    trees.keep(KeepTree(entries, now_s, Loss(frozenset({2}), 99, None)))
    return trees.kept()[-1]


def listed(run, database, *options):
    result = run("files", "--json", database, *options)
    assert result.status == 0
    return {item["paths"][0].rpartition("/")[2]: item for item in json.loads(result.out)}


def test_clean_removes_only_merged_or_redundant_trees(run, database, make_tree):
    part, other = make_tree({b"empty": b""}), make_tree({b"storage.cfg": b"other"})
    contained, unmerged, merged = (keep(database, tree, 1) for tree in (part, other, other))
    mark_merged(merged, read_metadata(merged))
    for name, text in (("same", ""), ("new", "x")):
        database.with_name(f"found-below-mount-{name}").mkdir()
        (database.with_name(f"found-below-mount-{name}") / "empty").write_text(text)
    for name in ("config.db.lost-new", "notes.txt", "history.db", "history.db-wal"):
        database.with_name(name).touch()
    before = set(database.parent.iterdir())
    assert "storage.cfg" in listed(run, database)[unmerged.name]["purpose"]
    assert set(database.parent.iterdir()) == before
    assert run("files", "--clean", database).status == 0
    assert {path.name for path in before - set(database.parent.iterdir())} == {
        *(f"{tree.name}{end}" for tree in (contained, merged) for end in ("", "-note")),
        "found-below-mount-same",
        "config.db.lost-new",
    }


def test_no_kept_tree_is_removable_beside_a_damaged_database(run, database, tree):
    kept = keep(database, tree, 1)
    mark_merged(kept, read_metadata(kept))
    database.write_bytes(b"damaged")
    assert listed(run, database)[kept.name]["need"] == "review"


def test_temporary_file_of_a_running_daemon_is_needed(run, database):
    database.with_name("config.db.lost-new").touch()
    with claim_database(database):
        assert listed(run, database)["config.db.lost-new"]["need"] == "needed"


def test_a_replaced_database_is_removed_by_name_with_its_logs(
    run, database, tree, tmp_path_factory
):
    build(tree, snapshot := tmp_path_factory.mktemp("elsewhere") / "snapshot.db")
    crash_after(database, Create(b"a"))
    old = restore(snapshot, database)
    assert listed(run, database, "--clean")[old.name]["need"] == "review"
    assert run("files", database, "--remove", old.name).status == 0
    assert [path.name for path in database.parent.glob("config.db*")] == ["config.db"]


@pytest.mark.parametrize("name", ["config.db", "config.db-redo", "notes.txt", "..", "missing"])
def test_nothing_is_removed_if_any_named_file_is_not_removable(run, database, name):
    crash_after(database, Create(b"a"))
    for other in ("notes.txt", "config.db-wal.5"):
        database.with_name(other).touch()
    before = set(database.parent.iterdir())
    assert run("files", database, "--remove", "config.db-wal.5", "--remove", name).status == 2
    assert set(database.parent.iterdir()) == before


def test_unapplied_journal_is_listed_with_its_changes(run, database, tree):
    crash_after(database, Create(b"a"), Create(b"b"), brought=[Create(b"stored")])
    database.unlink()
    Database.open(database, 5).close()
    assert "has 2 changes to a, b, which" in listed(run, database)["config.db-redo.5"]["purpose"]


@pytest.mark.parametrize("how", ["backup", "dump"])
def test_check_warns_that_a_copy_by_sqlite_lacks_the_journal(run, database, how):
    crash_after(database, Create(b"a"))
    assert "no-journal" not in run("check", database).out
    with (
        closing(sqlite3.connect(database)) as source,
        closing(sqlite3.connect(copy := database.with_name("copy.db"))) as target,
    ):
        # This entry's name is not UTF-8.
        source.execute("DELETE FROM tree WHERE length(data) > 1000")
        source.commit()
        if how == "backup":
            source.backup(target)
        else:
            target.executescript("\n".join(source.iterdump()))
    result = run("check", copy)
    assert result.status == 0
    assert "no-journal: " in result.out
    assert "Its last change was made at 2023-11-1" in result.out


@pytest.mark.parametrize(
    "name", ["before-join-20260101T000000", "guests-to-join", "new.db.lost+found"]
)
def test_join_and_repair_directories_are_recognised_and_never_cleaned(run, database, name):
    database.with_name(name).mkdir()
    assert listed(run, database, "--clean")[name]["need"] == "review"
    assert database.with_name(name).exists()
