"""Writes history.db, from one thread.

Source: docs/formats.md, "History".
"""

import json
import math
import os
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import zip_longest
from pathlib import Path

import apsw

from pmxcfs.core.errors import FullDiskError
from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import CLOCK_TOLERANCE_MS, FORMAT, connect
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.disk_space import guard_against_sigbus
from pmxcfs.core.tree.entry import Entry
from pmxcfs.daemon.history.coalescing import LATE_S, Step, stamp_of
from pmxcfs.daemon.history.db_pruning import Pruner
from pmxcfs.daemon.history.db_rows import Rows

log = get_logger("main")

CORRUPTION_ERRORS = (apsw.CorruptError, apsw.NotADBError)
WRITE_ERRORS = (OSError, apsw.Error)
"""The exceptions that opening or writing history.db can raise."""

PRIVATE_KEPT_S = 86_400
EXPIRY_PERIOD_S = 600

FREE_BYTES_MIN = 32 * 2**20
"""The disk space that the history must leave free, so that config.db can still be written."""

_WAL_SUFFIXES = ("-wal", "-shm")
_AGE_COLUMNS = {"contents": "last_id", "private_contents": "until_s"}
_CONTENTS = "CREATE TABLE IF NOT EXISTS {} (digest BLOB PRIMARY KEY, {} INTEGER, packed BLOB)"
_CREATE = f"""
CREATE TABLE IF NOT EXISTS changes (
  id INTEGER PRIMARY KEY, time_s INTEGER NOT NULL, version INTEGER NOT NULL, writer INTEGER,
  action TEXT NOT NULL, path BLOB NOT NULL, target BLOB, size INTEGER, is_sync INTEGER NOT NULL,
  digest BLOB, replaced BLOB);
CREATE INDEX IF NOT EXISTS changes_by_path ON changes (path, id);
CREATE INDEX IF NOT EXISTS changes_by_target ON changes (target, id) WHERE target IS NOT NULL;
CREATE TABLE IF NOT EXISTS details (id INTEGER PRIMARY KEY, time_ms, since_ms, author);
CREATE TABLE IF NOT EXISTS in_place (id INTEGER PRIMARY KEY);
CREATE TABLE IF NOT EXISTS clock_steps (id INTEGER PRIMARY KEY, latest_ms INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS manifest (path BLOB PRIMARY KEY, stamp BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS nodes (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS state (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
{";".join(_CONTENTS.format(*table) for table in _AGE_COLUMNS.items())};
CREATE INDEX IF NOT EXISTS private_contents_by_age ON private_contents (until_s);
CREATE TRIGGER IF NOT EXISTS forget_details AFTER DELETE ON changes BEGIN
  DELETE FROM details WHERE id = OLD.id;
END;
CREATE TRIGGER IF NOT EXISTS forget_in_place AFTER DELETE ON changes BEGIN
  DELETE FROM in_place WHERE id = OLD.id;
END;
CREATE TRIGGER IF NOT EXISTS forget_private AFTER INSERT ON changes BEGIN
  DELETE FROM private_contents WHERE until_s <= NEW.time_s;
END;
PRAGMA user_version = {FORMAT};
"""
_UPSERT_CONTENT = "INSERT INTO {} VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET {} = ?2"
_UPSERT_NODE_NAME = (
    "INSERT INTO nodes VALUES (?1, ?2) ON CONFLICT DO UPDATE SET name = ?2 WHERE name != ?2"
)
_CLOCK_STEP = """
INSERT INTO clock_steps SELECT id, :latest FROM details WHERE id = :last AND time_ms > :latest
ON CONFLICT DO UPDATE SET latest_ms = min(latest_ms, :latest)
"""
_LAST_TIME = """
SELECT time_ms + 1 FROM changes JOIN details USING (id)
WHERE NOT is_sync AND action != 'missed' AND {} <= ? ORDER BY id DESC LIMIT 1
"""


