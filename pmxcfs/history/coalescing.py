"""Combines related commits into *steps*, each of which becomes one revision in the history.

All writes that belong to one save of a file form one step. Writing a temporary file and renaming it
over its target is one step too. Changes to locks and to HA status files are left out, since they
are so frequent that they would push people's changes out of the history.

Every other finished state is stored, however often a file is saved, because an omitted one may be
the one that somebody needs.
"""

from collections.abc import Callable, Iterable, Mapping
from struct import Struct
from typing import Final

from pmxcfs.history.author_lookup import Author
from pmxcfs.replication.events import Commit
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.tree.paths import is_ha_state, is_recorded, is_temporary_file

PAUSE_S: Final = 0.05
"""A save counts as finished once its file has not changed for this long."""

LATE_S: Final = 2.0
"""If a change arrives this long after its sender's timestamp, it is dated between the two times."""

Key = tuple[int, ...]
"""The cluster-wide id of a change: writer node id, tree version, and message timestamp."""

_CHANGE_BYTES: Final = 400
_STAMP: Final = Struct("<QIII")


class AppliedCommit:
    """One batch of changes to /etc/pve, queued for the history; kept small, as thousands may wait.

    Attributes:
        time_s: when this node applied the batch, in UNIX seconds.
        version: the version number that the batch gives /etc/pve; 0 if it does not set one.
        changes: the changes to files and directories.
        fork_version: normally None. If the batch discards local changes, as after a split brain,
            this is a version number that the old and the new /etc/pve both had; 0 if unknown.
    """

    def __init__(self, commit: Commit, time_s: float) -> None:
        sent = commit.message
        self.key: Key = (0, 0, 0) if sent is None else (sent.writer, sent.version + 1, sent.time)
        self.time_s, self.is_copy = time_s, commit.is_copy
        self.version = self.size_bytes = 0
        self.fork_version: int | None = None
        self.changes: list[Change] = []
        for change in commit.changes:
            entry = change.after or change.before
            # The root entry only carries the tree's version, so it is left out of ``changes``.
            if entry is not None and entry.inode == ROOT_INODE:
                self.version = entry.version
            elif entry is not None:
                self.changes.append(change)
                self.size_bytes += _CHANGE_BYTES + entry.size


class Step:
    """A change to one path that is to be stored as one revision, such as one save of a file.

    The change took place at some time between ``since_s`` and ``time_s``.

    Attributes:
        path: the entry's path; for a rename the old path, with the new one in ``target``.
        before: the entry before the step, or None if it did not exist or is unknown.
        after: the entry after the step, or None if it was removed.
        keys: the ids of the operations that make up the step, such as the writes of one save. It is
            empty if the step was found by comparing the tree with the last recorded state.
        is_in_place: whether the step wrote to an existing file without truncating it first, as
            ``>>`` does.
    """

    def __init__(self, action: str, path: bytes, before: Entry | None, after: Entry | None) -> None:
        self.action = action
        self.path = path
        self.target: bytes | None = None
        self.before = before
        self.after = after
        self.keys: list[Key] = []
        self.is_in_place = False
        self.since_s = self.time_s = 0.0


