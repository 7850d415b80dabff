"""The open directories, and the snapshots of their entries."""

import stat
import struct
from array import array
from bisect import bisect_right
from itertools import accumulate
from operator import attrgetter
from typing import Final

from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import EntryType, split
from pmxcfs.core.tree.limits import NAME_BYTES_MAX
from pmxcfs.daemon.fuse.attributes import InodeId
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.inodes import Directory
from pmxcfs.daemon.fuse.retention import HeldContent, HeldContents
from pmxcfs.daemon.virtual_files import VirtualLink

log = get_logger("main")

_DIRENT: Final = struct.Struct("=QQII")
"""The kernel's ``fuse_dirent``: inode, offset of the next one, length of the name, and type."""


class Listings:
    """The open directories by handle."""

    def __init__(self, inodes: InodeTable) -> None:
        self._inodes = inodes
        self._open: dict[int, tuple[Directory, HeldContent | None]] = {}
        self._held = HeldContents()
        self._last_handle = 0

    def open(self, number: InodeId) -> int:
        """Handle OPENDIR: open a directory, and return its handle."""
        self._last_handle += 1
        self._open[self._last_handle] = self._inodes.directory(number), None
        return self._last_handle

    def read(self, handle: int, offset: int, size: int) -> bytes:
        """Return up to ``size`` bytes of an open directory's entries, encoded for the kernel.

        They come from a snapshot that is taken on the first call and whenever ``offset`` is 0, so
        that offsets stay valid while a program reads through the directory. If the snapshot was
        dropped to save memory, fail with ESTALE.
        """
        directory, listing = self._open[handle]
        if listing is None or offset == 0:
            old, listing = listing, self._listing(directory)
            self._open[handle] = directory, listing
            self._held.exchange(old, listing)
        text, starts = listing.content(), listing.starts
        start = starts[min(offset, len(starts) - 1)]
        return text[start : starts[bisect_right(starts, start + size) - 1]]

    def release(self, handle: int) -> None:
        """Handle RELEASEDIR: close an open directory handle."""
        self._held.exchange(self._open.pop(handle)[1], None)

    def _listing(self, directory: Directory) -> HeldContent:
        """Return a directory's listing: virtual files, then stored entries in creation order."""
        inodes = self._inodes
        here = inodes.resolve(directory)
        if here is None:
            return _encode([])
        if directory.listing is None or directory.listing.text is None:
            folder = EntryType.DIRECTORY
            names = [(b".", here.inode + 1, int(folder)), (b"..", here.parent + 1, int(folder))]
            if directory is inodes.root:
                for name, (inode, item) in inodes.virtual.items():
                    kind = stat.S_IFLNK if isinstance(item, VirtualLink) else stat.S_IFREG
                    names.append((name, inode + 1, kind >> 12))
            drafts = {
                split(path)[1]: draft.st_ino
                for path, draft in inodes.drafts.items()
                if split(path)[0] == directory.path
            }
            hidden = {
                split(path)[1] for path in inodes.leftovers if split(path)[0] == directory.path
            }
            hidden.update(drafts)
            for entry in sorted(inodes.tree.children(here.inode), key=attrgetter("inode")):
                if len(entry.name) > NAME_BYTES_MAX:  # the kernel would reject the listing
                    log.warning(
                        "omitted an entry from a directory listing: its name is too long",
                        inode=entry.inode,
                    )
                elif not inodes.is_virtual(directory, entry.name) and entry.name not in hidden:
                    names.append((entry.name, inodes.st_ino(entry), int(entry.type)))
            names += [(name, st_ino, int(EntryType.FILE)) for name, st_ino in drafts.items()]
            directory.listing = _encode(names)
        return directory.listing


def _encode(names: list[tuple[bytes, int, int]]) -> HeldContent:
    """Encode names, ``st_ino`` and types for the kernel. A readdir offset is a list index."""
    parts = [
        _DIRENT.pack(st_ino, index, len(name), kind) + name + bytes(-len(name) % 8)
        for index, (name, st_ino, kind) in enumerate(names, 1)
    ]
    return HeldContent(b"".join(parts), array("I", [0, *accumulate(map(len, parts))]))
