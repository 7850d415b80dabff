"""Converts file changes into rows of history.db. mypyc compiles this module for speed."""

from hashlib import sha256

from pmxcfs.core.history.db_reader import UNKNOWN_DIGEST
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.paths import is_secret
from pmxcfs.daemon.history.coalescing import Step


class Rows:
    """The rows to insert into history.db in one transaction, numbered from ``last_id`` + 1.

    Attributes:
        contents: the contents of non-secret files by digest, each with the number of the last
            revision that uses it.
        private_contents: the removed or overwritten contents of secret files by digest, each with
            the time at which it expires.
    """

    def __init__(self, last_id: int, until_s: int) -> None:
        self.last_id = last_id
        self._until_s = until_s
        self.changes: list[tuple[int | str | bytes | None, ...]] = []
        self.details: list[tuple[int | str | None, ...]] = []
        self.in_place: list[tuple[int]] = []
        self.contents: dict[bytes, tuple[int, bytes]] = {}
        self.private_contents: dict[bytes, tuple[int, bytes]] = {}
        self._digest_cache: dict[bytes, tuple[bytes, bytes, bool]] = {}

    def add(self, step: Step, author: str | None) -> None:
        """Add the rows that store one change (``step``), such as a saved file, as a new revision.

        ``author`` is a JSON string that describes who made the change; None if that is unknown.
        """
        self.last_id = number = self.last_id + 1
        after = step.after
        action = step.action
        path = step.path
        replaced = self._add_content(step.before, path, is_lost=action != "touch")
        if step.before is None and action in ("write", "delete"):
            replaced = UNKNOWN_DIGEST
        digest = self._add_content(after, step.target or path, is_lost=False)
        writer, version = (None, 0) if after is None else (after.writer, after.version)
        if step.keys:
            writer, version = step.keys[-1][0], step.keys[-1][1]
        size = None if after is None or digest is None else after.size
        time_s = int(step.time_s)
        target = step.target
        is_sync = bool(path) and not step.keys
        self.changes.append(
            (number, time_s, version, writer, action, path, target, size, is_sync, digest, replaced)
        )
        self.details.append((number, int(step.time_s * 1000), int(step.since_s * 1000), author))
        if step.is_in_place:
            self.in_place.append((number,))

    def _add_content(self, entry: Entry | None, path: bytes, *, is_lost: bool) -> bytes | None:
        """Queue a file's content for storing, and return its digest; None if it is not a file.

        The content of a secret file is only stored if the change removed or overwrote it
        (``is_lost``).
        """
        if entry is None or entry.is_directory:
            return None
        content = entry.data or bytes(entry.size)  # a file may have a size and no data
        known = self._digest_cache.get(path)
        if known is None or known[0] != content:
            known = content, sha256(content).digest(), is_secret(path, content)
            self._digest_cache[path] = known
        _, digest, is_private = known
        if not is_private:
            self.contents[digest] = (self.last_id, content)
        elif is_lost:  # a secret that is still in the tree needs no copy
            self.private_contents[digest] = (self._until_s, content)
        return digest
