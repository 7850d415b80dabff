"""The file system operations, served from the in-memory file tree, virtual files and open files.

Requests identify files and directories by FUSE node id (``inode_table``). Read-only requests are
plain functions. Requests that may have to wait are coroutines. Those that change something also
receive the caller's pid. An OperationError becomes the request's errno. Requests that are not
implemented here get ENOSYS, so links and devices cannot be created. For flush and access, the
kernel treats ENOSYS as success.

Each change identifies its file by path, and is sent to all cluster nodes, which apply it. Any
operation that would trigger a bug in the C daemon is refused here, or replaced by an equivalent
one.
"""

import stat
from collections.abc import Callable, Sequence
from dataclasses import replace
from errno import (
    EACCES,
    EFBIG,
    EINVAL,
    EIO,
    EISDIR,
    ENAMETOOLONG,
    ENOENT,
    ENOSYS,
    ENOTDIR,
    ENOTEMPTY,
)

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.entry import Entry, EntryType, is_lock_path
from pmxcfs.core.tree.guests import is_guest_directory, parse_guest_path
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX, NAME_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Operation, Rename, SetMtime, Write
from pmxcfs.core.tree.paths import COROSYNC_CONF, DEBUG_FILE
from pmxcfs.core.tree.state import content_after_write
from pmxcfs.daemon.fuse.attributes import (
    ROOT_ID,
    AttributeChanges,
    InodeId,
    Stat,
    StatVfs,
    check_mode,
    check_owner,
    check_portable,
    is_temporary_mode,
    statvfs_of,
)
from pmxcfs.daemon.fuse.descriptors import Descriptors, content_of
from pmxcfs.daemon.fuse.drafts import Drafts, InFlight
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.inodes import Directory, Draft, File
from pmxcfs.daemon.fuse.invalidation import Invalidator
from pmxcfs.daemon.fuse.listings import Listings
from pmxcfs.daemon.history.author_tracker import AuthorTracker
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.process.counters import RequestCounts
from pmxcfs.daemon.virtual_files import VirtualFile, VirtualObject


