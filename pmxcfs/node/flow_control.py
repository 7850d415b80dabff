"""Slows local writers to a pace that the C daemons in the cluster can follow.

corosync queues messages for a slow member without limit, and that member's lock renewals wait in
the same queue. A C daemon is paced by its own database, which this daemon does not wait for. And it
acknowledges nothing, so its backlog has to be estimated: each change is a transaction of its own,
which erases the file's old content and writes all of the new one. The unit is a page of SQLite's
write-ahead log.

A change is sent when it fits into two leaky buckets. One has a fixed size and rate, which any host
with a working disk can follow. The other follows this node's disk, which a C daemon here would have
to wait for. All nodes that run this daemon count each other's changes.

While a rename waits, the kernel locks its directory, and HA cannot renew a lock below it. So a
write pays in advance for the rename that usually follows.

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
from pmxcfs.tree.operations import Delete, Operation, Rename, SetMtime, Write
from pmxcfs.tree.tree import Tree

CHANGE_PAGES: Final = 2
"""The cost of a change apart from the file's content."""

RENAME_COPIES: Final = 3
"""A rename erases the file's content, writes it again, and erases that of the replaced file."""

CHANGE_PAGES_MAX: Final = CHANGE_PAGES + (2 + RENAME_COPIES) * FILE_SIZE_BYTES_MAX // PAGE_BYTES

PREPAID_S_MAX: Final = 5.0
"""How long after a write its advance payment is valid."""

BURST_PAGES: Final = 12000.0
"""Twelve small changes for each of 500 migrating guests."""

PAGES_PER_S: Final = 500.0

BACKLOG_S_MAX: Final = 1.5
"""How far a C daemon may fall behind, if its disk is like this node's. The burst itself can make
disks several times as slow as they were when measured."""

UNMEASURED_PAGES_PER_S: Final = 80.0
"""Assumed while the disk has no recent measurement, for example because it is stalled."""

DISK_PAGES_PER_S_MIN: Final = 20.0
"""Leaves room for HA's status files, however slow the disk is."""

MEASURED_S_MAX: Final = 5.0
"""How long a measurement of the disk is valid."""

MEASURE_PERIOD_S: Final = 1.0
MEASURE_FROM_PAGES: Final = 100.0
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
        self.level = max(self.level, min(self.level + pages, level_max))

    def leak(self, pages: float) -> None:
        self.level = max(0.0, self.level - pages)


@value(frozen=True, slots=True)
class _Cost:
    """The pages that a change is charged, and those that are then prepaid for its path."""

    pages: int
    path: bytes
    prepaid: int


@value(frozen=True, slots=True)
class _Waiting:
    """A change that is held back. The one with the lowest ``finish`` is sent next."""

    finish: float
    cost: _Cost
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
        self._prepaid: dict[bytes, tuple[float, int]] = {}  # when, and pages; the oldest first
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
        self._leak()
        cost = self._cost_of(operation)
        is_due = is_due_renewal(operation, self._replica.memdb.tree)
        if is_due or (not self.waiting and self._fits(cost.pages)):
            self._count_own(cost)
            return True
        return False

    def hold(self, ticket: Ticket, operation: Operation, send: Callable[[], None]) -> None:
        """Queue a change that was not admitted. ``send`` is called when it is its turn."""
        cost = self._cost_of(operation)
        # Doubled, so that small changes still pass a large one whose turn has come.
        self.waiting[ticket] = _Waiting(self._virtual_time + 2 * cost.pages, cost, send)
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
                entries = [entry for each in effect.changes for entry in (each.before, each.after)]
                sizes = [entry.size for entry in entries if entry is not None]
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
                if not self._fits(first.cost.pages):
                    self._needs_measuring.set()
                    return
                self._count_own(first.cost)
            self._virtual_time += first.cost.pages / len(self.waiting)
            del self.waiting[ticket]
            first.send()

    def _cost_of(self, operation: Operation) -> _Cost:
        if not isinstance(operation, (Write, SetMtime, Rename, Delete)):
            return _Cost(CHANGE_PAGES, b"", 0)
        erased, written = _content_pages(operation, self._replica.memdb.tree)
        _, prepaid = self._prepaid.get(operation.path, (0.0, 0))
        advance = RENAME_COPIES * written if isinstance(operation, Write) else 0
        due = erased + written + advance - prepaid
        return _Cost(CHANGE_PAGES + max(0, due), operation.path, advance + max(0, -due))

    def _fits(self, pages: int) -> bool:
        has_room = self._any_host.fits(pages) and self._this_disk.fits(pages)
        return has_room or self._own_share.fits(pages)

    def _count_own(self, cost: _Cost) -> None:
        pages = cost.pages
        self._prepaid.pop(cost.path, None)
        if cost.prepaid:
            self._prepaid[cost.path] = self._leaked_s, cost.prepaid
        self._count(pages)
        self._own_share.add(pages, max(self._own_share.capacity, pages))  # a burst is no debt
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
        disk_pages_per_s = UNMEASURED_PAGES_PER_S
        if now_s - self._measured_s < MEASURED_S_MAX:
            disk_pages_per_s = max(self._disk_pages_per_s, DISK_PAGES_PER_S_MIN)
        writers = max(1, len(self._replica.application.members) - len(self.c_members))
        self._any_host.leak(passed_s * PAGES_PER_S)
        self._this_disk.leak(passed_s * disk_pages_per_s)
        self._this_disk.capacity = BACKLOG_S_MAX * disk_pages_per_s
        own_pages_per_s = min(PAGES_PER_S, disk_pages_per_s) / writers
        self._own_share.leak(passed_s * own_pages_per_s)
        self._own_share.capacity = own_pages_per_s
        self._unmeasured_pages = max(0.0, self._unmeasured_pages - passed_s * DISK_PAGES_PER_S_MIN)
        while self._prepaid:
            oldest = next(iter(self._prepaid))
            if now_s - self._prepaid[oldest][0] < PREPAID_S_MAX:
                break
            del self._prepaid[oldest]


_NOBODY: Final[frozenset[Member]] = frozenset()


def is_due_renewal(operation: Operation, tree: Tree) -> bool:
    """Whether an operation renews a lock, and is not a repetition within the same second."""
    if not (isinstance(operation, SetMtime) and renews_lock(operation)):
        return False
    lock = tree.find(operation.path)
    return lock is not None and lock.is_directory and lock.mtime < operation.mtime


def _content_pages(operation: Write | SetMtime | Rename | Delete, tree: Tree) -> tuple[int, int]:
    """Return the pages of content that a C daemon erases for an operation, and that it writes."""
    erased_bytes = written_bytes = _size_of(operation.path, tree)
    if isinstance(operation, Write):
        end = min(operation.offset + len(operation.data), FILE_SIZE_BYTES_MAX)
        written_bytes = end if operation.truncate else max(written_bytes, end)
    elif isinstance(operation, Rename):
        erased_bytes += _size_of(operation.target, tree)
    elif isinstance(operation, Delete):
        written_bytes = 0
    return erased_bytes // PAGE_BYTES, written_bytes // PAGE_BYTES


def _size_of(path: bytes, tree: Tree) -> int:
    entry = tree.find(path)
    return 0 if entry is None else entry.size
