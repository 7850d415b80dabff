"""Ensures that only one daemon uses a database and a mount point.

A daemon locks a file in its database's directory, as the C daemon does, and another in its run
directory. Only root may open these files, since any user who can open a file can lock it. The locks
also work across mount namespaces and containers, and are always released when the process exits.

The two directories are locked too, in case a lock file is removed while a daemon runs. Ordinary
users may be able to lock a directory, so a directory lock held by such a user is ignored.

Source: docs/formats.md, "Interfaces".
"""

import errno
import fcntl
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

from pmxcfs.core.host import procfs
from pmxcfs.core.host.files import mount_on, write_atomically
from pmxcfs.core.ids import value
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import DATABASE_NAME, LOCK_NAME, Options

log = get_logger("main")

PREDECESSOR_S_MAX = 10.0
"""How long startup waits for another daemon to exit, as in the C daemon."""
STARTS_AHEAD_S_MAX = 60
"""If the last start seems to be more than this far in the future, the clock was set back."""

_PAUSE_S = 0.1
_START_TIME_BYTES_MAX = 20
_DIRECTORY_MODE = 0o750
_FILE_MODE = 0o600
_SHARED_MEMORY_SUFFIX = "-shm"


class StartError(Exception):
    """The daemon cannot start; the message says why and what to do."""


@value(frozen=True, slots=True)
class Daemon:
    """Another running pmxcfs daemon. ``pid`` is None if it is hidden from us, as in a container."""

    pid: int | None

    def __str__(self) -> str:
        return "pmxcfs in a container" if self.pid is None else f"pmxcfs (pid {self.pid})"


def daemon_of(database: Path) -> Daemon | None:
    """Return the running daemon that uses a database, or None if there is none.

    The daemon is found by its flocks on the lock file and on the database's directory. So it is
    found even if the lock file was removed.
    """
    for path in _locks_of(_directories_of(database)):
        try:
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            continue
        try:
            # This test holds the lock for an instant. A daemon that starts just then retries.
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            daemon = _daemon_holding(descriptor, path)
            if daemon is not None:
                return daemon
        finally:
            os.close(descriptor)
    return None


def daemon_in(pid_file: Path) -> Daemon:
    """Return the daemon whose pid is in a PID file, to name it in an error message.

    The result's ``pid`` is None (unknown) if the file does not name a process that we can see.
    """
    with suppress(OSError, ValueError):
        pid = int(pid_file.read_text())
        if procfs.state_of(pid):
            return Daemon(pid)
    return Daemon(None)


def claim_database(database: Path) -> AbstractContextManager[None]:
    """Lock a database so that a tool can replace it; raise StartError if it is in use.

    The path may be a link. Its directory must exist.
    """
    return _claim(_directories_of(database), 0, f"uses {database}")


@contextmanager
def claim_directories(options: Options) -> Iterator[None]:
    """Lock the state and run directories; raise StartError if another daemon uses them."""
    mount = mount_on(options.mountpoint)
    is_served = mount is not None and mount.kind.startswith("fuse")
    holder_activity = f"serves {options.mountpoint}" if is_served else f"uses {options.state_dir}"
    with (
        _claim(
            _directories_of(options.state_dir / DATABASE_NAME), PREDECESSOR_S_MAX, holder_activity
        ),
        _claim([options.run_dir], PREDECESSOR_S_MAX, f"uses {options.run_dir}"),
    ):
        yield


def _directories_of(database: Path) -> list[Path]:
    """Return the directories that must be locked to use a database.

    These are the database's directory and, if the database is a symlink, the directory of its
    target. They are sorted, so that all processes take the locks in the same order.
    """
    return sorted({database.parent.resolve(), database.resolve().parent})


def _locks_of(directories: Iterable[Path]) -> list[Path]:
    return [path for directory in directories for path in (directory / LOCK_NAME, directory)]


@contextmanager
def _claim(directories: Iterable[Path], wait_s: float, holder_activity: str) -> Iterator[None]:
    """Lock directories and their lock files for the duration of the ``with`` block.

    ``holder_activity`` is a phrase such as "serves /etc/pve". It describes the other daemon in the
    error message if that daemon holds one of the locks.
    """
    with ExitStack() as locks:
        for path in _locks_of(directories):
            locks.enter_context(_wait_for_lock(path, wait_s, holder_activity))
        yield


def _wait_for_lock(path: Path, wait_s: float, holder_activity: str) -> ExitStack:
    """Lock a lock file or a directory, waiting up to ``wait_s`` for another daemon to release it.

    A directory lock held by an unprivileged user is ignored, so that users cannot block the start.

    Raises:
        StartError: the path cannot be opened or locked, or the wait timed out. After a timeout, the
            message describes the other daemon with ``holder_activity``, such as "serves /etc/pve".
    """
    give_up_s = time.monotonic() + wait_s
    is_logged = False
    while True:
        with ExitStack() as opened:
            daemon = _lock(path, opened)
            if daemon is None:
                return opened.pop_all()
        if time.monotonic() >= give_up_s:
            raise StartError(f"{daemon} {holder_activity}: stop it first")
        if not is_logged:
            log.info(
                "another pmxcfs is running, waiting for it to exit", pid=daemon.pid, wait_s=wait_s
            )
            is_logged = True
        time.sleep(_PAUSE_S)


