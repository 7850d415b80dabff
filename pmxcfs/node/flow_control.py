"""Slows local writers to a pace that the C daemons in the cluster can follow.

corosync queues messages for a slow member without limit, and that member's lock renewals wait in
the same queue. A C daemon is paced by its own database, which this daemon does not wait for. And it
acknowledges nothing, so its backlog has to be estimated: for each change it writes the whole file
to SQLite's write-ahead log, in a transaction of its own. The unit is a page of that log.

A change is sent when it fits into two leaky buckets. One has a fixed size and rate, which any host
with a working disk can follow. The other follows this node's disk, which a C daemon here would have
to wait for. All nodes that run this daemon count each other's changes.

Source: docs/protocol/replication.md, "Flow control".
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Final

import trio

from pmxcfs.ids import Member, value
from pmxcfs.loop.threads import in_thread
from pmxcfs.node.disk_probe import PAGE_BYTES, seconds_per_page
from pmxcfs.replication.events import Commit, Effect, Ticket
from pmxcfs.replication.replica import Replica, renews_lock
from pmxcfs.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.tree.operations import Operation, Rename, SetMtime, Write
from pmxcfs.tree.tree import Tree

CHANGE_PAGES: Final = 1
"""The cost of a change apart from the file's content. It logs two pages, but they cost half as
much: a checkpoint copies them only once for many changes."""

CHANGE_PAGES_MAX: Final = CHANGE_PAGES + FILE_SIZE_BYTES_MAX // PAGE_BYTES

BURST_PAGES: Final = 6000.0
"""Twelve small changes for each of 500 migrating guests."""

PAGES_PER_S: Final = 250.0

BACKLOG_S_MAX: Final = 3.0
"""How far a C daemon may fall behind, if its disk is like this node's."""

DISK_PAGES_PER_S_MIN: Final = 40.0
"""Assumed while the disk has no recent measurement, for example because it is stalled."""

MEASURED_S_MAX: Final = 5.0
"""How long a measurement of the disk is valid."""

MEASURE_PERIOD_S: Final = 1.0
MEASURE_FROM_PAGES: Final = 50.0
"""The disk is only measured during a burst."""

POLL_S: Final = 0.02


class _Bucket:
    """A leaky bucket: the pages that a C daemon is assumed not to have stored yet."""

    def __init__(self, capacity: float) -> None:
        self.capacity = capacity
        self.level = 0.0

    def fits(self, pages: int) -> bool:
        return not self.level or self.level + pages <= self.capacity

    def add(self, pages: int, level_max: float) -> None:
        self.level = min(self.level + pages, level_max)

    def leak(self, pages: float) -> None:
        self.level = max(0.0, self.level - pages)


@value(frozen=True, slots=True)
class _Waiting:
    """A change that is held back. The one with the lowest ``finish`` is sent next."""

    finish: float
    pages: int
    send: Callable[[], None]


