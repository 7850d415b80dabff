"""Any database file either loads as a tree, or is refused with a reason."""

import sqlite3
import tempfile
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.entry import ROOT_INODE, Change
from pmxcfs.core.tree.state import Memdb
from pmxcfs.tools.db.repair import repaired_tree
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.findings import ProblemKind, Severity
from tests.support.damage import make_sound

pytestmark = pytest.mark.tier("ci")

PAGE = 4096

SETTINGS = settings(
    max_examples=100,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(snapshots, "PAUSE_S", 0.0001)


@dataclass(frozen=True, slots=True)
class Sound:
    """An intact database, both closed and open with its write-ahead log."""

    file: bytes = field(repr=False)
    open_file: bytes = field(repr=False)
    log: bytes = field(repr=False)


@pytest.fixture(scope="session")
def sound(tmp_path_factory):
    directory = tmp_path_factory.mktemp("sound")
    closed, opened = directory / "closed.db", directory / "open.db"
    make_sound(closed)
    content = closed.read_bytes()
    tree = load(closed)
    assert tree is not None
    database = Database.open(opened, 0)
    entries = tree.entries()
    database.commit([Change(None if one.inode != ROOT_INODE else one, one) for one in entries])
    # No other connection has these files open, so reading them cannot drop SQLite's locks.
    result = Sound(content, opened.read_bytes(), directory.joinpath("open.db-wal").read_bytes())
    database.close()
    return result


# Offsets anywhere, in the header, and at the start of a page, where a bit flip does most harm.
places = st.one_of(
    st.integers(0, 2**20),
    st.integers(0, 120),
    st.builds(lambda page, at: page * PAGE + at, st.integers(0, 40), st.integers(0, 16)),
)
contents = st.one_of(
    st.binary(min_size=1, max_size=4),
    st.sampled_from([bytes(64), b"\xff" * 64, b"\x0d" * 8, b"\x05" * 8, bytes(PAGE)]),
)
patches = st.lists(st.tuples(places, contents), min_size=1, max_size=8)


def patched(content, changes):
    changed = bytearray(content)
    for at, new in changes:
        at %= len(content)
        changed[at : at + len(new)] = new[: len(content) - at]
    return bytes(changed)


@contextmanager
def files(database, log=b""):
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "config.db"
        path.write_bytes(database)
        if log:
            path.with_name("config.db-wal").write_bytes(log)
        yield path


def load(path):
    """Return the tree that the daemon loads from a database, or None if it refuses it."""
    try:
        database = Database.open(path, now_s=0)
        try:
            tree = database.load()
            Memdb(tree, now_s=0)
        finally:
            database.close()
    except StorageError:
        return None
    return tree


def check_agrees_with_the_daemon(path):
    """Assert that the check and the daemon reach the same verdict on a database."""
    examination = examine(path)
    if examination.is_readable:
        repaired_tree(examination)  # also verifies that the tree is consistent
    tree = load(path)
    kinds = {problem.kind for problem in examination.problems}
    is_refused = any(problem.severity is Severity.REFUSED for problem in examination.problems)
    assert (tree is None) == is_refused
    assert ProblemKind.DAEMON not in kinds
    if tree is not None and not examination.problems:
        entries = list(examination.tree.entries())
        assert entries[1:] == list(tree.entries())[1:]
    return examination


@SETTINGS
@given(changes=patches)
def test_a_damaged_file_is_refused_or_loads(sound, changes):
    with files(patched(sound.file, changes)) as path:
        check_agrees_with_the_daemon(path)


@SETTINGS
@given(changes=patches)
def test_damaged_wal_is_refused_or_loads(sound, changes):
    with files(sound.open_file, patched(sound.log, changes)) as path:
        check_agrees_with_the_daemon(path)


@SETTINGS
@given(share=st.floats(0, 1), is_log=st.booleans())
def test_a_truncated_file_is_refused_or_loads(sound, share, is_log):
    if is_log:
        pair = (sound.open_file, sound.log[: int(share * len(sound.log))])
    else:
        pair = (sound.file[: int(share * len(sound.file))], b"")
    with files(*pair) as path:
        check_agrees_with_the_daemon(path)


@SETTINGS
@given(content=st.one_of(st.binary(max_size=200), st.binary().map(b"SQLite format 3\0".__add__)))
@example(b"\0" * 100_000)
@example(b"SQLite format 3\0" * 10_000)
def test_arbitrary_bytes_are_refused_or_open_as_a_new_database(content):
    with files(content) as path:
        check_agrees_with_the_daemon(path)


# rows

numbers = st.one_of(
    st.integers(0, 12),
    st.sampled_from([-1, 2**31, 2**32 + 4, 2**62 + 1, 2**63 - 1, -(2**63), 264]),
    st.sampled_from([None, "", "7", "x", 1.5, 3.0, b"\x04"]),
)
row_names = st.sampled_from(
    [
        *(b"", b".", b"..", b"a/b", b"a\0b", b"\xff", b"__version__", b"a", b"b", b"priv"),
        *(b"nodes", b"n1", b"lxc", b"qemu-server", b"100.conf", b"101.conf", b"lock"),
    ]
)
stored_rows = st.tuples(
    st.integers(-2, 12),
    st.one_of(st.integers(0, 12), numbers),
    numbers,
    numbers,
    numbers,
    st.one_of(st.sampled_from([4, 8]), numbers),
    row_names,
    st.one_of(st.none(), st.binary(max_size=5)),
)
version_rows = st.tuples(
    st.just(0),
    st.just(0),
    st.one_of(st.just(20), numbers),
    st.integers(0, 3),
    st.integers(0, 3),
    st.sampled_from([4, 8]),
    st.just(b"__version__"),
    st.none(),
)
tables = st.lists(stored_rows, max_size=14, unique_by=lambda row: row[0]).flatmap(
    lambda rows: st.one_of(
        st.just(rows),
        version_rows.map(lambda version: [version, *(row for row in rows if row[0] != 0)]),
    )
)

LOOSE_TABLE = """
CREATE TABLE tree (inode INTEGER PRIMARY KEY NOT NULL, parent INTEGER, version INTEGER,
  writer INTEGER, mtime INTEGER, type INTEGER, name TEXT, data BLOB)
"""


@settings(SETTINGS, max_examples=200)
@given(rows=tables)
def test_arbitrary_rows_are_refused_or_load_and_repair_keeps_their_content(rows):
    with files(b"") as path:
        connection = sqlite3.connect(path)
        connection.execute(LOOSE_TABLE)
        insert = "INSERT INTO tree VALUES (?, ?, ?, ?, ?, ?, CAST(? AS TEXT), ?)"
        connection.executemany(insert, rows)
        connection.commit()
        connection.close()
        examination = check_agrees_with_the_daemon(path)
    if examination.is_readable:
        rejected_entries, tree = examination.rejected_entries, repaired_tree(examination)
        entries = [
            entry for rejected in rejected_entries for entry in (rejected.entry, *rejected.below)
        ]
        kept = Counter(entry.data for entry in [*entries, *tree.entries()])
        stored = Counter(row[7] for row in rows if isinstance(row[7], bytes) and row[7])
        assert not stored - kept
