"""File utilities for the host: atomic writes, the mount table, and inotify."""

import ctypes
import os
import struct
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from pmxcfs.ids import value

_libc = ctypes.CDLL(None, use_errno=True)
_EVENT = struct.Struct("iIII")
_DIRECTORY_EVENTS = 0x400 | 0x800  # IN_DELETE_SELF, IN_MOVE_SELF
_NAMED_FILES_ONLY = 0x4000000  # IN_EXCL_UNLINK: a trial allocation must not wake the watcher
_WATCHED_EVENTS = 0x8 | 0x40 | 0x80 | 0x200 | _DIRECTORY_EVENTS | _NAMED_FILES_ONLY
"""The inotify(7) mask: IN_CLOSE_WRITE, IN_MOVED_FROM, IN_MOVED_TO, IN_DELETE, and the two above."""

OUR_MOUNTS = Path("/proc/self/mountinfo")


def unused_dated_path(directory: Path, prefix: str, suffix: str = "") -> Path:
    """Return a path with the present time in its name, or the next second that no file has yet."""
    names = [each.name for each in directory.iterdir()]
    time_s = time.time()
    while True:
        name = prefix + time.strftime("%Y%m%dT%H%M%S", time.gmtime(time_s)) + suffix
        if not any(each.startswith(name) for each in names):
            return directory / name
        time_s += 1


def write_atomically(
    path: Path, data: bytes, mode: int = 0o600, *, gid: int | None = None, is_synced: bool = True
) -> None:
    """Replace a file atomically, by writing a temporary file and renaming it.

    If writing or renaming fails with OSError, the file is unchanged. With ``is_synced``, the file
    and its directory are fsynced, which may be slow. Without it, the old content may reappear after
    a power failure.
    """
    temporary = path.with_name(f"{path.name}.new")
    try:
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            if gid is not None:
                os.fchown(descriptor, -1, gid)
            os.fchmod(descriptor, mode)  # regardless of the umask
            file.write(data)
        if is_synced:
            rename_durably(temporary, path)
        else:
            temporary.rename(path)
    except OSError:
        with suppress(OSError):
            temporary.unlink()
        raise


def make_private_directories(path: Path) -> None:
    """Create a directory and its missing parents with mode 0700.

    ``Path.mkdir`` leaves the mode of the parents to the umask.
    """
    for directory in (*reversed(path.parents), path):
        if not directory.is_dir():
            directory.mkdir(mode=0o700, exist_ok=True)


def save_in_mount(path: Path, data: bytes, temporary_name: str) -> None:
    """Atomically replace a file in the pmxcfs mount: write a temporary file, then rename it.

    The temporary file is removed on failure. Nothing is fsynced. No mode is set, because pmxcfs
    derives a file's mode from its path.
    """
    temporary = path.with_name(temporary_name)
    try:
        temporary.write_bytes(data)
        temporary.rename(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise


def rename_durably(finished: Path, path: Path) -> None:
    """Fsync the file ``finished``, rename it to ``path``, and fsync the directory of ``path``."""
    sync(finished)
    finished.rename(path)
    sync(path.parent)


def sync(path: Path) -> None:
    """Call fsync on the file or directory at ``path``."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@value(frozen=True, slots=True)
class HostMount:
    """A line of the mount table: the mount's unique id, and its type, such as ``fuse``."""

    number: int
    kind: str


def is_read_only(path: Path) -> bool:
    """Whether a path exists, but cannot be written, as on a read-only mount or after chattr +i."""
    return os.access(path, os.F_OK) and not os.access(path, os.W_OK)


def mount_on(directory: Path, mounts: Path = OUR_MOUNTS) -> HostMount | None:
    """Return the topmost mount on a directory, according to the mount table.

    The directory itself is not accessed, because a hanging FUSE daemon would block the access.

    The path may contain symbolic links. ``mounts`` is the mount table to read, which may be another
    process's.
    """
    wanted = os.fsencode(_resolve_links(directory))
    found = None
    for line in mounts.read_bytes().splitlines():
        place, _, kind = line.partition(b" - ")
        number, _, _, _, path, *_ = place.split(b" ")
        if _unescape(path) == wanted:
            found = HostMount(int(number), kind.partition(b" ")[0].decode())
    return found


def _resolve_links(directory: Path) -> Path:
    """Resolve the symlinks in a mount point's path without entering the mount, which may hang."""
    with suppress(OSError):
        directory = directory.parent / directory.readlink()
    return directory.parent.resolve() / directory.name


def _unescape(field: bytes) -> bytes:
    """Decode a path from the mount table, which escapes white space and backslashes in octal."""
    for character in b" \t\n\\":
        field = field.replace(b"\\%03o" % character, bytes([character]))
    return field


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
        import trio  # imported here, so that tools that only look up mounts start without it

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
