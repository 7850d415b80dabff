"""Decides whether a local change is refused, held or sent. No other module does.

The first row that applies decides:

=============================================  ==================================================
the database has failed                        EIO
the database is unwritable                     EIO, but the release of a lock passes
no quorum, the startup wait, or a newcomer     EACCES
a synchronisation is stuck                     EBUSY, but a renewal is held
too many callers are waiting                   EBUSY, but a renewal passes
the group is not in sync                       held until it is
a rejoin is due, or its path is in doubt       held until the trees have been compared
a C daemon is a member, and the pace is full   held until it has room, but HA's changes pass
it would change the cluster id                 EACCES
it relies on content that was rolled back      EIO
it would exceed a limit of the tree            ENOSPC or EFBIG
it moves a directory that has or gets entries  ENOTEMPTY
=============================================  ==================================================

A save only reaches the gate if this node's disk can take it (``node/save_queue.py``).
Every member applies a change that was sent. Its caller can then still wait:

- for corosync to accept the message (``corosync/sender.py``), and to deliver it (``monitor.py``),
- for another round of the token, if it takes a lock or a VMID (``claims.py``),
- for this node's database (``node/committer.py``),
- for corosync's reload, if it changes corosync.conf (``corosync/config_file.py``).

Before the gate, the mount orders the writes to one file (``fuse/drafts.py``), and validates a
new corosync.conf. docs/limits.md has the limit of each wait.

**The pace** keeps local writers from running ahead of the C daemons in the cluster.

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
from errno import EACCES, EBUSY, EIO, ENOTEMPTY
from typing import Final

from pmxcfs.core.errors import WITHOUT_QUORUM, OperationError
from pmxcfs.core.ids import Member
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Ticket
from pmxcfs.core.tree.entry import is_lock_path
from pmxcfs.core.tree.limits import ANY_WRITE_FITS_BYTES, check_limits
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Operation,
    Rename,
    SetMtime,
    Unlock,
    Write,
)
from pmxcfs.core.tree.paths import CLUSTER_ID, is_ha_state
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.cluster_id import cluster_id_of
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.monitor import Monitor
from pmxcfs.daemon.replication.state_machine import Machine
from pmxcfs.daemon.replication.tree_group import DiskState, TreeApplication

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


log = get_logger("dcdb")

SEND: Final = 0
HOLD: Final = -1

CALLERS_MAX = 512
WAITING_BYTES_MAX = 64 * 1024 * 1024
"""Each waiting request uses memory, and one of the kernel's slots, which reads need too."""

OVERLOAD_LOG_PERIOD_S: Final = 60