class FlowControl:
    """Decides when each local change is sent, while the group has members that may be C daemons.

    Waiting changes are sent by weighted fair queueing, so a small one passes large ones.

    Args:
        fsync_members: returns the members of the fsync group, which the C daemon never joins.
        state_dir: a directory on the disk of the database.

    Attributes:
        waiting: the changes that are held back.
        delayed: how many changes have been held back since the start.
    """

    def __init__(
        self, replica: Replica, fsync_members: Callable[[], Collection[Member]], state_dir: Path
    ) -> None:
        self.waiting: dict[Ticket, _Waiting] = {}
        self.delayed = 0
        self._replica = replica
        self._fsync_members = fsync_members
        self._state_dir = state_dir
        self._group_without_c: frozenset[Member] | None = None
        self._any_host = _Bucket(BURST_PAGES)
        self._this_disk = _Bucket(0.0)
        # Keeps this node's part of the rate for it, while other nodes keep those two buckets full.
        self._own_share = _Bucket(0.0)
        self._disk_pages_per_s = 0.0
        self._measured_s = self._leaked_s = monotonic() - MEASURED_S_MAX
        self._unmeasured_pages = 0.0
        self._virtual_time = 0.0
        self._has_waiting = trio.Event()
        self._needs_measuring = trio.Event()

    @property
    def c_members(self) -> frozenset[Member]:
        """The other members that have sent no extension message, and are not in the fsync group."""
        replica = self._replica
        group = replica.application.members
        if group is self._group_without_c:  # the common case, on the path of each change
            return _NOBODY
        others = group.difference(replica.application.extension_senders, self._fsync_members())
        others -= {replica.application.me}
        if not others:
            self._group_without_c = group
        return others

    def admits(self, operation: Operation) -> bool:
        """Return whether a local change may be sent now, and if so count it as sent."""
        if not self.c_members or self._replica.refusal is not None:
            return True
        tree = self._replica.memdb.tree
        pages = _pages_of(operation, tree)
        self._leak()
        if is_due_renewal(operation, tree) or (not self.waiting and self._fits(pages)):
            self._count_own(pages)
            return True
        return False

    def hold(self, ticket: Ticket, operation: Operation, send: Callable[[], None]) -> None:
        """Queue a change that was not admitted. ``send`` is called when it is its turn."""
        pages = _pages_of(operation, self._replica.memdb.tree)
        self.waiting[ticket] = _Waiting(self._virtual_time + pages, pages, send)
        self.delayed += 1
        self._has_waiting.set()
        self._needs_measuring.set()

    def withdraw(self, ticket: Ticket) -> bool:
        """Remove a change from the queue; return whether it was there."""
        return self.waiting.pop(ticket, None) is not None

    def note_applied(self, effects: Sequence[Effect]) -> None:
        """Count the other nodes' changes, except those of C daemons, which pace themselves."""
        c_members = self.c_members
        if not c_members:
            return
        self._leak()
        c_nodes = {member.node_id for member in c_members}
        for effect in effects:
            if not isinstance(effect, Commit) or effect.is_own or effect.message is None:
                continue
            if effect.message.writer not in c_nodes:
                sizes = [each.after.size for each in effect.changes if each.after is not None]
                self._count(CHANGE_PAGES + sum(sizes) // PAGE_BYTES)

    async def run(self) -> None:
        """Send the waiting changes as the buckets leak, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._measure_disk)
            while True:
                await self._has_waiting.wait()
                await trio.sleep(POLL_S)
                self._send_waiting()
                if not self.waiting:
                    self._has_waiting = trio.Event()

    async def _measure_disk(self) -> None:
        while True:
            await self._needs_measuring.wait()
            self._needs_measuring, self._unmeasured_pages = trio.Event(), 0.0
            with suppress(OSError, RuntimeError):  # a full disk, or no thread
                page_s = await in_thread(seconds_per_page, self._state_dir, abandon_on_cancel=True)
                self._disk_pages_per_s, self._measured_s = 1 / page_s, monotonic()
                self._send_waiting()
            await trio.sleep(MEASURE_PERIOD_S)

    def _send_waiting(self) -> None:
        self._leak()
        while self.waiting:
            _, ticket = min((each.finish, ticket) for ticket, each in self.waiting.items())
            first = self.waiting[ticket]
            if self.c_members and self._replica.refusal is None:
                if not self._fits(first.pages):
                    self._needs_measuring.set()
                    return
                self._count_own(first.pages)
            self._virtual_time += first.pages / len(self.waiting)
            del self.waiting[ticket]
            first.send()

    def _fits(self, pages: int) -> bool:
        has_room = self._any_host.fits(pages) and self._this_disk.fits(pages)
        return has_room or self._own_share.fits(pages)

    def _count_own(self, pages: int) -> None:
        self._count(pages)
        self._own_share.add(pages, max(self._own_share.capacity, CHANGE_PAGES_MAX))
        self._unmeasured_pages += pages
        if self._unmeasured_pages >= MEASURE_FROM_PAGES:
            self._needs_measuring.set()

    def _count(self, pages: int) -> None:
        # Earlier releases have no flow control. What they send in excess is soon forgotten.
        for bucket in (self._any_host, self._this_disk):
            bucket.add(pages, BURST_PAGES + CHANGE_PAGES_MAX)

    def _leak(self) -> None:
        now_s = monotonic()
        passed_s, self._leaked_s = now_s - self._leaked_s, now_s
        measured = self._disk_pages_per_s if now_s - self._measured_s < MEASURED_S_MAX else 0.0
        disk_pages_per_s = max(measured, DISK_PAGES_PER_S_MIN)
        writers = max(1, len(self._replica.application.members) - len(self.c_members))
        self._any_host.leak(passed_s * PAGES_PER_S)
        self._this_disk.leak(passed_s * disk_pages_per_s)
        self._this_disk.capacity = BACKLOG_S_MAX * disk_pages_per_s
        own_pages_per_s = min(PAGES_PER_S, disk_pages_per_s) / writers
        self._own_share.leak(passed_s * own_pages_per_s)
        self._own_share.capacity = own_pages_per_s
        self._unmeasured_pages = max(0.0, self._unmeasured_pages - passed_s * DISK_PAGES_PER_S_MIN)


_NOBODY: Final[frozenset[Member]] = frozenset()


def is_due_renewal(operation: Operation, tree: Tree) -> bool:
    """Whether an operation renews a lock, and is not a repetition within the same second."""
    if not (isinstance(operation, SetMtime) and renews_lock(operation)):
        return False
    lock = tree.find(operation.path)
    return lock is not None and lock.is_directory and lock.mtime < operation.mtime


def _pages_of(operation: Operation, tree: Tree) -> int:
    """Return how many pages a C daemon writes for an operation."""
    entry = tree.find(operation.path) if isinstance(operation, (Write, Rename, SetMtime)) else None
    size_bytes = 0 if entry is None else entry.size
    if isinstance(operation, Write):
        end = operation.offset + len(operation.data)
        size_bytes = end if operation.truncate else max(size_bytes, end)
    return min(CHANGE_PAGES + size_bytes // PAGE_BYTES, CHANGE_PAGES_MAX)