def _lock(path: Path, opened: ExitStack) -> Daemon | None:
    """Try to flock a lock file or a directory, without waiting; closing ``opened`` unlocks it.

    Return the other daemon if one holds the lock. None means that the caller may proceed: the lock
    was taken, or it is a directory that cannot be locked (for example, a user holds its lock).
    """
    is_file = path.name == LOCK_NAME
    descriptor = _open(path, opened, is_file=is_file)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        daemon = _daemon_holding(descriptor, path)
        if daemon is not None or not is_file:
            return daemon
    except OSError as error:
        if is_file:
            raise StartError(f"cannot lock {path}: {error.strerror}") from error
        return None  # some network file systems cannot lock directories
    if is_file and not _is_at(descriptor, path):  # another starting daemon has replaced it
        return _lock(path, opened)
    if is_file and _is_open_to_others(descriptor, path.parent):
        return _replace(path, descriptor, opened)
    return None


def _open(path: Path, opened: ExitStack, *, is_file: bool) -> int:
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW if is_file else os.O_RDONLY | os.O_DIRECTORY
    try:
        descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StartError(f"cannot open {path}: {error.strerror}") from error
    opened.callback(os.close, descriptor)
    return descriptor


def _replace(path: Path, old: int, opened: ExitStack) -> Daemon | None:
    """Replace a lock file that other users can open with a new, locked file of mode 0600.

    Return None on success, or the competing daemon if another one got the lock first.

    Args:
        old: our descriptor of the existing file. It stays open, and keeps any lock that it has.
        opened: the stack that will close the new file, and so release its lock.
    """
    # A chmod would not be enough: a user who already has the old file open could still lock it.
    temporary = path.with_name(f"{path.name}.new")
    new = _open(temporary, opened, is_file=True)
    try:
        fcntl.flock(new, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not (_is_at(new, temporary) and _is_at(old, path)):
            return _lock(path, opened)  # another starting daemon won the race
        os.fchmod(new, 0o600)
        os.ftruncate(new, 0)
        os.pwrite(new, os.pread(old, _START_TIME_BYTES_MAX, 0), 0)
        temporary.rename(path)
    except BlockingIOError:
        return Daemon(None)  # another starting daemon is replacing it too
    except OSError as error:
        raise StartError(f"cannot replace {path}: {error.strerror}") from error
    log.info("replaced the lock file, because unprivileged users were able to open it", path=path)
    return None


def _is_at(descriptor: int, path: Path) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.fstat(descriptor), path.lstat())
    return False


def _is_open_to_others(descriptor: int, directory: Path) -> bool:
    """Whether untrusted users may be able to open the file behind ``descriptor``.

    Only root and the owner of ``directory`` are trusted.
    """
    found = os.fstat(descriptor)
    return bool(found.st_mode & 0o077) or found.st_uid not in (0, directory.stat().st_uid)


def _daemon_holding(descriptor: int, path: Path) -> Daemon | None:
    """Return the daemon that holds the flock on ``path``; None if no daemon holds it.

    ``path`` is a lock file or a directory, and ``descriptor`` is our open descriptor for it. A lock
    held by an unprivileged user does not count.
    """
    is_file = path.name == LOCK_NAME
    directory = path.parent if is_file else path
    # Any process of root or of the directory's owner counts as a daemon.
    trusted = {0, directory.stat().st_uid}
    for pid in _holders_of(os.fstat(descriptor)):
        # All uids must be trusted, to exclude an ordinary user who runs a setuid-root program.
        if _uids_of(pid) <= trusted:
            return Daemon(pid)
    # The holder may be unidentifiable: it runs in a container, or has inherited the lock from a
    # parent that has exited. Assume a daemon if ordinary users cannot open the lock file.
    return Daemon(None) if is_file and not _is_open_to_others(descriptor, directory) else None


def _holders_of(wanted: os.stat_result) -> list[int]:
    """Return the pids that hold a flock on the file or directory with this ``stat`` result.

    Processes outside our PID namespace are not found.
    """
    device = f"{os.major(wanted.st_dev):02x}:{os.minor(wanted.st_dev):02x}"
    on_any_device: list[int] = []
    on_device: list[int] = []
    # /proc/PID/fd would not do: it is unreadable for a process with more capabilities than ours.
    for line in Path("/proc/locks").read_text().splitlines():
        words = line.split()
        place, _, inode = words[5].rpartition(":")
        if words[1] == "FLOCK" and inode == str(wanted.st_ino):
            on_any_device.append(int(words[4]))
            if place == device:
                on_device.append(int(words[4]))
    return on_device or on_any_device  # some file systems list another device in /proc/locks