class PmxcfsOperations:
    """The file system, with a method for each kind of request.

    Args:
        virtual: the virtual files and links of the root directory, in the order they are listed.
        ignores_chmod: whether every chmod and chown succeeds, and changes nothing.
        is_strict: whether calls that the C daemon refuses are refused too.

    Attributes:
        inodes: maps the FUSE node ids that were given to the kernel to files and directories.
        cache: must be told of each change of the tree.
        descriptors: the open files.
        listings: the open directories.
        drafts: the temporary files of saves, which only this mount has.
        requests: statistics about the FUSE requests served.
        authors: records which local process changed a file or took a lock, for the change history
            and the status report; None disables this.
    """

    def __init__(
        self,
        driver: Driver,
        virtual: Sequence[VirtualObject],
        *,
        gid: int,
        ignores_chmod: bool = False,
        is_strict: bool = False,
    ) -> None:
        self.inodes = InodeTable(driver.replica, virtual, gid)
        self.cache = Invalidator(self.inodes)
        self.descriptors = Descriptors(self.inodes)
        self.listings = Listings(self.inodes)
        self.requests = RequestCounts()
        self.authors: AuthorTracker | None = None
        self.is_strict = is_strict
        self.driver = driver
        self._ignores_chmod = ignores_chmod
        self._in_flight = InFlight()
        self.drafts = Drafts(self.inodes, driver.replica, self._in_flight, self._change)

    # Names and attributes

    def lookup(self, parent: InodeId, name: bytes) -> Stat | None:
        """Look up a name in a directory. If it is missing, return None instead of an error."""
        return self.inodes.lookup(self.inodes.directory(parent), name)

    def must_delay_lookup(self, parent: InodeId, name: bytes) -> bool:
        """Whether the name is that of a status file that another program may be copying."""
        file = self.inodes.status_file(name) if parent == ROOT_ID else None
        return file is not None and self.descriptors.is_pinned(file)

    async def delayed_lookup(self, name: bytes) -> Stat:
        """Look up a pinned status file. If it has changed, first wait for the end of its pins."""
        file = self.inodes.status_file(name)
        assert file is not None
        assert isinstance(file.virtual, VirtualFile)
        if file.virtual.read() != file.entry.data:
            await self.descriptors.unpinned(file)
        found = self.lookup(ROOT_ID, name)
        assert found is not None, "status files always exist"
        return found

    def getattr(self, number: InodeId) -> Stat:
        """Return the attributes of an inode."""
        inode = self.inodes.get(number)
        if isinstance(inode, File) and inode.virtual and not self.descriptors.is_pinned(inode):
            self.inodes.regenerate(inode)
        return self.inodes.attributes_for_getattr(inode)

    async def setattr(self, number: InodeId, wanted: AttributeChanges, caller: int) -> Stat:
        """Set the size and the mtime. Changes of mode and owner can succeed, but have no effect.

        The access time is ignored, and so is a new mtime for the root directory.
        """
        inode = self.inodes.get(number)
        file = inode if isinstance(inode, File) else None
        if isinstance(inode, Draft):
            await self.drafts.publish(inode)
        if self.is_strict:
            check_portable(inode.path, self.inodes.attributes(inode), wanted)
        if not self._ignores_chmod:
            if wanted.mode is not None:
                shown = self.inodes.attributes(inode)
                mode = stat.S_IMODE(wanted.mode)
                is_temporary_file = file is not None and file.is_temporary_file
                check_mode(inode.path, shown, mode, is_temporary_file=is_temporary_file)
            if wanted.uid is not None or wanted.gid is not None:
                check_owner(self.inodes.attributes(inode), wanted.uid, wanted.gid)
        if wanted.size is not None and file is not None:
            await self._truncate(file, wanted.size, caller)
        # Do not fail for the root: programs that restore a whole tree set its mtime at the end.
        # A truncation sets the mtime itself, and a second change could be refused after it is made.
        if wanted.mtime_s is not None and wanted.size is None and number != ROOT_ID:
            mtime_s = wanted.mtime_s & 0xFFFFFFFF  # the tree stores a 32-bit mtime
            if file is not None and file.virtual is not None:
                raise OperationError(EACCES)
            if file is not None and file.is_orphan:
                self.inodes.replace_orphan(file, file.entry.touched(mtime_s))
            else:
                await self._change(SetMtime(inode.path, mtime_s), caller)
        return self.inodes.attributes_for_setattr(inode)

    def readlink(self, number: InodeId) -> bytes:
        """Return the target of a generated symlink such as ``local``; no other symlinks exist."""
        return self.inodes.file(number).entry.data

    def statfs(self) -> StatVfs:
        """Return the total and free blocks and inodes; the totals are the tree's size limits."""
        return statvfs_of(self.inodes.tree)

    # Directories

    async def mkdir(self, parent: InodeId, name: bytes, caller: int) -> Stat:
        """Create a directory. Its permissions are determined by its path, not by the caller."""
        directory = self.inodes.directory(parent)
        path = self._new_path(directory, name)
        _check_directory_path(path)
        if self.inodes.leftovers:
            await self.drafts.delete_leftover(path)
        await self._change(Mkdir(path), caller)
        return self.inodes.reference_directory(directory, name)

    async def remove(self, parent: InodeId, name: bytes, kind: EntryType, caller: int) -> None:
        """Remove a file or an empty directory.

        The entry is checked against ``kind`` here, because the replicated delete operation does not
        distinguish between files and directories.
        """
        directory = self.inodes.directory(parent)
        path = self._path(directory, name)
        if self.inodes.drafts:
            if kind is EntryType.DIRECTORY:
                await self._publish_before_removal(path, caller)
            elif await self.drafts.remove(path):
                return
        entry = self.inodes.find(directory, name)
        if entry is not None:
            _check_kind(entry, kind)
        if self.is_strict and kind is EntryType.DIRECTORY and self.inodes.has_open_orphan(path):
            raise OperationError(ENOTEMPTY)  # the C daemon only hides such a file
        await self._change(Delete(path), caller)
        directory.children.pop(name, None)  # the kernel never uses a removed directory again

    async def _publish_before_removal(self, directory: bytes, caller: int) -> None:
        """Publish a directory's drafts, or those of a lock's holder, which the next one must see.

        A lock must not wait for the drafts of other programs, since they may wait for a disk.
        """
        if not is_lock_path(directory):
            await self.drafts.publish_below(directory)
            return
        holder = None if self.authors is None else self.authors.lock_holders.get(directory)
        await self.drafts.publish_below(b"", (caller, caller if holder is None else holder.pid))

    async def rename(
        self, parent: InodeId, name: bytes, to: InodeId, new_name: bytes, flags: int, caller: int
    ) -> None:
        """Rename a file or an empty directory, replacing the target if it exists.

        The flags RENAME_EXCHANGE and RENAME_NOREPLACE are not supported.
        """
        if flags:
            raise OperationError(EINVAL)
        old, new = self.inodes.directory(parent), self.inodes.directory(to)
        path = self._path(old, name)
        target_path = self._new_path(new, new_name)
        has_drafts = self.inodes.drafts or self.inodes.leftovers
        if has_drafts and await self._rename_draft(path, target_path, caller):
            return
        source, target = self.inodes.find(old, name), self.inodes.find(new, new_name)
        if source is not None:
            if target is not None:
                if target.inode == source.inode:
                    return
                _check_kind(target, source.type)
            self._check_movable(source, path)
            if source.is_directory:
                _check_directory_path(target_path)
            else:
                _check_file_path(target_path)
                if target_path == COROSYNC_CONF:
                    in_use = (target.version, target.data) if target is not None else (0, b"")
                    await self.driver.conf_validator.check(path, source.data, *in_use)
        self._in_flight.begin(target_path)
        try:
            await self._change(Rename(path, target_path), caller)
        finally:
            self._in_flight.end(target_path)
        self.inodes.note_renamed(old, name, new, new_name)

    async def _rename_draft(self, path: bytes, target: bytes, caller: int) -> bool:
        """Save a draft and return true, or else bring the tree up to date for a rename."""
        draft, replaced = self.inodes.drafts.get(path), self.inodes.drafts.get(target)
        if path in self.inodes.leftovers:  # its publication has failed since the kernel's LOOKUP
            raise OperationError(ENOENT)
        if replaced is not None:
            await self.drafts.publish(replaced)
        if self.inodes.leftovers:
            await self.drafts.delete_leftover(target)
        if draft is not None:
            return await self.drafts.save(draft, target, caller)
        await self.drafts.publish_below(path)
        await self.drafts.publish_below(target)
        return False

    # Files

    async def create(
        self, parent: InodeId, name: bytes, mode: int, caller: int, flags: int | None = None
    ) -> Stat:
        """Create a new regular file; fail with ENOSYS if ``mode`` asks for another file type.

        With the ``flags`` of an ``open``, the file is open until ``release``. Its handle is its id.
        """
        if not stat.S_ISREG(mode):
            raise OperationError(ENOSYS)
        directory = self.inodes.directory(parent)
        path = self._new_path(directory, name)
        _check_file_path(path)
        if self.inodes.leftovers:
            await self.drafts.delete_leftover(path)
        file: File | None = None
        if flags is not None:
            file = self.drafts.create(directory, path, flags, caller)
        if file is None:
            file = self.inodes.new_file(path)
            file.opens = int(flags is not None)
            try:
                await self._change(Create(path), caller, file)
            except BaseException:
                self.inodes.forget(file.number, 1)
                raise
            file = self.inodes.created(file)
        file.is_temporary_file = is_temporary_mode(stat.S_IMODE(mode))
        return self.inodes.attributes(file)

    def open(self, number: InodeId) -> int:
        """Open a file, and return its handle."""
        file = self.inodes.file(number)
        handle = self.descriptors.open(file)
        file.untruncated_for = None
        return handle

    async def write(self, handle: int, offset: int, data: bytes, appends: bool, caller: int) -> int:
        """Write to a file, and return the number of bytes written; there are no partial writes.

        With ``appends`` (O_APPEND), the data goes to the end of the file, even if the kernel took
        ``offset`` from a stale file size. ``caller`` is the pid of the writing process.
        """
        file = self.descriptors.file(handle)
        if file.virtual is not None:
            write = _writer_of(file.virtual)
            if offset:
                raise OperationError(EIO)
            return write(data)
        if file.untruncated_for == caller and not appends:
            raise OperationError(self.driver.replica.refusal or EIO)
        try:
            await self._change_file(file, None if appends else offset, data, caller)
        except BaseException:
            file.is_refused = file.is_write_refused = True
            raise
        file.edits += 1
        return len(data)

    async def write_and_sync(
        self, handle: int, offset: int, data: bytes, appends: bool, caller: int
    ) -> int:
        """Handle a write with O_SYNC or O_DSYNC. With direct I/O, the kernel sends no FSYNC."""
        count = await self.write(handle, offset, data, appends, caller)
        await self.fsync(handle)
        return count

    async def fsync(self, handle: int) -> None:
        """Wait until all acknowledged changes are on disk; see ``node.fsync`` for details.

        Raises:
            OperationError: EIO, without waiting, on the first fsync after a failed write to the
                file, or if the file is corosync.conf and its content is invalid. Also EIO if the
                changes could not be made durable.
        """
        file = self.descriptors.file(handle)
        # If a save fails for lack of quorum, some editors go on to restore the old content. Such an
        # editor would block here until quorum returns, and then overwrite the file, which may have
        # changed meanwhile.
        is_refused, file.is_refused = file.is_refused, False
        # The writes cannot validate corosync.conf: it may be incomplete until the last one.
        is_conf = file.path == COROSYNC_CONF and not file.is_orphan
        if is_refused or (
            is_conf and await self.driver.conf_validator.problems_of(file.entry.data)
        ):
            raise OperationError(EIO)
        if isinstance(file, Draft):
            await self.drafts.publish(file)
        await self._publish_drafts()
        if file.path == DEBUG_FILE:  # no other program needs this file's lock in the kernel
            await self.driver.fsyncs.wait_in_full()
        else:
            await self.driver.fsyncs.wait()

    async def fsyncdir(self) -> None:
        """Handle fsync on a directory: wait until all acknowledged changes are durable."""
        await self._publish_drafts()
        await self.driver.fsyncs.wait()

    async def _publish_drafts(self) -> None:
        if self.inodes.drafts and not await self.drafts.publish_below(b""):
            raise OperationError(EIO)

    # The write path

    async def _change(self, operation: Operation, caller: int, file: File | None = None) -> None:
        """Submit a change to the cluster, await its result, and record which process made it.

        ``file`` is the inode that is being written or created. The kernel already knows about that
        change, so its cache for this inode is not invalidated.
        """
        ticket = self.driver.next_ticket
        authors = self.authors
        expected = self.cache.expected
        is_lock = is_lock_path(operation.path)
        if authors is not None and authors.is_enabled and not is_lock:
            if self.driver.replica.is_standalone:
                authors.note(ticket, caller)
            else:
                authors.postpone(ticket, caller)
        expected[ticket] = file
        try:
            await self.driver.submit(operation)
        except OperationError:
            if authors is not None:
                authors.take(ticket)
            raise
        finally:
            expected.pop(ticket, None)
        if is_lock and authors is not None:
            if isinstance(operation, Delete):
                authors.lock_holders.pop(operation.path, None)
            elif not isinstance(operation, SetMtime):
                authors.note_lock(operation.path, caller)
            elif operation.mtime:  # mtime 0 means unlock
                authors.note_renewal(operation.path, caller)

    def _path(self, parent: Directory, name: bytes) -> bytes:
        """Return the full path of an entry that is to be created, moved or removed.

        Fail with EACCES for a virtual file such as ``.members``, which the daemon generates.
        """
        if self.inodes.is_virtual(parent, name):
            raise OperationError(EACCES)
        return parent.below(name)

    def _new_path(self, parent: Directory, name: bytes) -> bytes:
        """Return the path for a new entry; ENAMETOOLONG if the name exceeds ``NAME_BYTES_MAX``.

        Older kernels cannot list a directory with a longer name in it, and any node may run one.
        """
        if len(name) > NAME_BYTES_MAX:
            raise OperationError(ENAMETOOLONG)
        return self._path(parent, name)

    async def _truncate(self, file: File, size: int, caller: int) -> None:
        """Set the size of a file: cut it off, or extend it with zeros."""
        if file.virtual is not None:
            _writer_of(file.virtual)
            return
        try:
            await self._change_file(file, size, b"", caller, truncate=True)
        except OperationError:
            file.is_refused, file.is_write_refused = True, False
            if file.opens and size < file.entry.size:
                file.untruncated_for = caller
            raise
        file.edits += 1
        file.untruncated_for = None

    async def _change_file(
        self, file: File, offset: int | None, data: bytes, caller: int, *, truncate: bool = False
    ) -> None:
        """Write to an open file, even if a local program renames or deletes it meanwhile.

        A draft is changed in memory only, and so is a deleted file that is still open. With
        ``truncate``, the file ends at ``offset``. An offset of None means the end of the file.
        """
        while True:
            while self._in_flight.has(file.path) and not file.is_orphan:
                await self._in_flight.ended(file.path)
            if isinstance(file, Draft) and file.errno:
                raise OperationError(file.errno)
            write = _write_to(file, offset, data, truncate)
            if file.is_orphan:
                size, text = content_after_write(content_of(file), write)
                self.inodes.replace_orphan(file, replace(file.entry, size=size, data=text))
                break
            if isinstance(file, Draft) and file.is_local:
                _write_draft(file, write)
                break
            if write.path == COROSYNC_CONF:
                await self._check_hosts(file.entry, write, caller)
            self._in_flight.begin(write.path)
            try:
                await self._change(write, caller, file)
            except OperationError as error:
                # Retry if the file was renamed or deleted meanwhile. That is safe: the write to the
                # old path has failed with ENOENT on all nodes, and so had no effect.
                if error.errno != ENOENT or (file.path == write.path and not file.is_orphan):
                    raise
            else:
                file.is_refused = False
                return  # mypyc cannot compile a ``break`` here
            finally:
                self._in_flight.end(write.path)
        file.is_refused = False

    async def _check_hosts(self, conf: Entry, write: Write, caller: int) -> None:
        """On a standalone node, refuse to write a corosync.conf that belongs to another cluster.

        The node would join that cluster, and could overwrite its files. A refusal also removes
        corosync.conf if it is empty, as when ``cp`` has just created it.
        """
        text = content_after_write(conf.data, write)[1]
        in_use = conf.version if conf.data else 0
        try:
            self.driver.conf_validator.check_hosts(COROSYNC_CONF, text, in_use, conf.data)
        except OperationError:
            if not conf.data:
                # Even an empty corosync.conf would make the daemon start in cluster mode next time.
                await self._change(Delete(COROSYNC_CONF), caller)
            raise

    def _check_movable(self, source: Entry, path: bytes) -> None:
        """Refuse to rename a non-empty directory, before the operation is sent to the cluster.

        An older C daemon would first delete an existing target, and only then refuse the rename.
        """
        if source.is_directory and self.inodes.tree.has_children(source.inode):
            raise OperationError(EACCES if is_lock_path(path) else ENOTEMPTY)


