"""Notices with inotify when another program replaces or removes the database's files."""

import ctypes
import os
import struct
from collections.abc import Collection
from pathlib import Path

import trio

_libc = ctypes.CDLL(None, use_errno=True)
_EVENT = struct.Struct("iIII")
_DIRECTORY_EVENTS = 0x400 | 0x800  # IN_DELETE_SELF, IN_MOVE_SELF
_NAMED_FILES_ONLY = 0x4000000  # IN_EXCL_UNLINK: a trial allocation must not wake the watcher
_WATCHED_EVENTS = 0x8 | 0x40 | 0x80 | 0x200 | _DIRECTORY_EVENTS | _NAMED_FILES_ONLY
"""The inotify(7) mask: IN_CLOSE_WRITE, IN_MOVED_FROM, IN_MOVED_TO, IN_DELETE, and the two above."""


class DirectoryWatch:
    """Watches specific files in a directory for changes by other processes. Close it after use.

    Raises:
        OSError: there are no more inotify watches.
    """

    def __init__(self, directory: Path, names: Collection[str]) -> None:
        self._names = {name.encode() for name in names}
        self._descriptor = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if (
            self._descriptor < 0
            or _libc.inotify_add_watch(self._descriptor, os.fsencode(directory), _WATCHED_EVENTS)
            < 0
        ):
            errno = ctypes.get_errno()
            self.close()
            raise OSError(errno, os.strerror(errno), str(directory))

    async def wait(self) -> None:
        """Wait until a watched file is removed, replaced, or closed after writing."""
        while True:
            await trio.lowlevel.wait_readable(self._descriptor)
            events = os.read(self._descriptor, 65536)
            at = 0
            while at < len(events):
                _, kind, _, size_bytes = _EVENT.unpack_from(events, at)
                at += _EVENT.size + size_bytes
                name = events[at - size_bytes : at].rstrip(b"\0")
                if name in self._names or kind & _DIRECTORY_EVENTS:
                    return

    def close(self) -> None:
        """Stop watching the directory, and close the inotify descriptor."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