class Gate:
    """The rules for local changes, and the changes that they hold.

    Attributes:
        is_newcomer: whether this node has never been in sync with its cluster.
        held: the changes that wait until the group is in sync.
        callers: how many local programs wait for the result of a change, held or sent.
    """

    def __init__(self, application: TreeApplication, machine: Machine, monitor: Monitor) -> None:
        self.is_newcomer = False
        self.held: dict[Ticket, Operation] = {}
        self.pace = Pace(application)
        self.callers = self._callers_bytes = 0
        self._application = application
        self._machine = machine
        self._monitor = monitor
        self._overload_logged_s = -OVERLOAD_LOG_PERIOD_S
        self._new_paths: dict[Ticket, bytes] = {}  # of sent changes; some may have been delivered

    @property
    def is_quorate_and_ready(self) -> bool:
        """Whether corosync has quorum, and this daemon's tree is known to be the cluster's."""
        return self._application.startup_wait.is_complete and not self.is_newcomer

    @property
    def refusal(self) -> int | None:
        """The errno with which all changes currently fail; None if changes are accepted."""
        return EIO if self._application.disk is DiskState.REFUSING else self.release_refusal

    @property
    def release_refusal(self) -> int | None:
        """The same for the release of a lock, which needs no room on the disk."""
        mode = self._machine.core.mode
        if self._application.disk is DiskState.FAILED or mode is Mode.ERROR:
            return EIO
        if not self.is_quorate_and_ready:
            return WITHOUT_QUORUM
        if mode is not Mode.SYNCED and (mode is Mode.VERSION_ERROR or self._monitor.is_stuck):
            return EBUSY
        return None

    def admit(self, ticket: Ticket, operation: Operation, now_s: int, is_new: bool) -> int:
        """Return ``SEND``, ``HOLD`` or an errno. A held change comes again, without ``is_new``."""
        refusal = self.refusal
        pace = self.pace
        if refusal is not None and is_lock_release(operation):
            refusal = self.release_refusal
        # HA fences a node that cannot renew its lock. A held renewal blocks no directory, and gets
        # through even if a stuck group only works for a moment. The kernel sends one for each lock.
        is_exempt = is_lock_upkeep(operation, self._application.memdb.tree)
        is_stuck = refusal == EBUSY and not self._machine.mode.is_final
        if refusal is not None and not (is_stuck and is_exempt):
            return refusal
        if is_new and not is_exempt and self._refuses_overload(operation, now_s):
            return EBUSY
        # Sending while the group is not in sync would let the trees of C daemons diverge. A new
        # operation must also not overtake the messages that were resent to new members.
        if not self._machine.may_send or self._is_in_doubt(operation):
            self.held[ticket] = operation
            return HOLD
        # HA saves its status between two renewals.
        is_paced = bool(pace.c_members) and not (is_exempt or is_ha_state(operation.path))
        if is_paced and not pace.admit(ticket, operation, is_new):
            return HOLD
        return self._check_content(operation, now_s) or self._check_names(ticket, operation)

    def take_held(self) -> list[tuple[Ticket, Operation]]:
        """Return the held changes in order, if ``admit`` may decide otherwise by now."""
        self.held = {**self.pace.take_held(), **self.held}
        if self.refusal is None and not self._machine.may_send:
            return []
        held, self.held = self.held, {}
        return list(held.items())

    def withdraw(self, ticket: Ticket) -> bool:
        """Remove a held change; return false if it has been sent."""
        return (self.held.pop(ticket, None) or self.pace.held.pop(ticket, None)) is not None

    def count_caller(self, operation: Operation, step: int) -> None:
        """Record that a program begins to wait for its result (1), or has stopped waiting (-1)."""
        self.callers += step
        self._callers_bytes += step * _data_bytes(operation)

    def _is_in_doubt(self, operation: Operation) -> bool:
        unapplied = self._application.unapplied
        return unapplied.is_in_doubt and (
            unapplied.is_due or unapplied.concerns(operation, self._application.memdb.tree)
        )

    def _refuses_overload(self, operation: Operation, now_s: int) -> bool:
        size_bytes = self._callers_bytes + _data_bytes(operation)
        if self.callers < CALLERS_MAX and size_bytes <= WAITING_BYTES_MAX:
            return False
        steady_s = self._application.memdb.locks.steady_s(now_s)
        if steady_s - self._overload_logged_s >= OVERLOAD_LOG_PERIOD_S:
            self._overload_logged_s = steady_s
            log.warning(
                "too many local changes are waiting for corosync: refusing further ones with EBUSY",
                count=self.callers,
            )
        return True

    def _check_content(self, operation: Operation, now_s: int) -> int:
        memdb = self._application.memdb
        reverted = self._application.reverted
        tree = memdb.tree
        target = operation.target if isinstance(operation, Rename) else b""
        if CLUSTER_ID in (operation.path, target) and self._protects_cluster_id(operation, tree):
            return EACCES
        if (reverted.files or reverted.rewrites) and reverted.refuses(
            tree, operation, memdb.locks.steady_s(now_s)
        ):
            log.warning(
                "refused a write or rename: it depends on an earlier write to the file, which a "
                "synchronisation has rolled back",
                operation=type(operation).__name__,
                path=operation.path.decode(errors="replace"),
            )
            return EIO
        is_creating_write = isinstance(operation, Write) and operation.creates
        adds_entry = is_creating_write or isinstance(operation, (Create, Mkdir))
        if adds_entry or tree.content_size_bytes > ANY_WRITE_FITS_BYTES:
            try:
                check_limits(tree, operation)
            except OperationError as error:
                return error.errno
        return SEND

    def _protects_cluster_id(self, operation: Operation, tree: Tree) -> bool:
        cluster_id = self._application.cluster_id
        entry = tree.find(CLUSTER_ID)
        is_directory = entry is not None and entry.is_directory
        is_removal = isinstance(operation, (Delete, Rename)) and operation.path == CLUSTER_ID
        if is_removal and (is_directory or cluster_id.is_removable):
            return False
        return cluster_id.random_bytes is not None or cluster_id_of(tree) is not None

    def _check_names(self, ticket: Ticket, operation: Operation) -> int:
        """Refuse to move a directory that will not be empty, and note the path of a new entry.

        That rename would fail, but remove its target, whose row a C daemon keeps in its database.
        """
        if isinstance(operation, Rename):
            if self._will_have_entries(operation.path):
                return ENOTEMPTY
            self._note_new_path(ticket, operation.target)
        elif isinstance(operation, (Create, Mkdir)):
            self._note_new_path(ticket, operation.path)
        return SEND

    def _note_new_path(self, ticket: Ticket, path: bytes) -> None:
        if len(self._new_paths) > CALLERS_MAX:
            self._forget_delivered()
        self._new_paths[ticket] = path

    def _forget_delivered(self) -> None:
        paths = self._new_paths
        awaited = self._machine.core.callers.ticket_of.values()
        self._new_paths = {ticket: paths[ticket] for ticket in awaited if ticket in paths}

    def _will_have_entries(self, path: bytes) -> bool:
        tree = self._application.memdb.tree
        entry = tree.find(path)
        if entry is None or not entry.is_directory or is_lock_path(path):  # a lock gives EACCES
            return False
        self._forget_delivered()
        return tree.has_children(entry.inode) or any(
            new.startswith(path + b"/") for new in self._new_paths.values()
        )


def is_lock_upkeep(operation: Operation, tree: Tree) -> bool:
    """Whether a change renews a lock, or removes one without an owner.

    A repetition within the same second is no renewal.
    """
    if isinstance(operation, SetMtime) and operation.mtime and is_lock_path(operation.path):
        lock = tree.find(operation.path)
        return lock is None or lock.mtime != operation.mtime
    return isinstance(operation, Unlock)


def is_lock_release(operation: Operation) -> bool:
    """Whether a change removes a lock."""
    return isinstance(operation, (Delete, Unlock)) and is_lock_path(operation.path)


def _data_bytes(operation: Operation) -> int:
    return len(operation.data) if isinstance(operation, Write) else 0
