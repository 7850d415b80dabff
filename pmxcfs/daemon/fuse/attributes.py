"""File attributes as reported to the kernel: modes, sizes and times.

Everything is owned by root and the group www-data. Modes depend on the path and on quorum, and the
kernel enforces them. Without quorum there are no write bits, which also shows clients that the
cluster is read-only.

Source: docs/formats.md, "Owners and permissions".
"""

import re
import stat
import struct
from errno import EACCES, EPERM
from typing import Any, Final, NewType

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import Entry, EntryType, is_private
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX
from pmxcfs.core.tree.paths import CLUSTER_ID
from pmxcfs.core.tree.tree import Tree

InodeId = NewType("InodeId", int)
"""A FUSE node id: the number by which the kernel refers to one of its inodes."""

ROOT_ID: Final = InodeId(1)

BLOCK_SIZE_BYTES: Final = 4096
SECTOR_BYTES: Final = 512
"""The unit of ``st_blocks`` on Linux. The C daemon uses 4096, so du shows an eighth of the size."""
STATFS_NAME_BYTES: Final = 256
NANOSECONDS: Final = 1_000_000_000

OWNER_UID: Final = 0
ROOT_PERMISSIONS: Final = 0o755

_OWNER_BITS = 0o700
_OPENVZ_SCRIPT = re.compile(
    rb"(?:.*/)?(?:vps|[1-9][0-9]*)\.(?:mount|umount|start|stop|premount|postumount)", re.DOTALL
)
_WRAP = 2**64
_ATTR: Final = "6Q12x2I4xI12x"
"""``fuse_attr``: inode, size, blocks, three times, mode, links, gid."""
_ENTRY_OUT: Final = struct.Struct("=Q8x2Q8x" + _ATTR)
"""The kernel's ``fuse_entry_out``: id, seconds to cache the name and the attributes, attributes."""
_ATTR_TIMEOUT_AT: Final = 24


