"""Makes a save one message, by keeping its temporary file on this node.

Proxmox creates ``NAME.tmp.PID`` with ``O_EXCL``, writes it, and at once renames it to ``NAME``.
Such a file is a *draft*: only this mount has it. Its rename sends the content in one WRITE that
truncates ``NAME``, which every daemon applies atomically. No message creates a file with content,
so only a standalone node has drafts for a missing ``NAME``.

Anything else that needs the file in the tree *publishes* it first, with the usual CREATE and WRITE.
So do a timer, and the daemon's stop.

A draft that cannot be saved or published is removed. An incomplete file must never replace its
target, so the program learns of that at its next call:

- a descriptor fails with the error, and a call by name finds no file,
- an ``open`` that would create the file again, to continue it, fails once with the error,
- what the tree got of the file is hidden, until it can be deleted.

Source: docs/formats.md, "Saves".
"""

from collections.abc import Callable, Collection, Coroutine
from errno import EEXIST, EIO, ENOENT, ENOTDIR
from os import O_EXCL, O_TRUNC, strerror
from time import monotonic
from typing import Any, Final

from pmxcfs.core.errors import OperationError
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import is_lock_path
from pmxcfs.core.tree.guests import is_guest_directory
from pmxcfs.core.tree.operations import Create, Delete, Operation, Write, is_replacement
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.inodes import Directory, Draft, File
from pmxcfs.daemon.loop.coroutines import CoroutineRunner, Future
from pmxcfs.daemon.loop.event_loop import callback_scheduler
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.replica import Replica

log = get_logger("main")


class InFlight:
    """The paths that this node is changing or replacing. A write waits for their changes.

    The kernel orders the changes of one inode. But a path can lead to another inode once another
    node has moved or replaced a file. Two appends could then take the same offset, and a write
    could reach the file that a local rename is putting in its place.
    """

    def __init__(self) -> None:
        self._counts: dict[bytes, int] = {}
        self._waiting: dict[bytes, list[Future[None]]] = {}

    def begin(self, path: bytes) -> None:
        """Record that a change is being sent."""
        self._counts[path] = self._counts.get(path, 0) + 1

    def end(self, path: bytes) -> None:
        """Record that a change has ended. After the last one, resume the waiting writes."""
        count = self._counts.pop(path) - 1
        if count:
            self._counts[path] = count
        elif path in self._waiting:
            for ended in self._waiting.pop(path):
                ended.set(None)

    def has(self, path: bytes) -> bool:
        """Whether a change of the path has not ended yet."""
        return path in self._counts

    def ended(self, path: bytes) -> Future[None]:
        """Return a future for the end of the path's changes. Another write may then be first."""
        ended: Future[None] = Future()
        self._waiting.setdefault(path, []).append(ended)
        return ended


PERIOD_S = 0.25
"""A draft is published when the timer, which has this period, sees it for the second time."""

DRAFTS_MAX: Final = 64

RETRY_S = 5.0
"""The pause after a leftover could not be deleted."""

LOSSES_MAX: Final = 1024

Submit = Callable[[Operation, int, File | None], Coroutine[Any, Any, None]]


