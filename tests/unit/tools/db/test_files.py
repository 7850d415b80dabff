"""The files beside a database are explained, and only unneeded ones are removed."""

import io
import json
import shutil
import sqlite3
from contextlib import ExitStack, closing

import pytest

from pmxcfs.core.host.instance import claim_database
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.effects import KeepTree, Loss
from pmxcfs.core.storage.kept.merge_bases import mark_merged, read_metadata
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import left_out_logs
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.tools.offline.snapshots import build, restore, take_snapshot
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


def test_a_purge_leaves_no_old_copy_but_those_of_other_programs(run, database, tree, monkeypatch):
    kept = keep(database, tree, 1)
    old = ["history.db", "history.db-wal", "history.db.unusable-1", "config.db.20270101T000000Z"]
    for name in (*old, "way-back-1/config.db", "config.db.merge-1/left.txt", "notes.txt"):
        (database.parent / name).parent.mkdir(exist_ok=True)
        (database.parent / name).write_text("old secret")
    before = set(database.parent.iterdir())
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"n\n")))
    declined = run("files", "--purge", database)
    assert (declined.status, set(database.parent.iterdir())) == (1, before)
    assert kept.name in declined.err
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"y\n")))
    assert run("files", "--purge", database).status == 0
    assert {path.name for path in database.parent.iterdir()} == {"config.db", "notes.txt"}


@pytest.mark.parametrize("cause", ["running", "settle", "damaged", "nodes are back", "kept tree"])
def test_a_purge_is_refused_while_a_copy_is_needed(run, database, make_tree, monkeypatch, cause):
    database.with_name("history.db").touch()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"y\n")))
    with ExitStack() as stack:
        {
            "running": lambda: stack.enter_context(claim_database(database)),
            "settle": lambda: crash_after(database, Create(b"a")),
            "damaged": lambda: database.write_bytes(b"damaged"),
            "nodes are back": database.with_name("config.db.common-7-2").touch,
            "kept tree": lambda: keep(database, make_tree({b"storage.cfg": b"other"}), 1),
        }[cause]()
        refused = run("files", "--purge", database)
    assert refused.status != 0
    assert cause in " ".join(refused.err.split())
    assert database.with_name("history.db").exists()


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


def leave_out(database, *operations):
    """Crash after operations, and start on a backup from before them; return the kept log."""
    crash_after(database, brought=[Mkdir(b"d"), Create(b"d/old"), Write(b"d/old", 0, b"old text")])
    backup = take_snapshot(database, database.with_name("backup.db"))
    crash_after(database, *operations, brought=[Create(b"later")])
    backup.rename(database)
    crash_after(database)
    return left_out_logs(database)[0]


def test_left_out_log_is_listed_with_a_command_that_gets_its_files(run, database, tmp_path):
    saving = [Create(b"d/a.tmp"), Write(b"d/a.tmp", 0, b"new"), Rename(b"d/a.tmp", b"d/a")]
    kept = leave_out(database, *saving, Write(b"d/old", 0, b"OLD"), Delete(b"empty"))
    purpose = listed(run, database)[kept.name]["purpose"]
    assert "5 changes to d/a, d/old, empty, which" in purpose
    assert purpose.endswith(f"pmxcfs-db extract {kept} /root/{kept.name}")
    result = run("extract", kept, tmp_path / "out")
    files = {path.name: path.read_text() for path in (tmp_path / "out/d").iterdir()}
    assert files == {"a": "new", "old": "OLD text"}
    assert "removed by the log: empty" in result.err
    assert "only partly in the log" in result.err


def test_left_out_log_is_spare_once_the_database_has_its_files(run, database):
    kept = leave_out(database, Create(b"a"))
    assert listed(run, database)[kept.name]["need"] == "review"
    crash_after(database, Create(b"a"))
    assert listed(run, database)[kept.name]["need"] == "spare"


def test_files_are_extracted_from_a_left_out_write_ahead_log(run, database, tmp_path):
    with closing(Database.open(database, 0)) as opened:
        memdb = opened.load_memdb(0)
        for operation in (Create(b"a"), Write(b"a", 0, b"text" * 1000)):
            opened.commit(memdb.apply(operation, 1, 1, 1).changes, mark=7)
        kept = shutil.copy(f"{database}-wal", f"{database}-wal.5")
    assert run("extract", kept, tmp_path / "out").status == 0
    assert (tmp_path / "out/a").read_text() == "text" * 1000


@pytest.mark.parametrize("how", ["backup", "dump"])
def test_check_accepts_a_copy_by_sqlite(run, database, how):
    crash_after(database, Create(b"a"))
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
    # Nothing tells a .backup from a copy without the -wal, so the warning names that exception.
    assert result.out.count("warning") == result.out.count("Unless sqlite3's .backup")
    assert ("warning" in result.out) == (how == "backup")


@pytest.mark.parametrize(
    "name", ["before-join-20260101T000000", "guests-to-join", "new.db.lost+found"]
)
def test_join_and_repair_directories_are_recognised_and_never_cleaned(run, database, name):
    database.with_name(name).mkdir()
    assert listed(run, database, "--clean")[name]["need"] == "review"
    assert database.with_name(name).exists()