def _uids_of(pid: int) -> set[int]:
    """Return the set of a process's real, effective and saved uids; {-1} if it has exited."""
    return {int(word) for word in procfs.status_of(pid).get("Uid", "-1").split()[:3]}


def prepare_directories(options: Options, gid: int) -> None:
    """Create the state and run directories, or correct their modes; raise StartError on failure."""
    try:
        for path, group in ((options.state_dir, 0), (options.run_dir, gid)):
            path.mkdir(mode=_DIRECTORY_MODE, parents=True, exist_ok=True)
            with _unless_full(path):
                if (path.stat().st_uid, path.stat().st_gid) != (0, group):
                    os.chown(path, 0, group)
                if path.stat().st_mode & 0o022:
                    log.warning("other users could write to this directory until now", path=path)
                _restrict(path, _DIRECTORY_MODE)
    except OSError as error:
        raise StartError(f"cannot prepare {error.filename}: {error.strerror}") from error


def make_files_private(state_dir: Path) -> None:
    """Make all files in the daemon's state directory readable only by root.

    Call this after locking the directory against other daemons, and before opening the database.
    """
    # SQLite later creates its -wal and -shm files with the mode of the database file.
    for path in state_dir.iterdir():
        try:
            if stat.S_ISREG((found := path.lstat()).st_mode):
                if found.st_uid != os.geteuid():
                    os.chown(path, os.geteuid(), -1)
                if _restrict(path, _FILE_MODE) and path.name.endswith(_SHARED_MEMORY_SUFFIX):
                    path.unlink()  # SQLite creates a new one, which no other user has open
        except OSError as error:  # the directory's own mode still keeps other users out
            log.warning(
                "cannot check or restrict a file's permissions", path=path, error=error.strerror
            )


@contextmanager
def _unless_full(path: Path) -> Iterator[None]:
    """Let the daemon start if a full disk refuses to change an owner or a mode, as ZFS does."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        log.warning("cannot restrict the permissions of a path on a full disk", path=path)


def _restrict(path: Path, mode: int) -> bool:
    """Remove a file's permission bits that are not in ``mode``; return whether any were removed."""
    found = stat.S_IMODE(path.stat().st_mode)
    if not found & ~mode:
        return False
    path.chmod(found & mode)
    log.info(
        "restricted permissions so that other users cannot access this path",
        path=path,
        mode=f"{found & mode:04o}",
    )
    return True


def start_time(lock_file: Path, now_s: int) -> int:
    """Return the start time that the daemon reports to clients, and save it in the lock file.

    Clients detect a restart by a changed start time, and then drop their caches. So after a very
    quick restart, the result is the previous start time plus one second, instead of ``now_s``. The
    caller must hold the lock.
    """
    try:
        text = lock_file.read_text("ascii", "replace")
    except FileNotFoundError:
        text = ""
    last_s = int(text) if text.isdecimal() else 0
    started_s = last_s + 1 if 0 <= last_s - now_s < STARTS_AHEAD_S_MAX else now_s
    with suppress(OSError):  # full disk: the next start nearly always has another time anyway
        lock_file.write_text(f"{started_s}")
    return started_s


@contextmanager
def pid_file(path: Path) -> Iterator[Callable[[], None]]:
    """Yield a function that writes the PID file; remove the file when the ``with`` block ends."""
    is_written = False

    def write() -> None:
        nonlocal is_written
        try:
            write_atomically(path, b"%d\n" % os.getpid(), mode=0o644, is_synced=False)
            is_written = True
        except OSError as error:
            log.warning("cannot write the PID file", path=str(path), error=error.strerror)

    try:
        yield write
    finally:
        if is_written:
            path.unlink(missing_ok=True)


@contextmanager
def restart_flag(path: Path, gid: int) -> Iterator[None]:
    """Create the flag file that makes Proxmox's IPC clients retry for 10 s if the daemon is down.

    The daemon runs inside this ``with`` block. On entry, "running" is written to the file, so that
    it already exists if the daemon crashes. A clean exit empties the file but leaves it in place,
    so that clients also wait during a restart.
    """
    _set_flag(path, gid, b"running\n")
    yield
    # pmxcfs-ctl recognises a clean stop by the empty file.
    _set_flag(path, gid, b"")


def _set_flag(path: Path, gid: int, content: bytes) -> None:
    """Write the flag file that makes Proxmox's IPC clients retry while the daemon restarts.

    A failure is only logged.
    """
    try:
        # Always create a new file. A client that gives up retrying removes the flag, unless the
        # file was replaced since the client opened it.
        write_atomically(path, content, mode=0o440, gid=gid, is_synced=False)
    except OSError as error:
        log.warning(
            "cannot write the restart flag file: IPC clients will not wait during a restart",
            path=path,
            reason=error.strerror,
        )
