"""Keeps history.db within its size limit: measures its parts, and deletes what is least useful.

Sizes are the pages that SQLite uses. For short texts, most of those hold digests and indexes.

A part that exceeds its share (``SHARES``) is pruned:

- The oldest revisions go, with the contents that only they use. If one file is saved so often that
  it can spare them, only that file loses revisions.
- The file with the most bytes in old revisions loses its oldest content first. The last content of
  a removed file below 64 KiB is dropped last.

Source: docs/formats.md, "History".
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

import apsw

from pmxcfs.core.history.db_reader import UNKNOWN_DIGEST

SHARES = {"changes": 4 / 16, "contents": 9 / 16, "private_contents": 3 / 16}
"""Each part's share of what the manifest leaves. A part that exceeds it is pruned to 90 % of it."""

_KEY_BYTES = 100
"""About what a content needs besides its text. It only weighs contents against each other."""

_PAGES = """
SELECT iif(tbl_name IN ('manifest', 'private_contents'), tbl_name, 'changes'),
       sum((SELECT pgsize FROM dbstat('main', 1) WHERE name = sqlite_schema.name))
FROM sqlite_schema WHERE rootpage AND tbl_name != 'contents' GROUP BY 1
"""
_USED_BYTES = """
SELECT (page_count - freelist_count) * page_size
FROM pragma_page_count, pragma_freelist_count, pragma_page_size
"""
_USES = """
changes INDEXED BY changes_by_path
CROSS JOIN contents ON contents.digest IN (changes.digest, replaced)
"""
_TO_DROP = {
    # The order of pruning. Each path has a running total of sizes from its newest content, so the
    # oldest content of the path that uses most space is deleted first. The final content of a small
    # removed file is deleted last. With the index and LIMIT, SQLite sorts one path at a time.
    "contents": f"""
        SELECT rowid, size FROM (
          SELECT rowid, size, id, is_removal, sum(size) OVER newer AS bytes FROM (
            SELECT contents.rowid, length(packed) + {_KEY_BYTES} AS size, path, id,
                   action = 'delete' AS is_removal, contents.digest = replaced AS is_old
            FROM {_USES} WHERE last_id = id)
          WINDOW newer AS (PARTITION BY path ORDER BY id DESC, is_old ROWS UNBOUNDED PRECEDING))
        ORDER BY is_removal AND bytes = size AND size < 65536, bytes DESC, id LIMIT ?
    """,
    "private_contents": f"""
        SELECT rowid, length(packed) + {_KEY_BYTES} FROM private_contents
        ORDER BY length(packed) < 65536, until_s LIMIT ?
    """,
}
_BUSIEST = """
SELECT path, count(*), min(id) FROM changes WHERE action IN ('write', 'touch')
GROUP BY path ORDER BY 2 DESC LIMIT 1
"""
_COMBINE_REVISIONS = """
UPDATE details SET since_ms = (SELECT time_s * 1000 FROM changes WHERE id = :first) WHERE id = :to;
UPDATE changes SET replaced = :unknown WHERE id = :to;
DELETE FROM changes WHERE path = :path AND action IN ('write', 'touch') AND id > :first AND id < :to
"""
_LAST_USE_IS_GONE = """
NOT EXISTS (SELECT 1 FROM changes AS last
            WHERE last.id = last_id AND contents.digest IN (last.digest, last.replaced))
"""
_DELETE_UNUSED = f"""
UPDATE contents SET last_id = id FROM (
  SELECT contents.rowid AS content, max(id) AS id FROM {_USES} WHERE {_LAST_USE_IS_GONE} GROUP BY 1)
WHERE contents.rowid = content;
DELETE FROM contents WHERE {_LAST_USE_IS_GONE};
DELETE FROM clock_steps WHERE id < (SELECT min(id) FROM changes)
"""
_FORGET_DIGESTS = """
UPDATE changes SET {0} = ?1 WHERE {0} != ?1
AND {0} NOT IN (SELECT digest FROM contents) AND {0} NOT IN (SELECT digest FROM private_contents)
"""


