"""``pmxcfs-db check``: warnings, placement of conflicting rows, and formatting of findings."""

import apsw
import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.database import Database
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.offline import check
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.findings import Examination, ProblemKind, Row, Severity
from pmxcfs.tools.offline.row_checks import check_rows

ROOT = Row(0, 0, 9, 1, 1, 8, b"__version__", None)


def sql(path, statement):
    connection = apsw.Connection(str(path))
    connection.execute(statement)
    connection.close()


def findings(path):
    return [(problem.kind, problem.severity) for problem in examine(path).problems]


@pytest.mark.parametrize(("limit", "value"), [("CONTENT_BYTES_MAX", 6033), ("ENTRIES_MAX", 8)])
def test_tree_above_the_limits_is_only_a_warning(database, monkeypatch, limit, value):
    assert findings(database) == []
    monkeypatch.setattr(check, limit, value)
    assert findings(database) == [(ProblemKind.TOO_MUCH, Severity.WARNING)]
    assert examine(database).is_sound


def test_out_of_range_number_is_a_warning_and_truncated_as_by_the_daemon(database, load):
    sql(database, f"UPDATE tree SET mtime = {2**32 + 5}, type = 264 WHERE name = 'storage.cfg'")
    examination = examine(database)
    assert findings(database) == [(ProblemKind.OUT_OF_RANGE, Severity.WARNING)] * 2
    assert examination.is_sound
    assert examination.tree.find(b"storage.cfg") == load(database).find(b"storage.cfg")


def test_ignored_wal_tail_is_a_warning(database, tmp_path):
    connection = apsw.Connection(str(database))
    for number in range(3):
        connection.execute(f"UPDATE tree SET mtime = {number} WHERE name = 'storage.cfg'")
    copy = tmp_path / "copy.db"
    copy.write_bytes(database.read_bytes())
    log = bytearray(database.with_name("config.db-wal").read_bytes())
    connection.close()
    log[-1] ^= 1
    copy.with_name("copy.db-wal").write_bytes(log)
    assert findings(copy) == [(ProblemKind.LOG, Severity.WARNING)]


def test_text_content_and_directory_with_empty_blob_are_valid(database):
    sql(database, "UPDATE tree SET data = 'text' WHERE name = 'storage.cfg'")
    sql(database, "UPDATE tree SET data = x'' WHERE name = 'nodes'")
    sql(database, "UPDATE tree SET type = 4 WHERE inode = 0")
    assert findings(database) == []


def test_all_problems_of_one_row_are_listed(database):
    sql(
        database,
        "UPDATE tree SET name = 'a/b', version = 999, inode = 500 WHERE name = 'storage.cfg'",
    )
    assert {kind for kind, _ in findings(database)} == {
        ProblemKind.BAD_NAME,
        ProblemKind.INODE_ABOVE_VERSION,
        ProblemKind.VERSION_ABOVE_VERSION,
    }


def test_every_cycle_is_reported_once(database):
    sql(database, "INSERT INTO tree VALUES (20, 21, 1, 1, 1, 4, 'a', NULL)")
    sql(database, "INSERT INTO tree VALUES (21, 20, 1, 1, 1, 4, 'b', NULL)")
    sql(database, "INSERT INTO tree VALUES (22, 22, 1, 1, 1, 4, 'c', NULL)")
    sql(database, "INSERT INTO tree VALUES (23, 22, 1, 1, 1, 8, 'below', NULL)")
    sentences = [
        problem.sentence
        for problem in examine(database).problems
        if problem.kind is ProblemKind.CYCLE
    ]
    assert sentences == [
        "inode 20 ('a') is its own ancestor through inode 21",
        "inode 22 ('c') is its own ancestor",
    ]


def test_error_found_only_by_the_daemon_is_listed(database, monkeypatch):
    def refuse(self):
        raise StorageError("something new. List all that is wrong: ...")

    monkeypatch.setattr(Database, "load", refuse)
    (problem,) = examine(database).problems
    assert (problem.kind, problem.severity) == (ProblemKind.DAEMON, Severity.REFUSED)
    assert problem.sentence == "something new"


# competing entries


def placed(rows):
    found = Examination(rows)
    check_rows(found)
    return found


