"""Makes a save one message, by keeping its temporary file on this node.

Proxmox creates ``NAME.tmp.PID``, writes it, and renames it to ``NAME``. If ``NAME`` exists, the
temporary file is a *draft*: only this mount has it. Its rename sends the content in one WRITE that
truncates ``NAME``, which every daemon applies atomically.

Anything else that needs the file in the tree *publishes* it first, with the usual CREATE and WRITE.
A timer does so too. If that fails, the draft refuses everything but its removal, so that an
incomplete file never replaces its target.

Source: docs/formats.md, "Saves".
"""

from collections.abc import Callable, Collection, Coroutine
from errno import EEXIST, ENOENT, ENOTDIR
from typing import Any, Final

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.entry import is_lock_path
from pmxcfs.core.tree.operations import Create, Delete, Operation, Write, is_replacement
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.inodes import Draft, File
from pmxcfs.daemon.loop.coroutines import CoroutineRunner, Future
from pmxcfs.daemon.loop.event_loop import callback_scheduler
from pmxcfs.daemon.replication.replica import Replica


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

Submit = Callable[[Operation, int, File | None], Coroutine[Any, Any, None]]


class Drafts:
    """Creates, saves, publishes and removes the drafts in ``InodeTable.drafts``.

    Args:
        in_flight: has a draft's path while the draft is being sent.
        submit: makes a change for a process, through a file.
    """

    def __init__(
        self, inodes: InodeTable, replica: Replica, in_flight: InFlight, submit: Submit
    ) -> None:
        self._inodes = inodes
        self._drafts = inodes.drafts
        self._replica = replica
        self._in_flight = in_flight
        self._submit = submit
        self._is_timer_set = False

    def create(self, path: bytes, caller: int) -> Draft | None:
        """Return a new draft; None if the file must be created in the tree."""
        target, separator, pid = path.rpartition(b".tmp.")
        if not separator or pid != b"%d" % caller or len(self._drafts) >= DRAFTS_MAX:
            return None
        if target == COROSYNC_CONF or is_lock_path(target) or not self._replica.may_replace:
            return None
        tree = self._inodes.tree
        entry = tree.find(target)
        if entry is None or entry.is_directory or target.endswith(b"/"):
            return None
        if tree.find(path) is not None or self._in_flight.has(path):
            return None
        self._set_timer()
        return self._inodes.add_draft(path, target, entry.parent, caller)

    async def settled(self, path: bytes) -> Draft | None:
        """Return the draft at a path, or None. If it is being sent, first wait for the outcome."""
        while path in self._drafts and self._in_flight.has(path):
            await self._in_flight.ended(path)
        return self._drafts.get(path)

    async def save(self, path: bytes, target: bytes, caller: int) -> bool:
        """Rename a draft with one message. Return false if the rename must still be sent."""
        draft = await self.settled(path)
        if draft is None:
            return False
        write = Write(target, 0, draft.entry.data, True)
        is_save = target == draft.target and is_replacement(write)
        may_save = is_save and not draft.errno and self._replica.may_replace
        if may_save and await self._replace(draft, write, caller):
            return True
        await self.publish(path)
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
            if error.errno not in (ENOENT, ENOTDIR, EEXIST):  # EEXIST: the guest has moved
                raise
        finally:
            draft.is_saving = False
            self._in_flight.end(write.path)
            self._in_flight.end(path)
        return is_saved

    async def publish(self, path: bytes) -> None:
        """Put the draft at a path into the tree, if there is one, or raise why that has failed."""
        draft = await self.settled(path)
        if draft is not None:
            self._begin_publishing(draft)
            await self.settled(path)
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
            if path.startswith(prefix) and not draft.is_saving and not draft.errno
            if not creators or draft.creator in creators
        ]
        for draft in drafts:
            self._begin_publishing(draft)
        for draft in drafts:
            await self.settled(draft.path)
        return not any(draft.errno for draft in drafts)

    async def remove(self, path: bytes, caller: int) -> bool:
        """Remove the draft at a path, and any part of it in the tree; false if there is none."""
        draft = await self.settled(path)
        if draft is None:
            return False
        if draft.errno not in (0, EEXIST) and self._inodes.tree.find(path) is not None:
            await self._submit(Delete(path), caller, None)
        self._inodes.remove_draft(draft)
        return True

    def _begin_publishing(self, draft: Draft) -> None:
        """Publish in the background, so that an interrupted caller cannot fail another's save."""
        if draft.is_local and not draft.errno and not self._in_flight.has(draft.path):
            CoroutineRunner(self._publish(draft)).run()

    async def _publish(self, draft: Draft) -> None:
        path, data = draft.path, draft.entry.data
        self._in_flight.begin(path)
        try:
            await self._submit(Create(path), draft.creator, None if data else draft)
            if data:
                await self._submit(Write(path, 0, data), draft.creator, draft)
        except OperationError as error:
            draft.errno = error.errno
        finally:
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
            if draft.is_local and not draft.errno:
                self._set_timer()
