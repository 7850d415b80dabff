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

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.storage.effects import Commit
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.core.tree.paths import is_ha_state, is_recorded, is_temporary_file

PAUSE_S: Final = 0.05
"""A save counts as finished once its file has not changed for this long."""

LATE_S: Final = 2.0
"""If a change arrives this long after its sender's timestamp, it is dated between the two times."""

Key = tuple[int, ...]
"""The cluster-wide id of a change: writer node id, tree version, and message timestamp."""

_CHANGE_BYTES: Final = 400
_STAMP: Final = Struct("<QIII")
_DIRECTORY_STAMP: Final = b""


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
        self.time_s = time_s
        self.is_copy = commit.is_copy
        self.is_replacement = commit.is_replacement
        self.version = 0
        self.size_bytes = 0
        self.fork_version: int | None = None
        self.changes: list[Change] = []
        for change in commit.changes:
            entry = change.after or change.before
            # The root entry only carries the tree's version, so it is left out of ``changes``.
            if entry is not None and entry.inode == ROOT_INODE:
                self.version = entry.version
                if sent is None and commit.is_replacement:  # a standalone node has created a file
                    self.key = entry.writer, entry.version, entry.mtime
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
        """The inodes whose last change was a rename or replacement: their last save is complete."""

    def take(self) -> list[Step]:
        """Return and clear the pending history revisions (steps), oldest first."""
        steps = list(self._steps)
        self._steps = {}
        self._unfinished = {}
        return steps

    def add(self, commit: AppliedCommit) -> None:
        """Apply a commit to the private copy of the tree, and collect its changes for the history.

        Changes from a synchronisation are applied but not collected; ``compare`` finds them later.
        """
        if not commit.is_copy:
            sent_s = commit.key[2]
            is_late = 0 < sent_s < commit.time_s - LATE_S
            self.time_s = float(sent_s) if is_late else commit.time_s
            self._collect(commit)
        self.version = commit.version or self.version
        for change in commit.changes:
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
            elif entry.inode != ROOT_INODE:
                changed[path] = entry
        stamps = set(outdated.values())
        lost = {(one.name, stamp_of(one)): one for one in former if stamp_of(one) in stamps}
        steps = []
        for path in sorted(filter(is_recorded, outdated | changed)):
            stamp = outdated.get(path)
            after = changed.get(path)
            if stamp == _DIRECTORY_STAMP:
                any_directory = self.entries[ROOT_INODE]
                steps.append(Step("delete", path, any_directory, None))
            elif stamp is not None:
                before = lost.get((path.rpartition(b"/")[2], stamp))
                if after is not None and not after.is_directory:
                    steps.append(Step("write", path, before, after))
                    continue
                steps.append(Step("delete", path, before, None))
            if after is not None:
                steps.append(_creation(path, after))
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

        Only such changes may be combined into one revision. Two unknown sessions count as one.
        """
        is_same_node = key[0] == other[0]
        return is_same_node and self._session_of(key) == self._session_of(other)

    def _session_of(self, key: Key) -> str | None:
        author = self.authors.get(key)
        return None if author is None else author.session

    def _collect(self, commit: AppliedCommit) -> None:
        """Add the steps of a commit to the pending ones."""
        if not commit.changes:
            return
        change = commit.changes[-1]
        for step in self._steps_of(change, commit):
            step.keys.append(commit.key)
            step.since_s = step.since_s or self.time_s
            step.time_s = commit.time_s
            self._steps[step] = None
        if commit.is_replacement or _is_rename(change):
            self._renamed.add(change.inode)
        else:
            self._renamed.discard(change.inode)

    def _steps_of(self, change: Change, commit: AppliedCommit) -> list[Step]:
        """Return the steps that a commit's last change begins or continues."""
        before = change.before
        after = change.after
        save = self._unfinished.pop(change.inode, None)
        path = self._recorded_path(before) if save is None else save.path
        if save is not None and not self._is_continued(save, commit):
            save = None

        if before is None and after is not None and commit.is_replacement:
            return _steps_of_arrival(self._recorded_path(after), None, after)
        if before is None:
            return self._steps_of_write(self._recorded_path(after), change, None)
        if after is None:
            return self._steps_of_removal(path or self._ha_status_path(before), before, save)
        if commit.is_replacement:
            return _steps_of_arrival(path, before, after)
        if _is_rename(change):
            replaced = commit.changes[0].before if len(commit.changes) > 1 else None
            return self._steps_of_rename(path, before, after, replaced, save)
        return self._steps_of_write(path, change, save)

    def _is_continued(self, save: Step, commit: AppliedCommit) -> bool:
        """Whether a commit follows an unfinished save at once, in the same session."""
        is_prompt = 0 <= commit.time_s - save.time_s <= PAUSE_S
        return is_prompt and self._are_of_one_session(save.keys[-1], commit.key)

    # In the next three methods, ``path`` is empty if it is not recorded, and ``save`` is the
    # unfinished save of the same file that the change continues.

    def _steps_of_write(self, path: bytes, change: Change, save: Step | None) -> list[Step]:
        """Begin or extend a save, for an entry that is created, written or touched."""
        after = change.after
        assert after is not None, "a written entry must exist"
        if not path:
            return []
        is_truncated = change.before is not None and after.size < change.before.size
        if save is None or is_truncated:
            save = Step(action_of(change), path, change.before, after)
            # A write without a truncation might be the rest of an earlier, slow save.
            save.is_in_place = (
                save.action == "write" and after.size > 0 and after.inode not in self._renamed
            )
        else:
            if save.action == "touch":
                save.action = action_of(change)
            save.after = after
            self._steps.pop(save, None)  # it becomes the newest step
        if not after.is_directory:
            self._unfinished[after.inode] = save
        return [save]

    def _steps_of_removal(self, path: bytes, removed: Entry, save: Step | None) -> list[Step]:
        """Record a removal. A temporary or empty file that was just created leaves no revision."""
        if not path:
            return []
        is_scratch = is_temporary_file(path) or removed.size == 0
        if is_scratch and save is not None and save.action == "create":
            del self._steps[save]
            return []
        return [Step("delete", path, removed, None)]

    def _steps_of_rename(
        self, path: bytes, before: Entry, after: Entry, replaced: Entry | None, save: Step | None
    ) -> list[Step]:
        """Record a rename. That of a draft which was just created is one save of its target."""
        target = self._recorded_path(after)
        if not path:
            return _steps_of_arrival(target, replaced, after)
        replaces_neighbour = replaced is not None and replaced.parent == before.parent
        is_draft = replaces_neighbour or is_temporary_file(path)
        if is_draft and save is not None and save.action == "create":
            del self._steps[save]
            return _steps_of_arrival(target, replaced, after)
        if not target:
            return [Step("delete", path, before, None)]
        moved = Step("rename", path, before, after)
        moved.target = target
        if replaced is None:
            return [moved]
        return [Step("delete", target, replaced, None), moved]

    def _recorded_path(self, entry: Entry | None) -> bytes:
        """Return an entry's path; empty if the history leaves it out."""
        path = b"" if entry is None else path_of(entry, self.entries.get)
        return path if is_recorded(path) else b""

    def _ha_status_path(self, entry: Entry) -> bytes:
        """Return the path of a removed entry if it is an HA status file; otherwise empty.

        The history ignores writes to these files. It does record their removal, so that undo can
        restore a removed directory completely.
        """
        path = path_of(entry, self.entries.get)
        return path if path.endswith(b"_status") and is_ha_state(path) else b""