def _write_to(file: File, offset: int | None, data: bytes, truncate: bool) -> Write:
    """Return the operation for a write or truncation of a file in its current state."""
    start = file.entry.size if offset is None else offset
    if start + len(data) > FILE_SIZE_BYTES_MAX:  # group messages have 32-bit offsets
        raise OperationError(EFBIG)
    # Extend an empty file by writing the zeros. A message with only the new size would store no
    # content on nodes that run the C daemon 9.1.6.
    if truncate and not file.entry.data:
        return Write(file.path, 0, bytes(start), True)
    return Write(file.path, start, data, truncate)


def _write_draft(draft: Draft, write: Write) -> None:
    old = draft.entry
    size, text = content_after_write(old.data, write)
    draft.update(Entry(old.inode, old.parent, 0, 0, old.mtime, old.type, old.name, size, text))


def _writer_of(item: VirtualObject) -> Callable[[bytes], int]:
    """Return the function that handles writes to a virtual file; EACCES if it is read-only."""
    if not isinstance(item, VirtualFile) or item.write is None:
        raise OperationError(EACCES)
    return item.write


def _check_kind(entry: Entry, kind: EntryType) -> None:
    if entry.type is not kind:
        raise OperationError(EISDIR if entry.is_directory else ENOTDIR)


def _check_directory_path(path: bytes) -> None:
    """Refuse to create a directory at a guest config's path, such as ``nodes/a/lxc/100.conf``."""
    # Deleting such a path drops the VMID from the guest list, even if the entry is a directory.
    # If a real guest 100 existed on another node, its VMID could then be used twice.
    if parse_guest_path(path) is not None:
        raise OperationError(EINVAL)


def _check_file_path(path: bytes) -> None:
    """Refuse to create a regular file where a guest directory belongs, like ``nodes/NAME/lxc``.

    ``mv 100.conf nodes/NEW/lxc`` would create such a file if the directory is missing. Neither this
    daemon nor the C daemon can start with that file in its database. The error is ENOENT, to point
    to the missing directory.
    """
    if is_guest_directory(path):
        raise OperationError(ENOENT)
