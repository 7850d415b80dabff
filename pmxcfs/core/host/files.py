"""File utilities for the host: atomic writes, and the mount table."""

import os
import time
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.ids import value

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