def kept(rows):
    tree = placed([ROOT, *rows]).tree
    return {entry.name: entry.data for entry in tree.entries() if entry.inode}


def test_newer_entry_wins_for_a_duplicate_name():
    old = Row(8, 0, 2, 1, 1, 8, b"f", b"old")
    new = Row(3, 0, 7, 1, 1, 8, b"f", b"new")
    assert kept([old, new]) == kept([new, old]) == {b"f": b"new"}


def test_live_entry_wins_for_a_duplicate_inode():
    used = Row(3, 0, 4, 1, 1, 8, b"f", b"used")
    unreferenced = Row(3, 0, 7, 1, 1, 8, b"f", b"adrift", is_unreferenced=True)
    assert kept([unreferenced, used]) == {b"f": b"used"}


def test_newer_guest_wins_for_a_duplicate_vmid():
    rows = [
        Row(2, 0, 2, 1, 1, 4, b"nodes", None),
        Row(3, 2, 3, 1, 1, 4, b"n1", None),
        Row(4, 3, 4, 1, 1, 4, b"lxc", None),
        Row(5, 3, 5, 1, 1, 4, b"qemu-server", None),
        Row(6, 4, 8, 1, 1, 8, b"100.conf", b"new"),
        Row(7, 5, 7, 1, 1, 8, b"100.conf", b"old"),
    ]
    assert [rejected.entry.data for rejected in placed([ROOT, *rows]).rejected_entries] == [b"old"]


def test_directories_with_one_path_are_joined():
    rows = [
        Row(2, 0, 2, 1, 1, 4, b"d", None),
        Row(3, 0, 7, 1, 1, 4, b"d", None),
        Row(4, 2, 4, 1, 1, 4, b"below", None),
        Row(5, 3, 5, 1, 1, 4, b"below", None),
        Row(6, 4, 6, 1, 1, 8, b"in-2", b"x"),
        Row(7, 5, 7, 1, 1, 8, b"in-3", b"y"),
    ]
    placement = placed([ROOT, *rows])
    assert [placement.tree.find(b"d/below/in-%d" % n).data for n in (2, 3)] == [b"x", b"y"]
    assert placement.rejected_entries == []


def test_a_newer_file_does_not_displace_a_directory():
    rows = [
        Row(2, 0, 2, 1, 1, 4, b"d", None),
        Row(3, 0, 7, 1, 1, 8, b"d", b"file"),
        Row(4, 2, 4, 1, 1, 8, b"f", b"x"),
    ]
    assert kept(rows) == {b"d": b"", b"f": b"x"}


def test_faults_below_a_displaced_directory_are_reported_without_data_loss():
    rows = [
        Row(2, 7, 2, 1, 1, 4, b"d", b"odd"),
        Row(3, 2, 3, 1, 1, 8, b"f", b"half", missing_bytes=5),
    ]
    reasons = {
        rejected.entry.data: rejected.reason for rejected in placed([ROOT, *rows]).rejected_entries
    }
    assert reasons[b"odd"] == "is a directory but had file content, which is saved in lost+found"
    assert reasons[b"half"] == "lacks the last 5 bytes of its content"


def test_missing_tree_version_defaults_to_the_highest_row_version():
    rows = [Row(5, 77, 30, 1, 1, 8, b"lost", b""), Row(6, 0, 20, 1, 1, 8, b"f", b"")]
    assert placed(rows).tree.root.version == 30


def test_out_of_range_number_does_not_exhaust_the_version_counter():
    rows = [
        ROOT,
        Row(2**62 + 1, 0, 5, 1, 1, 8, b"f", b"x"),
        Row(3, 0, 2**63 - 1, 1, 1, 8, b"g", b""),
    ]
    placement = placed(rows)
    assert placement.tree.root.version == 9
    assert {rejected.entry.name for rejected in placement.rejected_entries} == {b"f", b"g"}


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        (b"plain.cfg", "plain.cfg"),
        ("gr\xfcn".encode(), "gr\xfcn"),
        (b"\xff\xfe", "\\xff\\xfe"),
        (b"\x1b[31m\n\t", "\\x1b[31m\\n\\t"),
        (b"it's", "it's"),
    ],
)
def test_control_characters_in_names_are_escaped(name, shown):
    assert printable(name) == shown
