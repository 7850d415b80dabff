"""For every class of damage, the daemon and ``check`` report it, and ``repair`` loses nothing."""

import json
import shutil
import sqlite3
from collections import Counter
from pathlib import Path

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.index import index_of
from pmxcfs.tools.db.repair import perform_repair, repaired_tree
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.findings import ProblemKind, Severity
from tests.support.command_line import CommandLine
from tests.support.damage import (
    DAMAGES,
    FILE_DAMAGES,
    FILES,
    ROW_DAMAGES,
    UNREADABLE_SCHEMAS,
    make_sound,
)

REFUSED = [damage for damage in DAMAGES if damage.severity is Severity.REFUSED]
TOLERATED = [damage for damage in DAMAGES if damage.severity is not Severity.REFUSED]
READABLE = [
    damage for damage in DAMAGES if damage.is_readable and damage.name not in UNREADABLE_SCHEMAS
]
UNREADABLE = [damage for damage in DAMAGES if damage not in READABLE]


@pytest.fixture(scope="session")
def sound(tmp_path_factory):
    path = tmp_path_factory.mktemp("sound") / "config.db"
    make_sound(path)
    return path


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    """Skip the wait for files to stop changing before a copy. Nothing writes to them here."""
    monkeypatch.setattr(snapshots, "PAUSE_S", 0.0001)


@pytest.fixture
def path(sound, tmp_path):
    return Path(shutil.copy(sound, tmp_path / "config.db"))


def load(path):
    database = Database.open(path, now_s=0)
    try:
        return database.load_memdb(now_s=0).tree
    finally:
        database.close()


def files_below(directory):
    return {
        str(path.relative_to(directory)): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file()
    }


def test_intact_database_has_no_problems_and_repair_keeps_its_tree(path):
    examination = examine(path)
    perform_repair(examination, path.with_name("new.db"))
    assert (examination.problems, examination.rejected_entries, examination.corrections) == (
        [],
        [],
        [],
    )
    assert index_of(load(path.with_name("new.db"))) == index_of(load(path))


@pytest.mark.parametrize("damage", DAMAGES, ids=str)
def test_check_finds_the_damage(path, damage):
    damage.inflict(path)
    found = {(problem.kind, problem.severity) for problem in examine(path).problems}
    assert (damage.kind, damage.severity) in found
    assert ProblemKind.DAEMON not in {kind for kind, _ in found}


@pytest.mark.parametrize("damage", DAMAGES, ids=str)
def test_examining_does_not_modify_files(path, damage):
    damage.inflict(path)
    before = files_below(path.parent)
    repaired_tree(examine(path))
    assert files_below(path.parent) == before


@pytest.mark.parametrize("damage", REFUSED, ids=str)
def test_daemon_refuses_damaged_database_with_cause_and_advice(path, damage):
    damage.inflict(path)
    with pytest.raises(StorageError) as refusal:
        load(path)
    sentence = str(refusal.value)
    assert damage.said in sentence
    assert f"pmxcfs-db check {path}" in sentence
    assert "On a single host: repair it" in sentence


@pytest.mark.parametrize("damage", FILE_DAMAGES, ids=str)
def test_a_refusal_leaves_the_file_as_it_is(path, damage):
    damage.inflict(path)
    before = path.read_bytes()
    if damage.severity is Severity.REFUSED:
        with pytest.raises(StorageError):
            load(path)
        assert path.read_bytes() == before


@pytest.mark.parametrize("damage", TOLERATED, ids=str)
def test_damage_tolerated_by_the_c_daemon_is_tolerated(path, damage):
    damage.inflict(path)
    load(path)


@pytest.mark.parametrize("damage", READABLE, ids=str)
def test_repair_makes_a_database_that_check_and_the_daemon_accept(path, damage):
    damage.inflict(path)
    new = path.with_name("new.db")
    examination = examine(path)
    perform_repair(examination, new)
    assert examine(new).problems == []
    assert index_of(load(new)) == index_of(repaired_tree(examination))


@pytest.mark.parametrize("damage", ROW_DAMAGES, ids=str)
def test_repair_keeps_the_content_of_every_row(path, damage):
    damage.inflict(path)
    new = path.with_name("new.db")
    side = perform_repair(examine(path), new)
    saved = list(files_below(side).values()) if side else []
    kept = Counter([*contents_in(new), *saved])
    assert not Counter(contents_in(path)) - kept


