"""Detects changes that a synchronisation drops, and protects programs that rely on them.

The tree with the highest version wins a synchronisation. A node that only missed changes loses
nothing, but one that made its own changes does. ``replication/past.py`` finds the version at which
the two trees have parted. This module compares the trees themselves, to check that version and to
find the dropped changes.

``RevertedFiles`` are files that the source has in an older state than this node had. A program that
writes a file in several steps, or writes a temporary file and renames it, relies on the results of
earlier steps. So the next step must not be applied to a file that lacks them. If it is requested
after the synchronisation, it is refused. If it was already sent, all members apply it: the program
gets an error, and this node writes the content again. Others may have changed the file meanwhile,
which we only learn later. So an empty write is sent first. If the file is still as our step left it
when that is delivered, nobody has changed it, and the content can be written. A change by another
node in the few milliseconds until then is overwritten.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from pmxcfs.ids import value
from pmxcfs.tree.apply import overlaid
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, EntryType, Inode
from pmxcfs.tree.operations import Operation, Rename, SetMtime, Write
from pmxcfs.tree.tree import Tree


@value(frozen=True, slots=True)
class Fork:
    """Where two trees have parted.

    Attributes:
        certain: up to this version they were the same.
        possible: after this version they were not.
    """

    certain: int
    possible: int


def lost_paths(ours: Tree, theirs: Tree, fork: Fork) -> list[bytes]:
    """Return the paths that we have changed since the fork, and that differ in their tree.

    These are entries that we have made, written or moved, and those that we have removed. It is no
    loss if their tree has the same content there, or a new file where we have removed an old one.
    """
    lost: list[bytes] = []
    if fork.certain >= ours.root.version:
        return lost
    for entry in ours.entries():
        if entry.version > fork.certain and entry.inode != ROOT_INODE:
            path = ours.path_of(entry.inode)
            there = theirs.find(path)
            if there is None or (there.type, there.data) != (entry.type, entry.data):
                lost.append(path)
    for entry in theirs.entries():
        mine = ours.get(entry.inode)
        is_touched = mine is None or mine.version > fork.certain
        if is_touched and ROOT_INODE < entry.inode <= fork.possible:
            path = theirs.path_of(entry.inode)
            if ours.find(path) is None:
                lost.append(path)
    return lost


def last_proven(ours: Tree, theirs: Tree, at_most: int) -> int:
    """Return the last version that both trees provably had in common; 0 if there is none.

    An entry that is the same in both trees, with the version of its last change, shows that.
    """
    proven = 0
    for entry in ours.entries():
        is_later = proven < entry.version <= at_most and entry.inode != ROOT_INODE
        if is_later and theirs.get(entry.inode) == entry:
            proven = entry.version
    return proven


def contradicts(ours: Tree, theirs: Tree) -> bool:
    """Whether the trees prove that theirs does not descend from ours.

    Every changed entry has the tree version of the change, and inode numbers are versions too. So
    everything that they have from versions that our tree has reached must be in our tree as well.
    """
    reached = ours.root.version
    return any(
        _contradicts(ours.get(entry.inode), entry, reached)
        for entry in theirs.entries()
        if entry.inode <= reached
    )


def _contradicts(mine: Entry | None, theirs: Entry, reached: int) -> bool:
    """Whether an entry from before version ``reached`` contradicts our tree."""
    if mine is None or mine.type is not theirs.type:
        return True
    return mine != theirs and theirs.version <= max(reached, mine.version)


@value(frozen=True, slots=True)
class Undo:
    """What an inode was before the change that led to a version; None if it did not exist."""

    version: int
    inode: Inode
    before: Entry | None


def undos_of(steps: Iterable[tuple[int, Sequence[Change]]]) -> tuple[Undo, ...]:
    """Return the records that revert operations, given as their versions and changes."""
    return tuple(
        Undo(version, change.inode, change.before)
        for version, changes in steps
        for change in changes
    )


def rewound(entries: Iterable[Entry], undos: Sequence[Undo], version: int) -> tuple[Entry, ...]:
    """Return the entries of a tree at an earlier version. The undos must reach back to it."""
    by_inode = {entry.inode: entry for entry in entries}
    for undo in reversed(undos):
        if undo.version <= version:
            break
        if undo.before is None:
            del by_inode[undo.inode]
        else:
            by_inode[undo.inode] = undo.before
    return tuple(by_inode.values())


STEP_S_MAX: Final = 60
"""How long a reverted file is remembered. By then its program has taken its next step."""

REMEMBERED_MAX: Final = 512
"""How many own changes are remembered. It is more than can be in flight during a split."""

_Stamp = tuple[Inode, int, int, int, Inode, bytes]


@value(frozen=True, slots=True)
class _Reverted:
    """A file as it is now, and as it was when its change was acknowledged."""

    now: Entry
    lost: Entry


@value(frozen=True, slots=True)
class _Rewrite:
    """Content to write to a file, unless the file has changed since this entry."""

    entry: Entry
    content: bytes


class RevertedFiles:
    """Remembers reverted files until they are written again, or for a minute.

    Attributes:
        files: these files by inode.
        rewrites: what has to be written again. If both are empty, callers can skip ``refuses``.
    """

    def __init__(self) -> None:
        self._earlier: deque[_Stamp] = deque(maxlen=REMEMBERED_MAX)
        self.files: dict[Inode, _Reverted] = {}
        self.rewrites: dict[Inode, _Rewrite] = {}
        self._since_s = 0
        self._may_be_under_way = False

    def begin(self, tree: Tree, changes: Iterable[Change], now_s: int) -> None:
        """Find the files that a synchronisation has reverted; messages in flight arrive after this.

        ``changes`` lead from the old tree to the new one. ``now_s`` is a monotonic clock.
        """
        earlier = set(self._earlier)
        self.files = {
            inode: file for inode, file in self.files.items() if tree.get(inode) == file.now
        }
        for change in changes:
            ours, theirs = change.before, change.after
            if ours is None or theirs is None or _stamp(theirs) not in earlier:
                continue
            if theirs.version < ours.version and theirs.data != ours.data:
                self.files[theirs.inode] = _Reverted(theirs, ours)
        self._since_s = now_s
        self._may_be_under_way = bool(self.files)

    def end(self) -> None:
        """Record that all messages in flight have arrived."""
        self._may_be_under_way = False

    def refuses(self, tree: Tree, operation: Operation, now_s: int) -> bool:
        """Return whether an operation relies on lost content; for a renamed file only once.

        A new request on this node supersedes content that was to be written again.
        """
        if self.rewrites and isinstance(operation, Rename | Write):
            self._cancel_rewrites(tree, operation)
        if self.files and now_s - self._since_s > STEP_S_MAX:
            self.files = {}
        if not self.files or not isinstance(operation, Rename | Write):
            return False
        entry = tree.find(operation.path)
        file = None if entry is None else self.files.get(entry.inode)
        if file is None or file.now != entry or not _builds_on(operation, file):
            return False
        if isinstance(operation, Rename):
            del self.files[file.now.inode]
        return True

    def note_own(self, operation: Operation, changes: Sequence[Change]) -> tuple[bool, list[Write]]:
        """Process an operation of ours that was applied.

        Returns:
            Whether it relied on lost content, and the writes to send because of that.
        """
        is_broken = False
        writes: list[Write] = []
        for change in changes:
            before, after = change.before, change.after
            if before is None or before.type is EntryType.DIRECTORY:
                continue
            self._earlier.append(_stamp(before))
            if after is None or not (self.files or self.rewrites):
                continue
            path = operation.target if isinstance(operation, Rename) else operation.path
            if self._is_broken(operation, before, after):
                is_broken = True
                writes.append(Write(path, 0, b""))
            elif (content := self._content_for(operation, before, after)) is not None:
                writes.append(Write(path, 0, content, truncate=True))
        return is_broken, writes

    def unfinished(self, tree: Tree) -> list[Write]:
        """Return the writes to send after a synchronisation, for files that still lack content."""
        self.rewrites = {
            inode: item for inode, item in self.rewrites.items() if tree.get(inode) is not None
        }
        return [Write(tree.path_of(inode), 0, b"") for inode in self.rewrites]

    def _is_broken(self, operation: Operation, before: Entry, after: Entry) -> bool:
        """Whether a message in flight relied on lost content; remember what is missing."""
        file = self.files.get(before.inode)
        if file is None or file.now != before:
            return False
        if isinstance(operation, SetMtime):  # still lacks the same content
            self.files[after.inode] = _Reverted(after, file.lost)
        elif self._may_be_under_way and _builds_on(operation, file):
            content = file.lost.data
            if isinstance(operation, Write):
                content = overlaid(content, operation)[1]
            self.rewrites[after.inode] = _Rewrite(after, content)
            return True
        return False

    def _content_for(self, operation: Operation, before: Entry, after: Entry) -> bytes | None:
        """Return the content to write if nobody has changed the file since."""
        item = self.rewrites.get(before.inode)
        if item is None or not isinstance(operation, Write):
            return None
        if before.data == item.entry.data and not operation.data and not operation.truncate:
            self.rewrites[after.inode] = _Rewrite(after, item.content)
            return item.content
        del self.rewrites[after.inode]
        return None

    def _cancel_rewrites(self, tree: Tree, operation: Rename | Write) -> None:
        paths = [operation.path]
        if isinstance(operation, Rename):
            paths.append(operation.target)
        for path in paths:
            entry = tree.find(path)
            if entry is not None:
                self.rewrites.pop(entry.inode, None)


def _builds_on(operation: Operation, file: _Reverted) -> bool:
    """Whether a change of a reverted file needs the lost content; appending does not."""
    if not isinstance(operation, Write):
        return isinstance(operation, Rename)
    offset, lost, now = operation.offset, file.lost.data, file.now.data
    return 0 < offset <= len(lost) and offset != len(now) and lost[:offset] != now[:offset]


def _stamp(entry: Entry) -> _Stamp:
    """Return what distinguishes an entry from all others that ever had its inode number."""
    return entry.inode, entry.version, entry.writer, entry.mtime, entry.parent, entry.name