def _steps_of_arrival(path: bytes, replaced: Entry | None, entry: Entry) -> list[Step]:
    """Return the step for an entry that is renamed from a path which the history does not have."""
    if not path:
        return []
    if replaced is None:
        return [_creation(path, entry)]
    return [Step("write", path, replaced, entry)]


def _creation(path: bytes, entry: Entry) -> Step:
    return Step(action_of(Change(None, entry)), path, None, entry)


def _is_rename(change: Change) -> bool:
    before, after = change.before, change.after
    if before is None or after is None:
        return False
    return before.parent != after.parent or before.name != after.name


def stamp_of(entry: Entry) -> bytes:
    """Return a file's version, writer, mtime and size as bytes; empty for a directory.

    The history compares these *stamps* to detect that a file has changed.
    """
    if entry.is_directory:
        return _DIRECTORY_STAMP
    return _STAMP.pack(entry.version, entry.writer, entry.mtime, entry.size)


def action_of(change: Change) -> str:
    """Return the name of the operation that made a change, such as ``write``."""
    before, after = change.before, change.after
    if after is None:
        return "delete"
    if before is None:
        return "mkdir" if after.is_directory else "create"
    if _is_rename(change):
        return "rename"
    return "touch" if before.size == after.size and before.data == after.data else "write"


def path_of(entry: Entry, entry_of: Callable[[Inode], Entry | None]) -> bytes:
    """Return the path of an entry; ``entry_of`` looks up its parent directories by inode."""
    names = [entry.name]
    while entry.parent != ROOT_INODE and (parent := entry_of(entry.parent)) is not None:
        entry = parent
        names.append(entry.name)
    return b"/".join(reversed(names))