class Pruner:
    """Knows the size of each part of history.db. Call its methods in a transaction.

    The parts are the manifest and the keys of ``SHARES``. "changes" includes all smaller tables.
    """

    def __init__(self, connection: apsw.Connection, limit_bytes: int) -> None:
        self._execute = connection.execute
        self._execute_many = connection.executemany
        self._limit_bytes = limit_bytes
        self._used_bytes: dict[str, int] = {}

    @property
    def size_bytes(self) -> int:
        """The size of all parts together."""
        return sum(self._used_bytes.values())

    @contextmanager
    def growing(self, part: str) -> Iterator[None]:
        """Count the pages that a ``with`` block fills towards a part."""
        before = self._execute(_USED_BYTES).get
        yield
        self._used_bytes[part] += self._execute(_USED_BYTES).get - before

    def prune(self) -> bool:
        """Delete from each part that exceeds its share; return whether there was one."""
        # The manifest lists the tree, and cannot be pruned. It never takes the last quarter.
        room_bytes = max(self._limit_bytes - self._used_bytes["manifest"], self._limit_bytes / 4)
        has_pruned = False
        for part, share in SHARES.items():
            while self._used_bytes[part] > share * room_bytes:
                fraction = 1 - 0.9 * share * room_bytes / self._used_bytes[part]
                if not self._delete(part, fraction):
                    break
                has_pruned = True
                self._measure()
        if has_pruned:
            self.compact()
        return has_pruned

    def compact(self) -> None:
        """Erase the digests of deleted contents, release the free pages, and measure the parts.

        The digests must be erased because a digest is enough to test guesses of a password.
        """
        for column in ("digest", "replaced"):
            self._execute(_FORGET_DIGESTS.format(column), (UNKNOWN_DIGEST,))
        self._measure()

    def _measure(self) -> None:
        self._execute("PRAGMA incremental_vacuum").fetchall()
        used = cast("dict[str, int]", dict(self._execute(_PAGES)))
        # The contents are the rest, which saves reading them.
        self._used_bytes = used | {"contents": self._execute(_USED_BYTES).get - sum(used.values())}

    def _delete(self, part: str, fraction: float) -> bool:
        """Delete about this fraction of a part; return false if it has nothing left to delete."""
        count = self._execute(f"SELECT count(*) FROM {part}").get
        surplus = math.ceil(count * fraction)
        if part == "changes":
            if count > 1:  # the last revision stays, since the numbering continues from it
                self._delete_revisions(min(surplus, count - 1))
                self._execute(_DELETE_UNUSED)
            return bool(count > 1)
        if part == "contents":  # earlier releases have left unused ones
            self._execute(_DELETE_UNUSED)
            if self._execute("SELECT count(*) FROM contents").get < count:
                return True
        total = f"SELECT total(length(packed) + {_KEY_BYTES}) FROM {part}"
        surplus_bytes = fraction * self._execute(total).get
        chosen = []
        for rowid, size in self._execute(_TO_DROP[part], (surplus,)):
            if surplus_bytes > 0:
                chosen.append((rowid,))
                surplus_bytes -= cast("int", size)
        self._execute_many(f"DELETE FROM {part} WHERE rowid = ?", chosen)
        return bool(chosen)

    def _delete_revisions(self, surplus: int) -> None:
        """Delete ``surplus`` old revisions to save space.

        Normally the oldest revisions of the whole history are deleted. But if the most often
        written file can spare that many and still keep over half of its revisions, only that file
        loses any.
        """
        path, count, first = self._execute(_BUSIEST).get or (b"", 0, 0)
        nth = "SELECT id FROM changes {} ORDER BY id LIMIT 1 OFFSET ?"
        if count > 2 * surplus + 2:
            # Keep the file's first revision. The next one that remains stands for the deleted ones.
            of_path = nth.format("WHERE path = ? AND action IN ('write', 'touch')")
            to = self._execute(of_path, (path, surplus + 1)).get
            self._execute(
                _COMBINE_REVISIONS,
                {"path": path, "first": first, "to": to, "unknown": UNKNOWN_DIGEST},
            )
        else:
            self._execute(f"DELETE FROM changes WHERE id < ({nth.format('')})", (surplus,))
