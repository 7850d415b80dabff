"""Gives each open descriptor of a status file one whole version of its content.

The first read takes the version whose size was last reported, since ``sendfile`` stops at that
size. A later read at offset 0 takes the current version. Reads at other offsets continue in the
version that the descriptor has. ``read`` bypasses the page cache, which descriptors would share.
"""

from errno import ESTALE
from typing import Final

from pmxcfs.core.errors import OperationError
from pmxcfs.daemon.fuse.attributes import InodeId
from pmxcfs.daemon.fuse.inodes import SNAPSHOTS_BYTES_MAX, Inodes
from pmxcfs.daemon.fuse.kernel_inodes import File, Retained

_FIRST_HANDLE: Final = 2**61 + 2**60
"""Above all node ids, since an ordinary file's handle is its id."""


class _Version:
    """The content that some descriptors share; None once it was dropped to save memory."""

    def __init__(self, text: bytes) -> None:
        self.text: bytes | None = text
        self.readers = 0

    def drop(self) -> None:
        self.text = None


class StatusReaders:
    """The open descriptors of status files, by handle."""

    def __init__(self, inodes: Inodes) -> None:
        self._inodes = inodes
        self._open: dict[int, tuple[File, _Version]] = {}
        self._unread: set[int] = set()
        self._newest: dict[bytes, _Version] = {}
        self._retained: Retained[_Version] = Retained(SNAPSHOTS_BYTES_MAX, _Version.drop)
        self._last_handle = _FIRST_HANDLE

    def has(self, handle: int) -> bool:
        """Whether a handle is that of a status file."""
        return handle in self._open

    def number_of(self, handle: int) -> InodeId:
        """Return the node id of any open file."""
        return self._open[handle][0].number if handle in self._open else InodeId(handle)

    def open(self, file: File) -> int:
        """Return a new handle, with the version whose size LOOKUP has just reported."""
        self._last_handle += 1
        self._hold(self._last_handle, file)
        self._unread.add(self._last_handle)
        return self._last_handle

    def read(self, handle: int, offset: int, size: int) -> bytes:
        """Return a part of the content; ESTALE if it continues a version that was dropped."""
        file, version = self._open[handle]
        if offset == 0:
            if handle not in self._unread:
                self._inodes.regenerate(file)
            if version.text != file.entry.data:
                self.release(handle)
                version = self._hold(handle, file)
        self._unread.discard(handle)
        if version.text is None:
            raise OperationError(ESTALE)
        return version.text[offset : offset + size]

    def release(self, handle: int) -> None:
        """Close a handle."""
        version = self._open.pop(handle)[1]
        self._unread.discard(handle)
        version.readers -= 1
        if not version.readers:
            self._retained.discard(version)

    def _hold(self, handle: int, file: File) -> _Version:
        version = self._newest.get(file.path)
        if version is None or version.text != file.entry.data:
            version = self._newest[file.path] = _Version(file.entry.data)
        version.readers += 1
        self._retained.add(version, file.entry.size)
        self._open[handle] = file, version
        return version