def contents_in(path):
    with sqlite3.connect(path) as connection:
        rows = connection.execute("SELECT CAST(data AS BLOB) FROM tree").fetchall()
    connection.close()
    return [data for (data,) in rows if data]


@pytest.mark.parametrize("damage", READABLE, ids=str)
def test_repair_lists_every_entry_that_it_does_not_keep(path, damage):
    damage.inflict(path)
    examination = examine(path)
    side = perform_repair(examination, path.with_name("new.db"))
    lines = (side / "report.json").read_text().splitlines() if side else []
    reported = [json.loads(line) for line in lines]
    numbers = {line["inode"] for line in reported if "inode" in line}
    numbers |= {entry.inode for entry in examination.tree.entries()}
    numbers |= {int(each.split()[1]) for each in examination.corrections if " is merged " in each}
    stored = {row.inode % 2**64 for row in examination.rows if isinstance(row.inode, int)}
    assert stored <= numbers
    for line in reported:
        assert line["saved"] is None or (side and (side / line["saved"]).exists())


@pytest.mark.parametrize(
    ("name", "files_left"),
    [
        ("a page destroyed", 40),
        ("a bit flipped", len(FILES)),
        ("first page destroyed", len(FILES)),
    ],
)
def test_repair_recovers_rows_from_undamaged_pages(path, name, files_left):
    (damage,) = (damage for damage in DAMAGES if damage.name == name)
    damage.inflict(path)
    tree = repaired_tree(examine(path))
    intact = [
        name
        for name, content in FILES.items()
        if (entry := tree.find(name)) is not None and entry.data == content
    ]
    assert len(intact) >= files_left
    assert tree.root.mtime == 0


def test_salvaged_files_are_accessible_only_by_the_owner(path):
    (damage,) = (damage for damage in DAMAGES if damage.name == "missing parent")
    damage.inflict(path)
    side = perform_repair(examine(path), path.with_name("new.db"))
    assert side is not None
    modes = {found.stat().st_mode & 0o777 for found in (side, *side.rglob("*"))}
    assert modes == {0o700, 0o600}
    (top,) = side.glob("*-missing-directory")
    assert (top / "n1" / "qemu-server" / "100.conf").read_bytes() == b"memory: 512\n"


# the command line


@pytest.fixture
def run(monkeypatch, capsys):
    return CommandLine(monkeypatch, capsys)


CHOSEN = ("text as mtime", "ring of three", "cut in half", "a column more", "file over 1 MiB")


@pytest.fixture(params=CHOSEN)
def damaged(request, path):
    (damage,) = (damage for damage in DAMAGES if damage.name == request.param)
    damage.inflict(path)
    return path


def test_exit_status_distinguishes_damaged_from_intact_databases(run, damaged, sound):
    assert run("check", sound).status == 0
    assert run("check", damaged).status == 1


@pytest.mark.parametrize("damage", UNREADABLE, ids=str)
def test_unreadable_database_exits_with_2(run, path, damage):
    damage.inflict(path)
    result = run("check", path)
    assert result.status == 2, result.out
    assert "is readable" in result.err


def test_repair_writes_nothing_without_confirmation(run, damaged):
    new = damaged.with_name("new.db")
    before = files_below(damaged.parent)
    assert run("repair", "--dry-run", damaged, new).status == 0
    unconfirmed = run("repair", damaged, new)
    assert unconfirmed.status == 1
    assert "Nothing was written" in unconfirmed.err
    assert files_below(damaged.parent) == before
    assert run("repair", "--yes", damaged, new).status == 0
    assert run("check", new).status == 0
    assert run("repair", "--yes", damaged, new).status == 2


def test_damaged_database_is_extracted_with_a_warning(run, damaged):
    result = run("extract", damaged, damaged.with_name("out"), "storage.cfg")
    assert result.status == 0, result.err
    assert "run pmxcfs-db check" in result.err
    assert damaged.with_name("out").joinpath("storage.cfg").read_bytes() == FILES[b"storage.cfg"]