class Drafts:
    """Creates, saves, publishes and removes the drafts in ``InodeTable.drafts``.

    Args:
        in_flight: has a draft's path while the draft or its leftover is being changed.
        submit: makes a change for a process, through a file.
    """

    def __init__(
        self, inodes: InodeTable, replica: Replica, in_flight: InFlight, submit: Submit
    ) -> None:
        self._inodes = inodes
        self._drafts = inodes.drafts
        self._leftovers = inodes.leftovers
        self._replica = replica
        self._in_flight = in_flight
        self._submit = submit
        self._losses: dict[bytes, int] = {}  # the errno of each failed publication, by path
        self._retry_s = 0.0
        self._is_timer_set = self._is_stopping = False

    def create(self, directory: Directory, path: bytes, flags: int, caller: int) -> Draft | None:
        """Return a new draft; None if the file must be created in the tree."""
        errno = self._losses.pop(path, 0)
        if errno and not flags & (O_EXCL | O_TRUNC):
            raise OperationError(errno)
        target, separator, pid = path.rpartition(b".tmp.")
        if not (flags & O_EXCL and separator and pid == b"%d" % caller):
            return None
        if self._is_stopping or len(self._drafts) >= DRAFTS_MAX or not self._may_save(target):
            return None
        parent = directory.entry
        if parent is None or self._inodes.tree.find(path) is not None or self._in_flight.has(path):
            return None
        self._set_timer()
        return self._inodes.add_draft(path, target, parent.inode, caller)

    def _may_save(self, target: bytes) -> bool:
        """Whether one message can put a file at this path."""
        if not target or target.endswith(b"/") or not self._replica.may_replace:
            return False
        if target == COROSYNC_CONF or is_lock_path(target):
            return False
        entry = self._inodes.tree.find(target)
        if entry is None:
            return self._replica.is_standalone and not is_guest_directory(target)
        return not entry.is_directory

    async def settled(self, path: bytes) -> Draft | None:
        """Return the draft at a path, or None. If it is being sent, first wait for the outcome."""
        while path in self._drafts and self._in_flight.has(path):
            await self._in_flight.ended(path)
        return self._drafts.get(path)

    async def save(self, draft: Draft, target: bytes, caller: int) -> bool:
        """Rename a draft with one message. Return false if the rename must still be sent."""
        path = draft.path
        if self._in_flight.has(path):
            await self.settled(path)
        if draft.is_local and target == draft.target and self._may_save(target):
            is_new = self._inodes.tree.find(target) is None
            write = Write(target, 0, draft.entry.data, True, is_new)
            if is_replacement(write) and await self._replace(draft, write, caller):
                return True
        await self.publish(draft)
        return False

    async def _replace(self, draft: Draft, write: Write, caller: int) -> bool:
        """Send a save. Return false if its target is gone, so that it had no effect on any node."""
        path = draft.path
        draft.is_saving = True
        self._in_flight.begin(path)
        self._in_flight.begin(write.path)
        is_saved = False
        try:
            await self._submit(write, caller, draft)
            is_saved = True
        except OperationError as error:
            if error.errno not in (ENOENT, ENOTDIR, EEXIST):  # EEXIST: the VMID is elsewhere
                if draft.is_local:
                    self._inodes.remove_draft(draft, error.errno)
                raise
        finally:
            draft.is_saving = False
            self._in_flight.end(write.path)
            self._in_flight.end(path)
        return is_saved

    async def publish(self, draft: Draft) -> None:
        """Put a draft into the tree, or raise why that has failed."""
        self._begin_publishing(draft)
        await self.settled(draft.path)
        if draft.errno:
            raise OperationError(draft.errno)

    async def publish_below(self, directory: bytes, creators: Collection[int] = ()) -> bool:
        """Publish the drafts below a directory, except those whose rename is under way.

        With ``creators``, only publish theirs. Return false if that has failed for any draft.
        """
        prefix = directory + b"/" if directory else b""
        drafts = [
            draft
            for path, draft in self._drafts.items()
            if path.startswith(prefix) and not draft.is_saving
            if not creators or draft.creator in creators
        ]
        for draft in drafts:
            self._begin_publishing(draft)
        for draft in drafts:
            await self.settled(draft.path)
        return not any(draft.errno for draft in drafts)

    async def stop(self) -> None:
        """Make no more drafts, and publish all, so that programs find them after a restart."""
        self._is_stopping = True
        for draft in list(self._drafts.values()):
            self._begin_publishing(draft)
        for path in list(self._leftovers):
            self._begin_deleting(path)
        for path in [*self._drafts, *self._leftovers]:
            while self._in_flight.has(path):
                await self._in_flight.ended(path)

    async def remove(self, path: bytes) -> bool:
        """Remove the draft at a path; return false if there is none."""
        draft = await self.settled(path)
        if draft is not None:
            self._inodes.remove_draft(draft)
        return draft is not None

    def _begin_publishing(self, draft: Draft) -> None:
        """Publish in the background, so that an interrupted caller cannot fail another's save."""
        if draft.is_local and not self._in_flight.has(draft.path):
            CoroutineRunner(self._publish(draft)).run()

    async def _publish(self, draft: Draft) -> None:
        path, data = draft.path, draft.entry.data
        is_created = False
        self._in_flight.begin(path)
        try:
            await self._submit(Create(path), draft.creator, None if data else draft)
            is_created = True
            if data:
                await self._submit(Write(path, 0, data), draft.creator, draft)
        except OperationError as error:
            if draft.is_local:  # otherwise the tree has all of it, and only the commit has failed
                self._give_up(draft, error.errno, may_be_in_tree=is_created or error.errno == EIO)
        finally:
            self._in_flight.end(path)
        self._begin_deleting(path)

    def _give_up(self, draft: Draft, errno: int, *, may_be_in_tree: bool) -> None:
        path = draft.path
        log.warning(
            "removed the temporary file of an unfinished save, since it could not be stored",
            path=path.decode(errors="replace"),
            error=strerror(errno),
        )
        self._inodes.remove_draft(draft, errno)
        if errno != ENOENT:  # otherwise it is gone with its directory
            if len(self._losses) >= LOSSES_MAX:
                del self._losses[next(iter(self._losses))]
            self._losses[path] = errno
        if may_be_in_tree:
            self._leftovers[path] = draft
            self._set_timer()

    async def delete_leftover(self, path: bytes) -> None:
        """Delete what a failed publication may have put at a path, or raise why that has failed."""
        while path in self._leftovers and self._in_flight.has(path):
            await self._in_flight.ended(path)
        if path in self._leftovers:
            await self._delete(path)

    def _begin_deleting(self, path: bytes) -> None:
        is_idle = path in self._leftovers and not self._in_flight.has(path)
        if is_idle and self._replica.mode is Mode.SYNCED and self._replica.refusal is None:
            CoroutineRunner(self._try_to_delete(path)).run()

    async def _try_to_delete(self, path: bytes) -> None:
        try:
            await self._delete(path)
        except OperationError:
            self._retry_s = monotonic() + RETRY_S

    async def _delete(self, path: bytes) -> None:
        draft, entry = self._leftovers[path], self._inodes.tree.find(path)
        self._in_flight.begin(path)
        try:
            # If the tree has nothing, a CREATE that has timed out may still be delivered.
            if entry is None or (not entry.is_directory and entry.data in (b"", draft.entry.data)):
                await self._submit(Delete(path), draft.creator, None)
        except OperationError as error:
            if error.errno != ENOENT:
                self._in_flight.end(path)
                raise
        del self._leftovers[path]
        self._inodes.drop_listing(entry)
        self._in_flight.end(path)

    def _set_timer(self) -> None:
        if not self._is_timer_set:
            self._is_timer_set = True
            callback_scheduler().call_later(PERIOD_S, self._on_timer)

    def _on_timer(self) -> None:
        self._is_timer_set = False
        for draft in list(self._drafts.values()):
            if draft.is_old:
                self._begin_publishing(draft)
            draft.is_old = True
        if monotonic() >= self._retry_s:
            for path in list(self._leftovers):
                self._begin_deleting(path)
        if self._drafts or self._leftovers:
            self._set_timer()