class StepCoalescer:
    """Combines low-level changes to /etc/pve into *steps*, each one revision in the history.

    For example, truncating a file and then writing it is one step. The changes are also applied to
    a private copy of /etc/pve, in which paths are looked up.

    Attributes:
        entries: the files and directories of the copy, by inode.
        version: the version number of the copy.
        authors: the program and user that made each change, if known yet, by the change's id.
        time_s: the time of the last change. Copying another node's /etc/pve does not update it.
    """

    def __init__(self, entries: Iterable[Entry]) -> None:
        self.entries = {entry.inode: entry for entry in entries}
        self.version = self.entries[ROOT_INODE].version
        self.authors: dict[Key, Author] = {}
        self.time_s = 0.0
        self._steps: dict[Step, None] = {}
        self._unfinished: dict[Inode, Step] = {}
        self._renamed: set[Inode] = set()
        """The inodes whose last change was a rename, so that their last save is complete."""

    def take(self) -> list[Step]:
        """Return and clear the pending history revisions (steps), oldest first."""
        steps = list(self._steps)
        self._steps, self._unfinished = {}, {}
        return steps

    def add(self, commit: AppliedCommit) -> None:
        """Apply a commit to the private copy of the tree, and collect its changes for the history.

        Changes from a synchronisation are applied but not collected; ``compare`` finds them later.
        """
        key, time_s, changes = commit.key, commit.time_s, commit.changes
        if not commit.is_copy:
            self.time_s = float(key[2]) if 0 < key[2] < time_s - LATE_S else time_s
        if changes and not commit.is_copy:
            replaced = changes[0].before if len(changes) > 1 else None
            for step in self._steps_of(changes[-1], replaced, key, time_s):
                step.keys.append(key)
                step.since_s, step.time_s = step.since_s or self.time_s, time_s
                self._steps[step] = None
        self.version = commit.version or self.version
        for change in changes:
            if change.after is None:
                self.entries.pop(change.inode, None)
                self._renamed.discard(change.inode)
            else:
                self.entries[change.inode] = change.after

    def compare(self, manifest: Mapping[bytes, bytes], former: Iterable[Entry]) -> list[Step]:
        """Return a pending revision for each path that changed while recording was interrupted.

        The changes are found by comparing the current tree with the last state stored in
        history.db.

        Args:
            manifest: the last recorded state: the ``stamp_of`` value of each path.
            former: entries of an earlier tree, in which the previous contents of files are looked
                up.
        """
        changed: dict[bytes, Entry] = {}
        outdated = dict(manifest)
        for entry in self.entries.values():
            path = path_of(entry, self.entries.get)
            if manifest.get(path) == stamp_of(entry):
                outdated.pop(path, None)
            elif entry.inode:
                changed[path] = entry
        stamps = set(outdated.values())
        lost = {(one.name, stamp_of(one)): one for one in former if stamp_of(one) in stamps}
        steps = []
        for path in sorted(filter(is_recorded, outdated | changed)):
            stamp, after = outdated.get(path), changed.get(path)
            before = None if stamp is None else lost.get((path.rpartition(b"/")[2], stamp))
            if stamp == b"":
                before = self.entries[ROOT_INODE]  # any directory entry will do
            if stamp and after is not None and not after.is_directory:
                steps.append(Step("write", path, before, after))
                continue
            if stamp is not None:
                steps.append(Step("delete", path, before, None))
            if after is not None:
                steps.append(Step(action_of(Change(None, after)), path, None, after))
        return steps

    def last_unchanged_version(self, manifest: Mapping[bytes, bytes]) -> int:
        """Return a version of /etc/pve that both its current and its recorded state went through.

        ``manifest`` is the recorded state: the files as history.db last saw them. Return 0 if none
        of those files is unchanged.
        """
        # A file's version is the tree's version at its last change. So both trees went through the
        # version of each file that is the same in both. Take the highest.
        stamps = set(manifest.values())
        files = (entry for entry in self.entries.values() if not entry.is_directory)
        return max((entry.version for entry in files if stamp_of(entry) in stamps), default=0)

    def author_of(self, keys: list[Key]) -> Author | None:
        """Return the author (program and user) of the changes with the ids ``keys``.

        Return None if the author is unknown, or if the changes come from different tasks or logins.
        """
        is_one = all(self._are_of_one_session(key, keys[-1]) for key in keys[:-1])
        return self.authors.get(keys[-1]) if is_one else None

    def _are_of_one_session(self, key: Key, other: Key) -> bool:
        """Whether two changes come from the same task or login on the same node.

        Only such changes may be combined into one revision.
        """
        one, two = self.authors.get(key), self.authors.get(other)
        return key[0] == other[0] and (one and one.session) == (two and two.session)

    def _steps_of(
        self, change: Change, replaced: Entry | None, key: Key, time_s: float
    ) -> list[Step]:
        """Turn a change into pending history revisions (steps), and return them.

        A change that continues the saving of a file extends that file's pending revision. If the
        change is a rename, ``replaced`` is the file that it overwrote. ``key`` is the change's
        cluster-wide id, by which its author is looked up.
        """
        before, after = change.before, change.after
        earlier = self._unfinished.pop(change.inode, None)
        old = self._recorded_path(before) if earlier is None else earlier.path
        keeps_path = before and after and (before.parent, before.name) == (after.parent, after.name)
        new = old if keeps_path else self._recorded_path(after)
        was_renamed = change.inode in self._renamed
        if was_renamed:
            self._renamed.remove(change.inode)
        if before is not None and after is not None and not keeps_path:
            self._renamed.add(change.inode)
        if earlier is not None and (
            not self._are_of_one_session(earlier.keys[-1], key)
            or not 0 <= time_s - earlier.time_s <= PAUSE_S
        ):
            earlier = None
        if before is not None and after is None and not old:
            old = self._ha_status_path(before)
        if after is not None and new and (before is None or old == new):
            # Created or written: extend the unfinished step, unless a truncation begins a new save.
            if earlier is None or before is None or after.size < before.size:
                earlier = Step(action_of(change), new, before, after)
                # A write without a truncation might be the rest of an earlier, slow save.
                earlier.is_in_place = (
                    earlier.action == "write" and after.size > 0 and not was_renamed
                )
            elif earlier.action == "touch":
                earlier.action = action_of(change)
            self._steps.pop(earlier, None)
            earlier.after = after
            if not after.is_directory:
                self._unfinished[after.inode] = earlier
            return [earlier]
        if earlier is not None and earlier.before is None:
            # Renamed or removed right after its creation: a temporary file leaves no revision.
            assert before is not None, "a renamed or removed entry must have existed before"
            is_beside = replaced is not None and replaced.parent == before.parent
            if is_beside or is_temporary_file(old) or (after is None and not before.size):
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

    def _ha_status_path(self, entry: Entry) -> bytes:
        """Return the path of a removed entry if it is an HA status file; otherwise empty.

        The history ignores writes to these files. It does record their removal, so that undo can
        restore a removed directory completely.
        """
        path = path_of(entry, self.entries.get)
        return path if path.endswith(b"_status") and is_ha_state(path) else b""


def stamp_of(entry: Entry) -> bytes:
    """Return a file's version, writer, mtime and size as bytes; empty for a directory.

    The history compares these *stamps* to detect that a file has changed.
    """
    if entry.is_directory:
        return b""
    return _STAMP.pack(entry.version, entry.writer, entry.mtime, entry.size)


def action_of(change: Change) -> str:
    """Return the name of the operation that made a change, such as ``write``."""
    before, after = change.before, change.after
    if after is None:
        return "delete"
    if before is None:
        return "mkdir" if after.is_directory else "create"
    if before.parent != after.parent or before.name != after.name:
        return "rename"
    return "touch" if before.size == after.size and before.data == after.data else "write"


def path_of(entry: Entry, entry_of: Callable[[Inode], Entry | None]) -> bytes:
    """Return the path of an entry; ``entry_of`` looks up its parent directories by inode."""
    names = [entry.name]
    while entry.parent != ROOT_INODE and (parent := entry_of(entry.parent)) is not None:
        entry = parent
        names.append(entry.name)
    return b"/".join(reversed(names))
