"""Prevents corrupt files when a synchronisation rolls back part of a multi-step file save."""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import Change, Entry, EntryType, Inode
from pmxcfs.core.tree.operations import Operation, Rename, SetMtime, Write
from pmxcfs.core.tree.state import content_after_write
from pmxcfs.core.tree.tree import Tree

SAVE_PAUSE_S_MAX: Final = 60
"""How long a rolled-back file is tracked: the longest expected pause between steps of a save."""

REMEMBERED_MAX: Final = 512
"""How many local changes are tracked: more than can be in flight when the network partitions."""

_VersionKey = tuple[Inode, int, int, int, Inode, bytes]
"""Identifies one version of a file by its metadata, without its content; see ``_version_key``."""


@value(frozen=True, slots=True)
class _Reverted:
    """A file that a synchronisation has rolled back.

    ``now`` is the older state copied from the leader, and ``lost`` is the newer state that had been
    acknowledged to the writer.
    """

    now: Entry
    lost: Entry


@value(frozen=True, slots=True)
class _Rewrite:
    """The correct ``content`` for a file that a rollback has corrupted, not yet written back.

    ``entry`` is the corrupted file. It is only overwritten if nobody has changed it since.
    """

    entry: Entry
    content: bytes


class RevertedFiles:
    """Prevents a multi-step file save from producing a corrupt file if one step is rolled back.

    Example: a program writes ``f.tmp``, and renames it to ``f``. The write is acknowledged, but a
    synchronisation then reverts it, because the leader never received it. The rename would now
    replace ``f`` with an empty file. A second write at an offset has the same problem. There are
    two cases, depending on when this dependent operation was sent:

    1. **After the synchronisation.** It is not sent at all, see ``refuses``.
    2. **Before it.** The message is in flight and cannot be recalled, so all members apply it. The
       program gets an error, and this node repairs the file, see ``note_own_operation``. Other
       nodes may have changed the file meanwhile, which this node only learns later. So the repair
       begins with a *probe*: an empty write, which changes nothing. If the file is still unchanged
       when the probe is delivered, the content is sent. A change by another node in the few
       milliseconds between these two messages is overwritten.

    Attributes:
        files: the rolled-back files, by inode. A record expires when its file changes again, or a
            minute after the last synchronisation.
        rewrites: the repairs in progress, by inode. If this and ``files`` are both empty, there is
            no need to call ``refuses``.
    """

    def __init__(self) -> None:
        self._locally_replaced: deque[_VersionKey] = deque(maxlen=REMEMBERED_MAX)
        """The file versions that this node's latest operations have replaced."""
        self.files: dict[Inode, _Reverted] = {}
        self.rewrites: dict[Inode, _Rewrite] = {}
        self._synchronised_s = 0
        self._may_have_messages_in_flight = False

    def begin(self, tree: Tree, changes: Iterable[Change], now_s: int) -> None:
        """Start tracking the files whose local writes a synchronisation has just rolled back.

        ``tree`` is the tree after the synchronisation, and ``changes`` is what that has changed.
        ``now_s`` is the monotonic time in seconds; tracking expires a minute later.
        """
        locally_replaced = set(self._locally_replaced)
        self.files = {
            inode: file for inode, file in self.files.items() if tree.get(inode) == file.now
        }
        for change in changes:
            ours, theirs = change.before, change.after
            if ours is None or theirs is None:
                continue
            # A rollback: the leader has a version of the file that this node had already replaced.
            is_rolled_back = (
                _version_key(theirs) in locally_replaced and theirs.version < ours.version
            )
            if is_rolled_back and theirs.data != ours.data:
                self.files[theirs.inode] = _Reverted(theirs, ours)
        self._synchronised_s = now_s
        # Messages that were in flight are delivered next, and may corrupt these files.
        self._may_have_messages_in_flight = bool(self.files)

    def end(self) -> None:
        """Stop looking for file corruption caused by this node's in-flight operations.

        A write or rename can corrupt a file if a synchronisation reverts that file while the
        operation is in flight. Call this once all operations sent before the synchronisation have
        been delivered.
        """
        self._may_have_messages_in_flight = False

    def refuses(self, tree: Tree, operation: Operation, now_s: int) -> bool:
        """Check a local operation before it is sent; return true if it must be refused.

        A write or rename is refused if it needs content that a synchronisation has discarded. An
        example is renaming a temporary file whose content was lost. Only the first attempt to
        rename that file is refused.
        """
        if self.rewrites and isinstance(operation, Rename | Write):
            # Side effect: stop restoring lost content to this operation's files. Such a repair
            # would overwrite what the operation is about to write.
            self._cancel_rewrites(tree, operation)
        if self.files and now_s - self._synchronised_s > SAVE_PAUSE_S_MAX:
            self.files = {}
        if not self.files or not isinstance(operation, Rename | Write):
            return False
        entry = tree.find(operation.path)
        file = None if entry is None else self._still_reverted(entry)
        if file is None or not _depends_on_lost_content(operation, file):
            return False
        if isinstance(operation, Rename):
            # Refuse only once, so that a program can still rename the file on purpose.
            del self.files[file.now.inode]
        return True

    def note_own_operation(
        self, operation: Operation, changes: Sequence[Change]
    ) -> tuple[bool, list[Write]]:
        """Record a local operation that was just applied, and check whether it corrupted a file.

        Call this for every local operation that changes the tree. The file versions that it has
        replaced are remembered, to recognise a later rollback.

        An operation corrupts a file if it needs content that a synchronisation discarded while the
        operation was in flight. For example, it renames ``f.tmp`` to ``f``, but ``f.tmp`` is now
        empty. This node still has the discarded content, and restores it to ``f``.

        Return ``(has_damaged, writes)``. If ``has_damaged`` is true, report the operation as
        failed. Send ``writes`` to the group: they start or continue restoring the content.
        """
        has_damaged = False
        writes: list[Write] = []
        for change in changes:
            before, after = change.before, change.after
            if before is None or before.type is EntryType.DIRECTORY:
                continue
            self._locally_replaced.append(_version_key(before))
            if after is None or not (self.files or self.rewrites):
                continue
            path = operation.target if isinstance(operation, Rename) else operation.path
            if self._begin_repair(operation, before, after):
                has_damaged = True
                writes.append(_probe(path))
            elif (content := self._continue_repair(operation, before, after)) is not None:
                writes.append(Write(path, 0, content, truncate=True))
        return has_damaged, writes

    def unfinished(self, tree: Tree) -> list[Write]:
        """Return the writes that restart the file repairs which a membership change interrupted.

        A repair writes back content that a synchronisation has discarded. Its first step is an
        empty write, to check that no other node has changed the file. The result has one such write
        per file.
        """
        self.rewrites = {
            inode: item for inode, item in self.rewrites.items() if tree.get(inode) is not None
        }
        # When corosync delivers a probe, ``_continue_repair`` supplies the content from memory.
        return [_probe(tree.path_of(inode)) for inode in self.rewrites]

    def _still_reverted(self, entry: Entry) -> _Reverted | None:
        """Return a file's states before and after a synchronisation rolled it back.

        The result is None if the file was not rolled back, or has changed since the rollback.
        """
        file = self.files.get(entry.inode)
        return file if file is not None and file.now == entry else None

    def _begin_repair(self, operation: Operation, before: Entry, after: Entry) -> bool:
        """If ``operation`` has corrupted a file, remember the correct content and return true.

        Example: a program writes "ab", then appends "cd". A synchronisation discards the first
        write while the second is in flight, so the file lacks "ab". This node has kept the
        discarded data, and computes "abcd" from it.

        ``before`` and ``after`` are the file before and after ``operation``.
        """
        file = self._still_reverted(before)
        if file is None:
            return False
        if isinstance(operation, SetMtime):  # a new version, which still lacks the lost content
            self.files[after.inode] = _Reverted(after, file.lost)
        elif self._may_have_messages_in_flight and _depends_on_lost_content(operation, file):
            content = file.lost.data
            if isinstance(operation, Write):
                content = content_after_write(content, operation)[1]
            self.rewrites[after.inode] = _Rewrite(after, content)
            return True
        return False

    def _continue_repair(self, operation: Operation, before: Entry, after: Entry) -> bytes | None:
        """Return the correct content of a corrupted file if it is safe to write now, else None.

        A repair must not overwrite another node's write that is still in flight. So it starts with
        an empty write, which corosync delivers after all earlier writes. It is safe to continue if
        ``operation`` is that empty write, and the file's content has not changed.

        ``before`` and ``after`` are the file before and after ``operation``.
        """
        item = self.rewrites.get(before.inode)
        if item is None or not isinstance(operation, Write):
            return None
        is_probe = not operation.data and not operation.truncate
        if is_probe and before.data == item.entry.data:
            self.rewrites[after.inode] = _Rewrite(after, item.content)
            return item.content
        # Either this write has completed the repair, or another writer has changed the file.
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


def _probe(path: bytes) -> Write:
    """Return an empty write to ``path``, which is the first step in repairing that file.

    The write leaves the content as it is. But by the time corosync delivers it, all earlier writes
    of other nodes have been applied. ``_continue_repair`` then compares the file with its corrupted
    content, and only restores it if nobody has written to it meanwhile.
    """
    return Write(path, 0, b"")


def _depends_on_lost_content(operation: Operation, file: _Reverted) -> bool:
    """Whether a write or rename needs file content that a synchronisation has discarded."""
    if not isinstance(operation, Write):
        return isinstance(operation, Rename)
    offset = operation.offset
    lost = file.lost.data
    now = file.now.data
    continues_lost_content = 0 < offset <= len(lost)
    appends_to_present_content = offset == len(now)  # the writer has seen the rolled-back file
    is_prefix_lost = lost[:offset] != now[:offset]
    return continues_lost_content and is_prefix_lost and not appends_to_present_content


def _version_key(entry: Entry) -> _VersionKey:
    """Return a key for one state of an entry: inode, version, writer, mtime, parent and name.

    The inode number alone is not enough, since other entries may have had the same number.
    """
    return entry.inode, entry.version, entry.writer, entry.mtime, entry.parent, entry.name
