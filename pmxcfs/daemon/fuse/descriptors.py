"""The open descriptors of files, and the version of the content that each one reads.

A program that reads a file in several parts must get one whole version:

- **A file that another node replaces** keeps its id, so its descriptors see the new content. But a
  descriptor that has begun to read continues in the old content, until it reads at another offset,
  a local program changes the file, or it has been at the end for ``END_S``. So ``tail -f`` goes on
  in the new content.
- **A status file** is generated again for a read at offset 0, except for a descriptor's first read.
  That one gets the version whose size was last reported. Other reads continue in their version.
- **``sendfile`` and mappings** go through the page cache, whose content and size all descriptors
  share. So a new descriptor of a status file *pins* the reported version until it is closed or
  calls ``read``, for at most ``PIN_S``. A LOOKUP that would report a newer version waits for that.
"""

from functools import partial
from time import monotonic
from typing import Final

from pmxcfs.core.tree.entry import Entry
from pmxcfs.daemon.fuse.attributes import InodeId
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.inodes import File
from pmxcfs.daemon.fuse.retention import HeldContent, HeldContents
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.loop.event_loop import callback_scheduler
from pmxcfs.daemon.virtual_files import VirtualFile

END_S = 1.0
"""Buffered readers, such as Perl's, ask more than once whether they are at the end."""

PIN_S = 0.05

_FIRST_HANDLE: Final = 2**61 + 2**60
"""Above all node ids, since the handle of a file's creator is the file's id."""


class _Descriptor:
    """An open file.

    Attributes:
        version: what it reads instead of the file's current content.
        position: the end of its last read.
        edits: the file's count of local changes when that version was replaced.
        ended_s: when it first found the end of a replaced version; 0 if it has not.
    """

    def __init__(self, file: File) -> None:
        self.number = file.number
        self.version: HeldContent | None = None
        self.position = self.edits = 0
        self.ended_s = 0.0


class Descriptors:
    """The open descriptors by handle. That of a file's creator has no record.

    Attributes:
        pins: the status file of each descriptor that has not called ``read``, and when it opened.
    """

    def __init__(self, inodes: InodeTable) -> None:
        self.pins: dict[int, tuple[File, float]] = {}
        self._inodes = inodes
        self._open: dict[int, _Descriptor] = {}
        self._newest: dict[bytes, HeldContent] = {}
        self._held = HeldContents()
        self._waiting: list[tuple[File, Future[None]]] = []
        self._last_handle = _FIRST_HANDLE
        inodes.on_replacing = self._keep_for_readers

    def file(self, handle: int) -> File:
        """Return the file that a handle refers to."""
        descriptor = self._open.get(handle)
        return self._inodes.file(InodeId(handle) if descriptor is None else descriptor.number)

    def open(self, file: File) -> int:
        """Return a new handle."""
        self._inodes.count_opens(file, 1)
        descriptor = _Descriptor(file)
        self._last_handle += 1
        self._open[self._last_handle] = descriptor
        if file.virtual is not None:
            self._hold_status(descriptor, file, file.entry.data)
            self.pins[self._last_handle] = file, monotonic()
        return self._last_handle

    def release(self, handle: int) -> None:
        """Close a handle."""
        descriptor = self._open.pop(handle, None)
        if descriptor is None:
            self._inodes.release(InodeId(handle))
            return
        self._inodes.release(descriptor.number)
        self._hold(descriptor, None)
        self._unpin(handle)

    def read(self, handle: int, offset: int, size: int, is_direct: bool = True) -> bytes:
        """Return a part of the content; ESTALE if it continues a version that was dropped.

        ``is_direct`` is false if the kernel is filling its page cache.
        """
        file, descriptor = self.file(handle), self._open.get(handle)
        if descriptor is None or not is_direct:
            return content_of(file)[offset : offset + size]
        if isinstance(file.virtual, VirtualFile):
            is_first = self._unpin(handle)
            if offset == 0:
                text = file.entry.data if is_first else self._current(file, file.virtual)
                self._hold_status(descriptor, file, text)
        elif descriptor.version is not None and not _continues(descriptor, file, offset):
            self._hold(descriptor, None)
        version = descriptor.version
        if version is None:
            part = content_of(file)[offset : offset + size]
        else:
            part = version.content()[offset : offset + size]
            if not part and not descriptor.ended_s:
                descriptor.ended_s = monotonic()
        descriptor.position = offset + len(part)
        return part

    def _keep_for_readers(self, file: File, new: Entry) -> None:
        """Keep the content of a file that is about to be replaced, for those who are reading it."""
        if new.data.startswith(content_of(file)):  # they can finish in the new content
            return
        version = HeldContent(content_of(file))
        for descriptor in self._open.values():
            is_reading = descriptor.number == file.number and descriptor.position > 0
            if is_reading and descriptor.version is None:
                descriptor.edits = file.edits
                self._hold(descriptor, version)

    def _hold(self, descriptor: _Descriptor, version: HeldContent | None) -> None:
        self._held.exchange(descriptor.version, version)
        descriptor.version = version
        descriptor.ended_s = 0.0

    # Status files

    def is_pinned(self, file: File) -> bool:
        """Whether a copy of a status file through the page cache may be in progress."""
        since_s = monotonic() - PIN_S
        for pinned, opened_s in reversed(self.pins.values()):
            if opened_s < since_s:
                break
            if pinned is file:
                return True
        return False

    def unpinned(self, file: File) -> Future[None]:
        """Return a future for the end of a file's pins, or of ``PIN_S``."""
        waiter: tuple[File, Future[None]] = file, Future()
        self._waiting.append(waiter)
        callback_scheduler().call_later(PIN_S, partial(self._resume, waiter))
        return waiter[1]

    def _unpin(self, handle: int) -> bool:
        """End a descriptor's pin, and return whether it had one."""
        if self.pins.pop(handle, None) is None:
            return False
        for waiter in list(self._waiting):
            if not self.is_pinned(waiter[0]):
                callback_scheduler().call_later(0, partial(self._resume, waiter))
        return True

    def _resume(self, waiter: tuple[File, Future[None]]) -> None:
        if waiter in self._waiting:
            self._waiting.remove(waiter)
            waiter[1].set(None)

    def _current(self, file: File, source: VirtualFile) -> bytes:
        if self.is_pinned(file):
            return source.read()
        self._inodes.regenerate(file)
        return file.entry.data

    def _hold_status(self, descriptor: _Descriptor, file: File, text: bytes) -> None:
        version = self._newest.get(file.path)
        if version is None or version.text != text:
            version = self._newest[file.path] = HeldContent(text)
        self._hold(descriptor, version)


def _continues(descriptor: _Descriptor, file: File, offset: int) -> bool:
    """Whether a read is a part of the same pass through a file as the last one."""
    has_ended = descriptor.ended_s and monotonic() > descriptor.ended_s + END_S
    return offset == descriptor.position and descriptor.edits == file.edits and not has_ended


def content_of(file: File) -> bytes:
    """Return a file's content. If its entry has a size but no data, return that many zero bytes."""
    # A truncate that extends an empty file may set only the size.
    return file.entry.data or bytes(file.entry.size)
