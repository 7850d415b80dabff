"""One node's tree with its guests, locks and counters, and how each operation changes them.

All nodes must validate and apply an operation in exactly the same way. ``Memdb.apply`` calls the
operation's function, which returns 0, or the number of bytes for a write. If a check fails, it
raises OperationError and changes nothing. The order of the checks is part of the protocol, since
the first one that fails determines the error.

Source: docs/formats.md, "Operations" and "Locks".
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from copy import copy
from errno import EACCES, EEXIST, EFBIG, EINVAL, ENOENT, ENOTDIR, ENOTEMPTY
from typing import Any, Final

from pmxcfs.core.errors import OperationError, StorageError
from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import (
    LOCK_DIRECTORY,
    ROOT_INODE,
    Change,
    Entry,
    EntryType,
    Inode,
    is_lock_path,
    split,
)
from pmxcfs.core.tree.guests import BELOW_NODES, GuestList, parse_guest_path
from pmxcfs.core.tree.index import entry_checksum
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.locks import LockTable
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Operation,
    Rename,
    SetMtime,
    Unlock,
    UnlockRequest,
    Write,
)
from pmxcfs.core.tree.tree import Tree

OBSERVED_PATHS = (
    b"corosync.conf",
    b"corosync.conf.new",
    b"cluster-id",
    b"storage.cfg",
    b"multipath.cfg",
    b"multipath-overrides.conf",
    b"user.cfg",
    b"domains.cfg",
    b"notifications.cfg",
    b"priv/notifications.cfg",
    b"priv/shadow.cfg",
    b"priv/acme/plugins.cfg",
    b"priv/tfa.cfg",
    b"priv/token.cfg",
    b"priv/wg-keys.cfg",
    b"datacenter.cfg",
    b"vzdump.cron",
    b"vzdump.conf",
    b"jobs.cfg",
    b"ha/crm_commands",
    b"ha/manager_status",
    b"ha/resources.cfg",
    b"ha/rules.cfg",
    b"ha/groups.cfg",
    b"ha/fence.cfg",
    b"status.cfg",
    b"replication.cfg",
    b"ceph.conf",
    b"sdn/vnets.cfg",
    b"sdn/zones.cfg",
    b"sdn/controllers.cfg",
    b"sdn/subnets.cfg",
    b"sdn/ipams.cfg",
    b"sdn/mac-cache.json",
    b"sdn/pve-ipam-state.json",
    b"sdn/dns.cfg",
    b"sdn/fabrics.cfg",
    b"sdn/route-maps.cfg",
    b"sdn/prefix-lists.cfg",
    b"sdn/.running-config",
    b"virtual-guest/cpu-models.conf",
    b"virtual-guest/profiles.cfg",
    b"virtual-guest/used-guest-ids",
    b"firewall/cluster.fw",
    b"mapping/directory.cfg",
    b"mapping/pci.cfg",
    b"mapping/usb.cfg",
)
"""The files that have a change counter, in the order in which ``.version`` lists them."""


class ChangeCounters:
    """Counts the changes to each well-known file in ``OBSERVED_PATHS``, within this process.

    The counters are unsigned 32-bit numbers.

    Attributes:
        count_of: the counts by path, in the order of ``OBSERVED_PATHS``.
        total: how often any of them has changed.
        text: their part of ``.version``, cached until the next change.

    Source: docs/formats.md, "Change counters".
    """

    def __init__(self) -> None:
        self.count_of = dict.fromkeys(OBSERVED_PATHS, 0)
        self.total = 0
        self.text: str | None = None

    def bump(self, path: bytes) -> None:
        """Increment the change counter of a path, if that exact path is in ``OBSERVED_PATHS``."""
        if path in self.count_of:
            self.count_of[path] = (self.count_of[path] + 1) % 2**32
            self.total = self.total + 1
            self.text = None

    def bump_all(self) -> None:
        """Increment the change counters of all files in ``OBSERVED_PATHS``.

        Call this when the tree was loaded, replaced or rolled back, since any file may have
        changed. Readers of ``.version`` then reload these files.
        """
        for path in OBSERVED_PATHS:
            self.bump(path)


class Workspace:
    """The context of one operation: the tree, its derived state, and the changes made so far.

    ``version``, ``writer`` and ``time`` are stored in every changed entry and in the root.
    ``now_s`` is this node's clock, used to measure the age of locks.

    Source: docs/formats.md, "Operations".
    """

    def __init__(
        self, tree: Tree, guests: GuestList, locks: LockTable, counters: ChangeCounters
    ) -> None:
        self.tree = tree
        self.guests = guests
        self.locks = locks
        self.counters = counters
        self.version = self.writer = self.time = self.now_s = 0
        self.changes: list[Change] = []

    def require_entry(self, path: bytes) -> Entry:
        """Return the entry at a path; raise OperationError with ENOENT if there is none."""
        entry = self.tree.find(path)
        if entry is None:
            raise OperationError(ENOENT)
        return entry

    def resolve_parent(self, path: bytes) -> tuple[bytes, Inode, bytes]:
        """Split a path into its parent directory's path and inode, and its last component.

        Raises:
            OperationError: ENOENT or ENOTDIR for the directory, EACCES for an invalid name.
        """
        directory, _, name = path.rpartition(b"/")
        if not name or directory.endswith(b"/"):
            directory, name = split(path)
        parent = self.tree.find(directory)
        if parent is None:
            raise OperationError(ENOENT)
        if parent.type is not EntryType.DIRECTORY:
            raise OperationError(ENOTDIR)
        if name in (b"", b".", b".."):
            raise OperationError(EACCES)
        return directory, parent.inode, name

    def remove(self, entry: Entry) -> None:
        """Remove an entry from the tree, and record the change."""
        self.changes.append(Change(self.tree.remove(entry.inode), None))

    def finish(self, mtime: int, stored: Entry | None = None) -> None:
        """Complete an operation: store its new or changed entry, if any, and update the root.

        ``mtime`` becomes the root's mtime. ``stored`` is put into the tree as it is.
        """
        if stored is not None:
            self.changes.append(Change(self._put(stored), stored))
        directory = EntryType.DIRECTORY
        root = Entry(ROOT_INODE, ROOT_INODE, self.version, self.writer, mtime, directory, b"")
        self.changes.append(Change(self._put(root), root))

    def _put(self, entry: Entry) -> Entry | None:
        return self.tree.put(entry)


class _DryWorkspace(Workspace):
    """Only records the changes. That suffices, since no operation reads what it has changed."""

    def remove(self, entry: Entry) -> None:
        self.changes.append(Change(entry, None))

    def _put(self, entry: Entry) -> Entry | None:
        return self.tree.get(entry.inode)


def create(work: Workspace, operation: Create) -> int:
    """Make an empty file."""
    _, parent, name = work.resolve_parent(operation.path)
    guest = parse_guest_path(operation.path)
    if guest is not None and work.guests.conflicts_with(guest):
        raise OperationError(EEXIST)
    existing = work.tree.child(parent, name)
    if existing is not None:
        raise OperationError(ENOTDIR if existing.is_directory else EEXIST)
    work.finish(work.time, _new_entry(work, parent, EntryType.FILE, name))
    work.counters.bump(operation.path)
    if guest is not None:
        work.guests.register(guest)
    return 0


def write(work: Workspace, operation: Write) -> int:
    """Write data to a file; return the number of bytes."""
    path = operation.path
    if operation.offset + len(operation.data) > FILE_SIZE_BYTES_MAX:
        raise OperationError(EFBIG)
    _, parent, name = work.resolve_parent(path)
    guest = parse_guest_path(path) if path.startswith(BELOW_NODES) else None
    if guest is not None and work.guests.conflicts_with(guest):
        raise OperationError(EEXIST)
    entry = work.tree.child(parent, name)
    if entry is None:
        if not operation.creates:
            raise OperationError(ENOENT)
        entry = _new_entry(work, parent, EntryType.FILE, name)
    if entry.type is EntryType.DIRECTORY:
        raise OperationError(ENOTDIR)
    size, data = content_after_write(entry.data, operation)
    version = work.version
    type_ = EntryType.FILE
    written = Entry(entry.inode, parent, version, work.writer, work.time, type_, name, size, data)
    work.finish(work.time, written)
    work.counters.bump(path)
    if guest is not None:
        work.guests.register(guest)
    return len(operation.data)


def mkdir(work: Workspace, operation: Mkdir) -> int:
    """Make an empty directory; in ``priv/lock``, this acquires a cluster lock."""
    directory, parent, name = work.resolve_parent(operation.path)
    if work.tree.child(parent, name) is not None:
        raise OperationError(EEXIST)
    entry = _new_entry(work, parent, EntryType.DIRECTORY, name)
    work.finish(work.time, entry)
    if directory == LOCK_DIRECTORY:
        work.locks.start(operation.path, entry, work.now_s)
    return 0


def set_mtime(work: Workspace, operation: SetMtime) -> int:
    """Set the mtime of an entry and of the root. If the entry is a lock, this refreshes it."""
    directory, parent, name = work.resolve_parent(operation.path)
    entry = work.tree.child(parent, name)
    if entry is None:
        raise OperationError(ENOENT)
    stamped = entry.stamped(work.version, work.writer, operation.mtime)
    if directory == LOCK_DIRECTORY and entry.type is EntryType.DIRECTORY:
        work.locks.refresh(operation.path, entry, stamped, work.now_s)
    work.finish(operation.mtime, stamped)
    work.counters.bump(operation.path)
    return 0


def delete(work: Workspace, operation: Delete | Unlock) -> int:
    """Remove a file or an empty directory."""
    path = operation.path
    entry = work.require_entry(path)
    if entry.inode == ROOT_INODE:
        raise OperationError(EACCES)
    if work.tree.has_children(entry.inode):
        raise OperationError(ENOTEMPTY)
    work.remove(entry)
    work.finish(work.time)
    work.counters.bump(path)
    if entry.is_directory:
        work.locks.drop(path)
    # Unregister by VMID alone, and for directories too: the guest list decides later conflicts, so
    # it must be the same as in the C daemon.
    guest = parse_guest_path(path)
    if guest is not None:
        work.guests.unregister(guest.vmid)
    return 0


def _new_entry(work: Workspace, parent: Inode, type_: EntryType, name: bytes) -> Entry:
    version = work.version
    return Entry(Inode(version), parent, version, work.writer, work.time, type_, name)


def content_after_write(old: bytes, operation: Write) -> tuple[int, bytes]:
    """Return the size and content of a file after applying a write to its content ``old``.

    If a truncation extends an empty file, the file gets a size but no content, as in the C daemon
    9.1.6. Only the logs of earlier releases have such a write: see ``replication/unapplied.py``.
    """
    offset, new = operation.offset, operation.data
    end = offset + len(new)
    if not old and not new:
        return end, b""
    kept = old if offset == len(old) else old[:offset]  # compiled code copies even a full slice
    data = kept.ljust(offset, b"\0") + new
    if end < len(old) and not operation.truncate:
        data += old[end:]
    return len(data), data


def rename(work: Workspace, operation: Rename) -> int:
    """Move a file or an empty directory, replacing any entry at the destination.

    Renaming an entry to itself does nothing. Moving a directory into itself gives EINVAL.
    """
    source = work.require_entry(operation.path)
    _check_source(work, source, operation)
    target = work.tree.find(operation.target)
    parent = _check_target(work, target, operation.target)
    # The kernel never requests the next two cases, but a message from another node could.
    if target is not None and target.inode == source.inode:
        return 0
    if parent == source.inode:
        raise OperationError(EINVAL)
    if work.tree.has_children(source.inode):
        raise OperationError(ENOTEMPTY)
    if target is not None:
        _remove_target(work, target, operation.target)
    work.counters.bump(operation.path)
    work.counters.bump(operation.target)
    name = split(operation.target)[1]
    version = work.version
    size = source.size
    data = source.data
    moved = Entry(
        source.inode, parent, version, work.writer, work.time, source.type, name, size, data
    )
    work.finish(work.time, moved)
    if not source.is_directory:
        _move_guest(work, operation)
    return 0


def _check_source(work: Workspace, source: Entry, operation: Rename) -> None:
    if source.inode == ROOT_INODE:
        raise OperationError(EACCES)
    if not source.is_directory and _would_conflict(work, operation):
        raise OperationError(EEXIST)
    if source.is_directory and is_lock_path(operation.path):
        raise OperationError(EACCES)


def _would_conflict(work: Workspace, operation: Rename) -> bool:
    """Whether a rename would create a guest configuration with a VMID that another guest has.

    Moving ``100.conf`` to another node is no conflict, since it stays the same guest.
    """
    target = parse_guest_path(operation.target)
    if target is None or not work.guests.conflicts_with(target):
        return False
    source = parse_guest_path(operation.path)
    return source is None or source.vmid != target.vmid


def _check_target(work: Workspace, target: Entry | None, path: bytes) -> Inode:
    """Return the inode of the directory that a rename moves an entry into.

    Raise OperationError if that directory does not exist, or if ``target``, the entry now at the
    destination, cannot be replaced.
    """
    if target is None:
        directory = work.require_entry(split(path)[0])
        if not directory.is_directory:
            raise OperationError(ENOTDIR)
        return directory.inode
    if target.inode == ROOT_INODE:
        raise OperationError(EACCES)
    if work.tree.has_children(target.inode):
        raise OperationError(ENOTEMPTY)
    return target.parent


def _remove_target(work: Workspace, target: Entry, path: bytes) -> None:
    work.remove(target)
    if target.is_directory:
        work.locks.drop(path)


def _move_guest(work: Workspace, operation: Rename) -> None:
    source = parse_guest_path(operation.path)
    target = parse_guest_path(operation.target)
    if source is not None:
        work.guests.unregister(source.vmid)
    if target is not None:
        work.guests.register(target)


def expired_lock(work: Workspace, request: UnlockRequest) -> Unlock | None:
    """Handle a request to release a lock: return an Unlock operation if it has expired, else None.

    The tree is not changed. Only the member with the lowest node id may send the returned
    operation.
    """
    lock = _matching_lock(work, request)
    # ``has_expired`` also starts the timer of a lock that is new or has changed.
    if lock is None or not work.locks.has_expired(request.path, lock, work.now_s):
        return None
    return Unlock(request.path, request.checksum)


def unlock(work: Workspace, operation: Unlock) -> int:
    """Delete an expired lock, unless the lock has changed since its release was requested."""
    is_named = _matching_lock(work, operation) is not None
    return delete(work, operation) if is_named else 0


def _matching_lock(work: Workspace, named: UnlockRequest | Unlock) -> Entry | None:
    """Return the lock at ``named.path`` if its checksum is ``named.checksum``, otherwise None."""
    entry = work.tree.find(named.path) if is_lock_path(named.path) else None
    if entry is None or not entry.is_directory or entry_checksum(entry) != named.checksum:
        return None
    return entry


PERFORM: Final[dict[type[Operation], Callable[[Workspace, Any], int]]] = {
    Write: write,
    SetMtime: set_mtime,
    Create: create,
    Mkdir: mkdir,
    Delete: delete,
    Rename: rename,
    Unlock: unlock,
}
"""The handler of each operation type. An UnlockRequest changes nothing; see ``expired_lock``."""


@value(slots=True, unsafe_hash=True)
class Outcome:
    """The result of an operation on the tree.

    ``result`` is zero, a number of bytes, or a negative errno. ``changes`` are in the order in
    which they were made, and end with the change of the root entry. A failed operation has no
    changes. ``expired`` is set if an UnlockRequest has found an expired lock: it is the Unlock
    operation that the member with the lowest node id must then send.
    """

    result: Final[int]
    changes: Final[tuple[Change, ...]]
    expired: Final[Unlock | None]

    def __init__(
        self, result: int, changes: tuple[Change, ...] = (), expired: Unlock | None = None
    ) -> None:
        self.result = result
        self.changes = changes
        self.expired = expired


class Memdb:
    """A node's in-memory state: the tree, its guest list, lock timers and file change counters.

    In all methods, ``now_s`` is this node's wall-clock time in seconds.

    Attributes:
        tree: the current tree. Do not cache it: the method ``replace`` swaps it for a new object.

    Raises:
        StorageError: the loaded tree has a duplicate VMID, or a file where a guest configuration
            directory should be.

    Source: docs/formats.md, "Operations".
    """

    _work: Workspace

    def __init__(self, tree: Tree, now_s: int) -> None:
        self.guests = GuestList()
        self.locks = LockTable()
        self.counters = ChangeCounters()
        self._unused_counters = ChangeCounters()
        self.replace(tree, now_s)

    def apply(self, operation: Operation, writer: int, time: int, now_s: int) -> Outcome:
        """Apply a file operation to the tree; if it is refused, the result is a negative errno.

        Args:
            operation: its values must fit into a message: offset and mtime are unsigned 32-bit.
            writer: the node id of the member that sent the operation; 0 in standalone mode.
            time: that member's clock, in seconds since 1970. It becomes the mtime, unless the
                operation sets one explicitly.
            now_s: this node's own clock, in seconds. It is only used to measure the age of locks.
        """
        work = self._work
        work.version = self.tree.root.version + 1
        work.changes = []
        work.writer = writer
        work.time = time
        work.now_s = now_s
        if isinstance(operation, UnlockRequest):
            return Outcome(0, expired=expired_lock(work, operation))
        try:
            result = PERFORM[type(operation)](work, operation)
        except OperationError as refusal:
            result = -refusal.errno
        return Outcome(result, tuple(work.changes))

    def preview(self, operation: Operation, writer: int, now_s: int) -> tuple[Change, ...]:
        """Return the changes that ``apply`` would make at this time, and change nothing."""
        work = self._work
        paths = [operation.path]
        if isinstance(operation, Rename):
            paths.append(operation.target)
        guests = self.guests.excerpt(paths)
        self._work = _DryWorkspace(self.tree, guests, LockTable(), self._unused_counters)
        changes = self.apply(operation, writer, now_s, now_s).changes
        self._work = work
        return changes

    def replace(self, tree: Tree, now_s: int) -> None:
        """Replace the tree with one that was loaded, or received in a synchronisation.

        Raises:
            StorageError: a VMID is duplicated, or a guest directory is a file. Nothing changes.
        """
        guests = copy(self.guests)
        guests.rebuild(tree)
        self.tree = tree
        self.guests = guests
        self._work = Workspace(tree, guests, self.locks, self.counters)
        self._note_replacement(now_s)

    def redo(self, changes: Sequence[Change], now_s: int) -> None:
        """Apply recorded changes of entries, as after a crash."""
        self.tree.redo(changes)
        # Messages of the C daemon can give the same VMID to two guests, which is only refused when
        # the tree is loaded. The list is then complete except for the duplicate.
        with suppress(StorageError):
            self.guests.rebuild(self.tree)
        self._note_replacement(now_s)

    def _note_replacement(self, now_s: int) -> None:
        self.counters.bump_all()
        self.locks.rebuild(_locks_of(self.tree), now_s)


def _locks_of(tree: Tree) -> Iterator[tuple[bytes, Entry]]:
    """Yield the path and entry of every lock: the directories in ``priv/lock``."""
    directory = tree.find(LOCK_DIRECTORY)
    if directory is None:
        return
    for entry in tree.children(directory.inode):
        if entry.is_directory:
            yield LOCK_DIRECTORY + b"/" + entry.name, entry


@value(slots=True, unsafe_hash=True)
class AppliedMessage:
    """A file operation message that was applied to the tree, recorded so that it can be replayed.

    ``version``, ``root_writer`` and ``root_mtime`` are those of the root before the change, and
    identify that state of the tree. ``writer`` and ``time`` are the sender and its UNIX time.
    """

    version: Final[int]
    root_writer: Final[int]
    root_mtime: Final[int]
    writer: Final[int]
    time: Final[int]
    subtype: Final[int]
    payload: Final[bytes]

    def __init__(
        self,
        version: int,
        root_writer: int,
        root_mtime: int,
        writer: int,
        time: int,
        subtype: int,
        payload: bytes,
    ) -> None:
        self.version = version
        self.root_writer = root_writer
        self.root_mtime = root_mtime
        self.writer = writer
        self.time = time
        self.subtype = subtype
        self.payload = payload

    def follows(self, root: Entry) -> bool:
        """Whether ``root`` is the tree's root entry from just before this message was applied."""
        return (self.version, self.root_writer, self.root_mtime) == (
            root.version,
            root.writer,
            root.mtime,
        )
