"""Keeps local writers from running ahead of the C daemons in the cluster.

corosync queues messages for a slow member without limit, and that member's lock renewals wait in
the same queue. A C daemon acknowledges nothing. It is safe for its peers because it waits for its
own database, in which each change is a transaction. So while one is a member, this node does the
same work (``node/pacer.py``), and only a few of its changes may be *outstanding*: sent, but not
stored yet. That is a window, in which the local database gives the acknowledgements.

Each kind of operation has its own window. While a rename waits, the kernel locks its directory, and
HA cannot renew a lock below it. So it must not queue behind the writes. They wait for it instead,
so that programs which save files wait in their writes, and lock no directory.

The first row that applies decides. ``node/pacer.py`` has the steps of a round.

=========================================================================  ==========
if                                                                         the change
=========================================================================  ==========
it is a lock's first renewal in this second, or a status file of HA        passes
its window is empty                                                        passes
its window is full                                                         is held
as many changes are outstanding as the last round has released per second  is held
the round is in step 2 or 3, and no C daemon writes                        is held
none of these                                                              passes
=========================================================================  ==========

Source: docs/formats.md, "Flow control".
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Final

from pmxcfs.core.ids import Member
from pmxcfs.core.storage.effects import Ticket
from pmxcfs.core.tree.operations import Create, Operation, Rename, Write
from pmxcfs.daemon.replication.tree_group import TreeApplication

WINDOW_BYTES: Final = 256 * 1024
ROW_BYTES: Final = 8 * 1024
"""A change counts this and the size of its file. The paced nodes share the window equally."""

CHANGES_MIN: Final = 3
"""How many changes may be outstanding after a pause, and on the slowest disk."""

ROOM_PER_WRITE: Final = 3
"""Each outstanding write lets this many creates and renames pass. A save needs only one of each,
but then the kernel's queue for a directory would never get shorter."""

_NOBODY: Final[frozenset[Member]] = frozenset()


class Pace:
    """The windows of outstanding changes, and the changes that wait for room in them.

    Attributes:
        fsync_members: returns the members of the fsync group, which the C daemon never joins.
            Nothing is paced until a ``Pacer`` has set it.
        outstanding: the kind and the size of each change.
        changes_max: with this many outstanding, each window takes only one change. On a slow
            disk, full windows would be a backlog of a minute.
        is_storing: whether the database works or rests. Each window then takes only one change:
            a busy writer would compete with that thread for the GIL, which slows both.
        credit_bytes: what the C daemons' changes earned between the last two releases. Held changes
            of this size pass together, since a C daemon serves its programs in parallel.
        delayed: how many changes have been held since the start.
    """

    def __init__(self, application: TreeApplication) -> None:
        self.fsync_members: Callable[[], Collection[Member]] | None = None
        self.outstanding: dict[Ticket, tuple[type, int]] = {}
        self.held: dict[Ticket, Operation] = {}
        self.delayed = self.credit_bytes = 0
        self.changes_max = CHANGES_MIN
        self.is_storing = False
        self._application = application
        self._group_without_c = _NOBODY
        self._used_bytes: dict[type, int] = {}
        self._counts: Counter[type] = Counter()
        self._held_paths: set[bytes] = set()

    @property
    def c_members(self) -> frozenset[Member]:
        """The other members that have sent no extension message, and are not in the fsync group."""
        application = self._application
        group = application.members
        if group is self._group_without_c or self.fsync_members is None:
            return _NOBODY
        ours = application.extension_senders
        others = group.difference(ours, self.fsync_members(), [application.me])
        if not others:
            self._group_without_c = group
        return others

    def admit(self, ticket: Ticket, operation: Operation, is_new: bool) -> bool:
        """Count a change as outstanding and return true, or else hold it."""
        kind = type(operation)
        paths = [operation.path]
        if isinstance(operation, Rename):
            paths.append(operation.target)
        own_bytes = self._used_bytes.get(kind, 0)
        used_bytes = own_bytes + (self._used_bytes.get(Rename, 0) if kind is Write else 0)
        nodes = len(self._application.members) - len(self.c_members)
        takes_one = self.is_storing or len(self.outstanding) >= self.changes_max
        is_full = used_bytes > 0 if takes_one else used_bytes * nodes >= WINDOW_BYTES
        is_full &= is_new or used_bytes >= self.credit_bytes
        if kind in (Create, Rename):
            is_full &= self._counts[kind] > ROOM_PER_WRITE * self._counts[Write]
        # Changes name their file by its path, so those of one path must stay in order.
        if is_full or not self._held_paths.isdisjoint(paths):
            self.held[ticket] = operation
            self._held_paths.update(paths)
            if is_new:
                self.delayed += 1
            return False
        entry = self._application.memdb.tree.find(operation.path)
        end = operation.offset + len(operation.data) if isinstance(operation, Write) else 0
        size_bytes = ROW_BYTES + max(end, 0 if entry is None else entry.size)
        self.outstanding[ticket] = kind, size_bytes
        self._used_bytes[kind] = own_bytes + size_bytes
        self._counts[kind] += 1
        return True

    def release(self, tickets: Iterable[Ticket]) -> None:
        """Free the room of outstanding changes."""
        self.is_storing = False
        for ticket in tickets:
            kind, size_bytes = self.outstanding.pop(ticket)
            self._used_bytes[kind] -= size_bytes
            self._counts[kind] -= 1

    def take_held(self) -> dict[Ticket, Operation]:
        """Remove and return the held changes."""
        held, self.held, self._held_paths = self.held, {}, set()
        return held