class HistoryStore:
    """Write access to history.db for one thread. After any error, open a new instance.

    Args:
        path: the path of history.db. It is created if missing, and only its owner can read it.
        budget_bytes: the size limit of the file.
        run_dir: the daemon's run directory, stored so that tools can ask the daemon to flush the
            history.
        name_of: returns the name of a node, by its id.
    """

    def __init__(
        self,
        path: Path,
        budget_bytes: int,
        run_dir: Path | None = None,
        name_of: Callable[[int], str | None] = lambda writer: None,
    ) -> None:
        self._path = path
        self._budget_bytes = budget_bytes
        self._name_of = name_of
        self._run_dir = None if run_dir is None else str(run_dir)
        self._last_id = 0
        self._check_free_space()
        for suffix in ("", *_WAL_SUFFIXES):  # SQLite gives new WAL files the database's mode
            flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | (0 if suffix else os.O_CREAT)
            with suppress(FileNotFoundError):
                descriptor = os.open(f"{path}{suffix}", flags, 0o600)
                os.fchmod(descriptor, 0o600)
                os.close(descriptor)
        self._connection = connect(path)
        self._execute = self._connection.execute
        self._execute_many = self._connection.executemany
        self._pruner = Pruner(self._connection, budget_bytes)
        try:
            self._prepare()
        except WRITE_ERRORS:
            self.abandon()
            raise
        # The manifest is stale if an earlier release has added revisions to this file since.
        self._has_manifest = self._state("manifest_id") == self._last_id

    def manifest(self) -> dict[bytes, bytes]:
        """Return the last recorded state of the tree: the ``stamp_of`` value of each path."""
        self._check_free_space()
        return dict(self._execute("SELECT * FROM manifest")) if self._has_manifest else {}

    def append(
        self,
        steps: Sequence[Step],
        authors: Sequence[Author | None],
        late_authors: Mapping[int, Author | None],
        version: int,
        time_s: float,
    ) -> int:
        """Store file changes as new revisions; return the first revision's number.

        Each of ``steps`` is one change, such as a save or a rename, and ``authors`` says who made
        it. ``late_authors`` has the authors of revisions that are already stored, by revision
        number. The history is marked as complete up to the tree version ``version`` and the time
        ``time_s``.
        """
        with self._recording(version=version):
            first = self._add(steps, authors)
            late = [(_author_json(author), number) for number, author in late_authors.items()]
            with self._pruner.growing("changes"):
                self._execute_many("UPDATE details SET author = ? WHERE id = ?", late)
            self._set_state(
                complete_ms=int(time_s * 1000) + 1 if time_s else self._state("complete_ms")
            )
        return first

    def note_in_sync(self, time_s: float) -> None:
        """Record that this node had received all of the cluster's changes until ``time_s``.

        This is called at a clean shutdown. After the next start, the history then knows that any
        changes it has missed were made after ``time_s``.
        """
        with self._transaction():
            self._set_state(in_sync_ms=int(time_s * 1000))

    def record_clock_stable_since(self, time_s: float) -> None:
        """Record the time since which the system clock has run without a forward jump.

        This is the time of the daemon's start, or of the latest such jump.
        """
        with self._transaction():
            self._set_state(steady_ms=int(time_s * 1000))

    def limit_times(self, latest_s: float) -> None:
        """Cap the timestamps recorded so far at ``latest_s``, in case the clock was set back.

        The revisions are not rewritten. If history.db has later timestamps, the cap is stored in
        it, and readers clamp the times of the existing revisions to the cap.
        """
        if not self._has_free_space():
            return
        latest_ms = int(latest_s * 1000)
        times = {key: self._state(key) or 0 for key in ("begins_ms", "complete_ms", "in_sync_ms")}
        last_ms = self._execute("SELECT time_ms FROM details WHERE id = ?", (self._last_id,)).get
        has_clock_step = self._execute(
            "SELECT 1 FROM clock_steps WHERE id = ?", (self._last_id,)
        ).get
        if (
            max(*times.values(), 0 if has_clock_step else last_ms or 0)
            <= latest_ms + CLOCK_TOLERANCE_MS
        ):
            return
        with self._transaction():
            self._execute(_CLOCK_STEP, {"last": self._last_id, "latest": latest_ms})
            self._set_state(in_sync_ms=0, steady_ms=min(self._state("steady_ms") or 0, latest_ms))
            if times["begins_ms"] > latest_ms:
                self._set_state(begins_ms=latest_ms)
            if times["complete_ms"] > latest_ms:
                self._set_state(complete_ms=min(latest_ms, self._time_after("time_ms", latest_ms)))

    def end_gap(
        self,
        steps: Sequence[Step],
        version: int,
        time_s: float,
        fork: Callable[[], int],
        *,
        has_diverged: bool,
    ) -> None:
        """Record a gap (a period without recording), and the changes that were found after it.

        Args:
            steps: the differences between the last recorded state and the current tree.
            version: the version of the current tree.
            time_s: when the gap ended.
            fork: returns the last version of /etc/pve known to be common to the recorded state and
                the current tree. The time of that version counts as the gap's start if the real
                start is unknown, or if ``has_diverged`` is true.
            has_diverged: whether changes that this node had already applied were discarded during
                the gap, as after a split brain.
        """
        time_ms = int(time_s * 1000)
        known = self._state("version")
        with self._recording(version=version, run_dir=self._run_dir):
            if not self._last_id and not self._has_manifest:
                self._set_state(begins_ms=time_ms)
            elif known != version or (steps and self._has_manifest):
                gap = Step("missed", b"", None, None)
                start_ms = None if has_diverged else self._start_of_gap(steps)
                if start_ms is None:  # the other nodes may have made changes ever since the fork
                    start_ms = self._time_after("version", fork())
                since_s = (min(start_ms, time_ms) + 0.5) / 1000
                for step in (gap, *steps):
                    step.since_s = since_s
                    step.time_s = time_s
                number = self._add([gap, *steps] if self._has_manifest else [gap], None)
                missed = 0 if known is None else max(0, version - known)
                self._execute("UPDATE changes SET size = ? WHERE id = ?", (missed, number))
                if not self._has_manifest:  # the changes in this gap are unknown
                    self._execute("DELETE FROM details WHERE id = ?", (number,))
            if not self._has_manifest:
                with self._pruner.growing("manifest"):
                    self._execute("DELETE FROM manifest")
                self._update_manifest(steps)
                self._set_state(complete_ms=time_ms)
        self._has_manifest = True

    def expire(self, now_s: float) -> None:
        """Delete the stored contents of secret files whose retention period has ended."""
        is_due = "SELECT min(until_s) <= ? FROM private_contents"
        if (
            self._has_free_space() and self._execute(is_due, (now_s,)).get
        ):  # even a read can cause SIGBUS
            with self._transaction():
                self._execute("DELETE FROM private_contents WHERE until_s <= ?", (now_s,))
                self._pruner.compact()
            self._empty_wal()

    def close(self) -> None:
        """Close history.db.

        On a full or failed disk the WAL checkpoint is skipped, since it could cause SIGBUS.
        """
        has_space = False
        with suppress(*WRITE_ERRORS):
            has_space = self._has_free_space()
            if has_space:  # in ``close``, apsw would hold the GIL during the syncs
                self._execute("PRAGMA wal_checkpoint").fetchall()
        self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, not has_space)
        self._connection.close(True)

    def abandon(self) -> None:
        """Close history.db without a checkpoint, after an error or on a very slow disk."""
        self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self._connection.close(True)

    def _start_of_gap(self, steps: Sequence[Step]) -> int | None:
        """Return when the recording was interrupted, in UNIX ms; None if that is unknown.

        This is the last time at which the history is known to have been complete, so the real
        interruption may be later. ``steps`` are the changes that were missed.
        """
        files = (step.after for step in steps if step.after is not None and self._has_manifest)
        oldest_ms = min(((file.mtime + LATE_S) * 1000 for file in files), default=math.inf)
        # history.db stores when it was last known to be complete. Such a time must be wrong if a
        # missed change has an mtime before it.
        times = (self._state("in_sync_ms"), self._state("complete_ms"))
        return max((each for each in times if each and each <= oldest_ms), default=None)

    def _time_after(self, column: str, at_most: int) -> int:
        """Return the first moment after the last revision with ``column <= at_most``, in UNIX ms.

        That is the earliest time at which a later change can have been made. ``column`` is
        "version" (of /etc/pve) or "time_ms". If no revision matches, return the time at which the
        history begins.
        """
        # Only revisions recorded as they happened count, not those reconstructed after a gap.
        found: int | None = self._execute(_LAST_TIME.format(column), (at_most,)).get
        return found or self._state("begins_ms") or 0

    def _prepare(self) -> None:
        self._execute(
            "PRAGMA page_size = 1024;"  # a small change writes one page of each table and index
            "PRAGMA auto_vacuum = incremental; PRAGMA journal_mode = wal;"
            "PRAGMA synchronous = normal;"  # only checkpoints sync, or a reset would corrupt it
            "PRAGMA secure_delete = on; PRAGMA journal_size_limit = 1048576"
        ).fetchall()
        with self._atomically():
            if self._has_free_space(3 * self._path.stat().st_size):
                self._convert_contents()
            self._execute(_CREATE)
        with self._transaction():
            self._pruner.compact()
        self._empty_wal()
        self._last_id = self._execute("SELECT ifnull(max(id), 0) FROM changes").get

    def _convert_contents(self) -> None:
        """Migrate the content tables of earlier releases to tables with row ids.

        With row ids, SQLite can search for a digest without reading the stored contents.
        """
        for table, age in _AGE_COLUMNS.items():
            if self._execute("SELECT wr FROM pragma_table_list(?)", (table,)).get:
                self._execute(
                    f"{_CONTENTS.format('converted', age)}; DROP TRIGGER IF EXISTS forget_private;"
                    f"INSERT INTO converted SELECT * FROM {table}; DROP TABLE {table};"
                    f"ALTER TABLE converted RENAME TO {table}"
                )

    def _has_free_space(self, size_bytes: int = 0) -> bool:
        space = os.statvfs(self._path.parent)
        if space.f_bavail * space.f_frsize < FREE_BYTES_MIN + size_bytes:
            return False  # the guard would briefly take blocks that config.db needs
        try:
            guard_against_sigbus(os.fspath(self._path), size_bytes)
        except FullDiskError:
            return False
        return True

    def _check_free_space(self, size_bytes: int = 0) -> None:
        if not self._has_free_space(size_bytes):
            raise OSError(
                "the file system containing history.db has less than "
                f"{(FREE_BYTES_MIN + size_bytes) // 2**20} MiB left"
            )

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._check_free_space()
        with self._atomically():
            yield

    @contextmanager
    def _recording(self, **state: "apsw.SQLiteValue") -> Iterator[None]:
        """Add revisions and prune in one transaction, so that even a burst keeps the limit."""
        if (size_bytes := self._pruner.size_bytes) > 1.25 * self._budget_bytes:
            self._check_free_space(size_bytes)  # such a prune can put the whole file into the WAL
        with self._transaction():
            yield
            self._set_state(**state, id=self._last_id, manifest_id=self._last_id)
            has_pruned = self._pruner.prune()
        if has_pruned:
            self._empty_wal()

    @contextmanager
    def _atomically(self) -> Iterator[None]:
        """Like ``with connection``, which would hold the GIL while it waits for the disk."""
        self._execute("BEGIN")
        try:
            yield
            self._execute("COMMIT")
        finally:
            if self._connection.in_transaction:
                self._execute("ROLLBACK")

    def _state(self, key: str) -> int | None:
        value: int | None = self._execute("SELECT value FROM state WHERE key = ?", (key,)).get
        return value

    def _set_state(self, **state: "apsw.SQLiteValue") -> None:
        self._execute_many("REPLACE INTO state VALUES (?, ?)", list(state.items()))

    def _add(self, steps: Sequence[Step], authors: Sequence[Author | None] | None) -> int:
        until_s = int(time.time() + PRIVATE_KEPT_S) // EXPIRY_PERIOD_S * EXPIRY_PERIOD_S
        first = self._last_id + 1
        rows = Rows(self._last_id, until_s)
        for step, author in zip_longest(steps, authors or ()):
            rows.add(step, _author_json(author))
        with self._pruner.growing("changes"):
            self._execute_many(
                "INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows.changes
            )
            self._execute_many("REPLACE INTO details VALUES (?, ?, ?, ?)", rows.details)
            self._execute_many("REPLACE INTO in_place VALUES (?)", rows.in_place)
        self._last_id = rows.last_id
        self._store_contents("contents", rows.contents)
        self._store_contents("private_contents", rows.private_contents)
        self._update_manifest(steps)
        for writer in {row[3] for row in rows.changes}:  # tools need names while the daemon is down
            if isinstance(writer, int) and (name := self._name_of(writer)):
                self._execute(_UPSERT_NODE_NAME, (writer, name))
        return first

    def _store_contents(self, table: str, contents: Mapping[bytes, tuple[int, bytes]]) -> None:
        select = f"SELECT digest FROM {table} WHERE digest = ?"
        known = {row[0] for row in self._execute_many(select, list(zip(contents)))}
        rows = [
            (digest, age, b"" if digest in known else _packed(content))
            for digest, (age, content) in contents.items()
        ]
        with self._pruner.growing(table):
            self._execute_many(_UPSERT_CONTENT.format(table, _AGE_COLUMNS[table]), rows)

    def _update_manifest(self, steps: Sequence[Step]) -> None:
        entries: dict[bytes, Entry | None] = {}
        for step in steps:
            entries[step.path] = None
            entries[step.target or step.path] = step.after
        gone = [(path,) for path, entry in entries.items() if entry is None]
        stamps = [(path, stamp_of(entry)) for path, entry in entries.items() if entry]
        with self._pruner.growing("manifest"):
            self._execute_many("DELETE FROM manifest WHERE path = ?", gone)
            self._execute_many("REPLACE INTO manifest VALUES (?, ?)", stamps)

    def _empty_wal(self) -> None:
        with suppress(apsw.BusyError):  # if busy, erased digests stay in the WAL for now
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def set_aside(path: Path, reason: Exception) -> None:
    """Rename a damaged history.db, which must be closed, so that a new one can be created."""
    aside = f"{path}.unusable-{time.strftime('%Y%m%d-%H%M%S')}"
    for suffix in ("", *_WAL_SUFFIXES):
        with suppress(OSError):
            Path(f"{path}{suffix}").rename(aside + suffix)
    log.warning(
        "history.db is damaged and was moved aside; starting a new history",
        kept=aside,
        reason=str(reason),
    )


def _packed(content: bytes) -> bytes:
    """Compress file content with zlib.

    The window is sized to fit the content, because a large window is slow to initialise.
    """
    window_bits = min(15, max(9, len(content).bit_length()))
    packer = zlib.compressobj(1, zlib.DEFLATED, window_bits, window_bits - 7)
    return packer.compress(content) + packer.flush()


@lru_cache(maxsize=64)
def _author_json(author: Author | None) -> str | None:
    return None if author is None else json.dumps(author, separators=(",", ":"))
