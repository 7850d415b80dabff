"""Follows the commits, and turns them into the steps that the history stores.

The writes of one save are one step, and so is a draft that takes its file's place. Locks and the
states of HA are left out, since they would push out what people do.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from struct import Struct
from typing import Final

from pmxcfs.history.programs import Author
from pmxcfs.replication.events import Commit
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.tree.paths import is_draft, is_program_state, is_recorded

PAUSE_S: Final = 0.05
"""A file that is left alone for this long has a finished state."""

LATE_S: Final = 2.0
"""A change that arrives this long after its sender's time took place at some time in between."""

Timed = tuple[Commit, float]
"""A commit, and when this node applied it, in UNIX seconds."""

Key = tuple[int, int, int]
"""What identifies a change on all nodes: its writer, the tree's version, and its message's time."""

_STAMP: Final = Struct("<QIII")


class Step:
    """A change of what is at a path, at some time from ``since_s`` to ``time_s``.

    Attributes:
        path: where the entry is or was; ``target`` is where a rename has put it.
        before: the entry before the step, or None if there was none or nobody knows it.
        after: the entry after the step, or None if it was removed.
        keys: the changes that it consists of; none if a comparison has found it.
    """

    def __init__(self, action: str, path: bytes, before: Entry | None, after: Entry | None) -> None:
        self.action = action
        self.path = path
        self.target: bytes | None = None
        self.before = before
        self.after = after
        self.keys: list[Key] = []
        self.since_s = self.time_s = 0.0


class Steps:
    """A copy of the tree that follows its commits, and the steps that are not stored yet.

    Attributes:
        entries: the tree.
        authors: who has made which change, as far as that was announced.
        time_s: the time of the last change that was not part of a gap.
    """

    def __init__(self, entries: Iterable[Entry]) -> None:
        self.entries = {entry.inode: entry for entry in entries}
        self.authors: dict[Key, Author] = {}
        self.time_s = 0.0
        self._steps: dict[Step, None] = {}
        self._unfinished: dict[Inode, Step] = {}

    def take(self) -> list[Step]:
        """Return the steps since the last call, in order."""
        steps = list(self._steps)
        self._steps, self._unfinished = {}, {}
        return steps

    def add(self, commits: Sequence[Timed]) -> None:
        """Follow commits that each made one change."""
        for commit, time_s in commits:
            key = key_of(commit)
            since_s = float(key[2]) if 0 < key[2] < time_s - LATE_S else time_s
            changes = [change for change in commit.changes if change.inode != ROOT_INODE]
            if changes:
                replaced = changes[0].before if len(changes) > 1 else None
                for step in self._steps_of(changes[-1], replaced, key, time_s):
                    step.keys.append(key)
                    step.since_s, step.time_s = step.since_s or since_s, time_s
                    self._steps[step] = None
            self.follow(commit.changes)
            self.time_s = since_s

    def follow(self, changes: Iterable[Change]) -> None:
        """Bring the copy of the tree up to date."""
        for change in changes:
            if change.after is None:
                self.entries.pop(change.inode, None)
            else:
                self.entries[change.inode] = change.after

    def compare(self, manifest: Mapping[bytes, bytes], former: Iterable[Entry]) -> list[Step]:
        """Return the steps that lead from a manifest to the tree.

        Args:
            manifest: the stamp of each path that the history knows.
            former: earlier entries, among which the lost contents are looked for.
        """
        present = {
            path_of(one, self.entries.get): one for one in self.entries.values() if one.inode
        }
        lost = {(entry.name, stamp_of(entry)): entry for entry in former}
        steps = []
        for path in sorted(manifest.keys() | present.keys()):
            stamp, after = manifest.get(path), present.get(path)
            if not is_recorded(path) or (after is not None and stamp == stamp_of(after)):
                continue
            before = None if stamp is None else lost.get((path.rpartition(b"/")[2], stamp))
            if stamp == b"":
                before = self.entries[ROOT_INODE]  # all directories are the same state
            if stamp and after is not None and not after.is_directory:
                steps.append(Step("write", path, before, after))
                continue
            if stamp is not None:
                steps.append(Step("delete", path, before, None))
            if after is not None:
                steps.append(Step(action_of(Change(None, after)), path, None, after))
        return steps

    def session_of(self, key: Key) -> tuple[int, str | None]:
        """Return the node and the session of a change; those of two are never one step."""
        author = self.authors.get(key)
        return key[0], None if author is None else author.session

    def _steps_of(
        self, change: Change, replaced: Entry | None, key: Key, time_s: float
    ) -> list[Step]:
        before, after = change.before, change.after
        old, new = self._recorded_path(before), self._recorded_path(after)
        earlier = self._unfinished.pop(change.inode, None)
        if earlier is not None and (
            self.session_of(earlier.keys[-1]) != self.session_of(key)
            or not 0 <= time_s - earlier.time_s <= PAUSE_S
        ):
            earlier = None
        if before is not None and after is None and not old:
            old = self._removed_state(before)
        if after is not None and new and (before is None or old == new):
            if earlier is None or before is None or after.size < before.size:
                earlier = Step(action_of(change), new, before, after)
            elif earlier.action == "touch":
                earlier.action = action_of(change)
            self._steps.pop(earlier, None)
            earlier.after = after
            if not after.is_directory:
                self._unfinished[after.inode] = earlier
            return [earlier]
        if earlier is not None and earlier.before is None:
            assert before is not None, "the earlier step has made it"
            is_beside = replaced is not None and replaced.parent == before.parent
            if is_beside or is_draft(old) or (after is None and not before.size):
                del self._steps[earlier]
                old = b""
        if not new:
            return [Step("delete", old, before, None)] if old else []
        if not old:
            return [
                Step("write" if replaced else action_of(Change(None, after)), new, replaced, after)
            ]
        moved = Step("rename", old, before, after)
        moved.target = new
        return [moved] if replaced is None else [Step("delete", new, replaced, None), moved]

    def _recorded_path(self, entry: Entry | None) -> bytes:
        path = b"" if entry is None else path_of(entry, self.entries.get)
        return path if is_recorded(path) else b""

    def _removed_state(self, entry: Entry) -> bytes:
        """Return the path of a removed state of HA, which comes back with its directory."""
        path = path_of(entry, self.entries.get)
        return path if path.endswith(b"_status") and is_program_state(path) else b""


def key_of(commit: Commit) -> Key:
    """Return what identifies the change of a commit on all nodes."""
    message = commit.message
    return (0, 0, 0) if message is None else (message.writer, message.version + 1, message.time)


def stamp_of(entry: Entry) -> bytes:
    """Return what differs whenever a file has changed; for a directory, nothing."""
    if entry.is_directory:
        return b""
    return _STAMP.pack(entry.version, entry.writer, entry.mtime, entry.size)


def action_of(change: Change) -> str:
    """Return the word for a change."""
    before, after = change.before, change.after
    if after is None:
        return "delete"
    if before is None:
        return "mkdir" if after.is_directory else "create"
    if before.parent != after.parent or before.name != after.name:
        return "rename"
    return "touch" if before.size == after.size and before.data == after.data else "write"


def path_of(entry: Entry, entry_of: Callable[[Inode], Entry | None]) -> bytes:
    """Return the path of an entry, given a function that finds its directories."""
    names = [entry.name]
    while entry.parent != ROOT_INODE and (parent := entry_of(entry.parent)) is not None:
        entry = parent
        names.append(entry.name)
    return b"/".join(reversed(names))