class Stat:
    """The result of ``stat``. All timestamps are the mtime, in seconds since 1970.

    Attributes:
        st_ino: normally the tree's inode number plus one, since programs treat 0 as "no inode".
        timeout_s: how long the kernel may cache the attributes.
        name_timeout_s: how long the kernel may cache the name.
        converted: these attributes in pyfuse3's form, once that binding has needed them.
    """

    def __init__(self, number: InodeId, entry: Entry, mode: int, gid: int) -> None:
        self.number = number
        self.st_ino = entry.inode + 1
        self.st_mode = mode
        self.st_nlink = 1
        self.st_gid = gid
        self.st_size = entry.size
        self.st_blocks = -(-entry.size // SECTOR_BYTES)
        self.mtime_s = entry.mtime
        self.timeout_s = 0
        self.name_timeout_s = 0
        self.converted: Any = None
        self._encoded = b""

    def as_entry(self) -> bytes:
        """Return these attributes encoded as the kernel's LOOKUP reply, ``fuse_entry_out``.

        The encoding is computed only once, so do not modify this object after the first call.
        """
        if not self._encoded:
            self._encoded = _ENTRY_OUT.pack(
                self.number,
                self.name_timeout_s,
                self.timeout_s,
                self.st_ino,
                self.st_size,
                self.st_blocks,
                self.mtime_s,
                self.mtime_s,
                self.mtime_s,
                self.st_mode,
                self.st_nlink,
                self.st_gid,
            )
        return self._encoded

    def as_attributes(self) -> bytes:
        """Return the encoded GETATTR reply: ``fuse_attr_out``, the tail of ``fuse_entry_out``."""
        return self.as_entry()[_ATTR_TIMEOUT_AT:]


@value(slots=True, unsafe_hash=True)
class AttributeChanges:
    """The attributes that a SETATTR request changes; a field is None if it stays unchanged."""

    mode: Final[int | None]
    uid: Final[int | None]
    gid: Final[int | None]
    size: Final[int | None]
    mtime_s: Final[int | None]

    def __init__(
        self,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        size: int | None = None,
        mtime_s: int | None = None,
    ) -> None:
        self.mode = mode
        self.uid = uid
        self.gid = gid
        self.size = size
        self.mtime_s = mtime_s


@value(frozen=True, slots=True)
class StatVfs:
    """The result of ``statvfs``, in blocks of ``BLOCK_SIZE_BYTES``."""

    blocks: int
    blocks_free: int
    inodes: int
    inodes_free: int


def permissions_of(path: bytes, entry_type: EntryType, *, is_quorate: bool) -> int:
    """Return the permission bits of the entry at ``path``."""
    if not path:
        return ROOT_PERMISSIONS
    if entry_type is EntryType.DIRECTORY:
        bits = 0o755 if is_quorate else 0o555
    else:
        bits = 0o640 if is_quorate and path != CLUSTER_ID else 0o440
        if _may_be_script(path) and _OPENVZ_SCRIPT.fullmatch(path):
            bits |= 0o100
    return bits & _OWNER_BITS if is_private(path) else bits


def _may_be_script(path: bytes) -> bool:
    """Whether a path ends in mount, start or stop, like the OpenVZ script ``100.start``.

    Such scripts are shown as executable. This is a fast pre-check before the exact name is matched.
    """
    return path.endswith(b"mount") or path.endswith(b"start") or path.endswith(b"stop")  # noqa: PIE810  (slow when it is compiled)


def link_permissions(*, is_quorate: bool) -> int:
    """Return the mode of a generated symlink such as ``local``: 0755, or 0555 without quorum."""
    return 0o755 if is_quorate else 0o555


def is_temporary_mode(mode: int) -> bool:
    """Whether a mode is 0600 or 0700, with which rsync and ``install`` create temporary files."""
    return mode in (0o600, 0o700)


def portable_mode(path: bytes) -> int:
    """Return the only mode that the C daemon accepts in a chmod, even for a directory."""
    return 0o600 if is_private(path) else 0o640


def check_mode(path: bytes, shown: Stat, wanted: int, *, is_temporary_file: bool) -> None:
    """Accept or refuse a chmod. Modes are fixed by path, so an accepted chmod has no effect.

    These modes are accepted:

    - any mode that keeps all current permissions, and has no special bits such as set-user-id;
    - 0640 (0600 below ``priv``), as in the C daemon;
    - 0600 and 0700 for a temporary file, since ``install`` and rsync set them while they copy.

    Args:
        shown: the attributes that stat currently reports.
        wanted: the requested mode.
        is_temporary_file: whether the file was created with mode 0600 or 0700, and has not been
            looked up by name since.

    Raises:
        OperationError: EPERM for any other mode.
    """
    if wanted == portable_mode(path) or (is_temporary_file and is_temporary_mode(wanted)):
        return
    # Refuse to remove a permission: success would falsely suggest that the file is protected.
    if wanted & ~0o777 or stat.S_IMODE(shown.st_mode) & ~wanted:
        raise OperationError(EPERM)


def check_owner(shown: Stat, uid: int | None, gid: int | None) -> None:
    """Check a chown request. Ownership is fixed, so even an accepted chown changes nothing.

    ``uid`` must be root's. ``gid`` must be www-data's, unless the mode gives the group no access.
    None means "unchanged", and is always accepted.

    Raises:
        OperationError: EPERM if the chown is refused.
    """
    is_other_group = gid not in (None, shown.st_gid) and shown.st_mode & stat.S_IRWXG
    if uid not in (None, OWNER_UID) or is_other_group:
        raise OperationError(EPERM)


def check_portable(path: bytes, shown: Stat, wanted: AttributeChanges) -> None:
    """Refuse the changes of attributes that only the C daemon would refuse."""
    if wanted.mode is not None and stat.S_IMODE(wanted.mode) != portable_mode(path):
        raise OperationError(EPERM)
    if wanted.gid is not None and wanted.gid != shown.st_gid:
        raise OperationError(EPERM)
    if wanted.mtime_s is not None and not path:
        raise OperationError(EACCES)


def statvfs_of(tree: Tree) -> StatVfs:
    """Return the total and free space and inodes of the file system, for ``statvfs``.

    If the files exceed the total size limit, the number of free blocks would be negative. It is
    then reported modulo 2**64, like an unsigned integer in C.

    Source: docs/formats.md, "Entries".
    """
    blocks = CONTENT_BYTES_MAX // BLOCK_SIZE_BYTES
    used_blocks = -(-tree.content_size_bytes // BLOCK_SIZE_BYTES)
    return StatVfs(
        blocks,
        (blocks - used_blocks) % _WRAP,
        ENTRIES_MAX,
        max(0, ENTRIES_MAX - len(tree)),  # lock directories may exceed the entry limit
    )
