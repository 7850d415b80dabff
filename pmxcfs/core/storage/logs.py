"""Finds a database's logs, tells their formats apart, and keeps those that are left out.

A reboot deletes the spool, and the last commit of a stop can wait for a slow sync or for another
program's lock. So the spool is then copied beside the database, without a sync: an orderly shutdown
flushes the page cache. The next start replays that copy. If even the copy fails, an empty marker
file reports the loss after the reboot.

Source: docs/formats.md, "Crash recovery".
"""

import errno
import hashlib
import itertools
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from pmxcfs.core.host.files import sync, write_atomically
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import DATABASE_NAME, RUN_DIR, STATE_DIR
from pmxcfs.core.storage import legacy_logs, spool, wal
from pmxcfs.core.tree.state import AppliedMessage

POINTER_NAME = ".pmxcfs.spool"
"""A file beside the database that tells tools of a run directory other than the default."""

REDO_SUFFIX = "-redo"
"""A log beside its database: an earlier release's journal, or a backup's or a stop's spool."""

_HEAD_BYTES = 8192
_DAMAGE = (errno.EIO, errno.EUCLEAN, errno.EBADMSG, errno.ESTALE, errno.EISDIR, errno.ELOOP)


@dataclass(frozen=True, slots=True, eq=False)
class Log:
    """A spool, or a log of an earlier release.

    Attributes:
        replays: for each mark that its database can have, oldest first, the records to replay.
        changes: all changes that its database may lack.
        writer: the id of the daemon's run that wrote it; empty for earlier releases. A run that
            replays a spool from beside the database takes over its id.
        is_damaged: whether records are unreadable for another reason than a crash.
        is_borrowed: whether it may belong to another copy of the database, and so must stay.
    """

    path: Path
    content: bytes
    replays: dict[int, list[AppliedMessage]] = field(default_factory=dict)
    changes: Sequence[AppliedMessage] = ()
    writer: bytes = b""
    is_spool: bool = False
    is_damaged: bool = False
    is_borrowed: bool = False


def parse_log(path: Path, content: bytes) -> Log:
    """Read a log. This is the only place that tells the formats apart."""
    if content.startswith(spool.MAGIC):
        writer, _, records, is_damaged = spool.parse(content)
    elif content.startswith(legacy_logs.SPOOL_MAGIC):
        writer = b""
        records = legacy_logs.spool_records_in(content)
        is_damaged = False
    elif journal := legacy_logs.journal_in(content):
        return Log(path, content, *journal)
    else:
        # The first releases had no marks, and their old records can reappear after a power failure.
        messages = legacy_logs.messages_in(content)
        changes = messages if content.startswith(legacy_logs.boot_id()) else []
        is_damaged = path.name.startswith(spool.NAME) and any(content)
        return Log(path, content, {0: messages} if messages else {}, changes, is_damaged=is_damaged)
    changes = list(filter(spool.is_change, records))
    return Log(path, content, spool.replays_of(records), changes, writer, True, is_damaged)


def read_logs(database: Path, run_dir: Path | None = None) -> list[Log]:
    """Return a database's logs, the one beside it first. A daemon names its run directory."""
    logs = []
    spools = _spools_near(database, run_dir or RUN_DIR)
    for path, is_own in [(redo_of(database), True), *spools]:
        try:
            log = parse_log(path, _content_of(path))
            if is_own or log.replays.keys() & _marks_of(database):
                logs.append(replace(log, is_borrowed=not is_own))
        except OSError as error:
            if error.errno in _DAMAGE:
                get_logger("database").warning(
                    f"ignored the unreadable log {path}: check the file system, and remove it",
                    error=error.strerror,
                )
            elif error.errno != errno.ENOENT:
                raise
    return logs


def _content_of(path: Path) -> bytes:
    """Read a log. A running daemon empties its spool in place, so one read may mix two uses."""
    content = path.read_bytes()
    while not (again := path.read_bytes()).startswith(content):
        content = again
    return content


def _marks_of(database: Path) -> set[int]:
    return {wal.mark_in(database), *wal.marks_in(wal.content_of(database))} - {0}


def redo_of(database: Path) -> Path:
    """Return the path of the log beside a database."""
    return Path(f"{database}{REDO_SUFFIX}")


def spool_of(database: Path, run_dir: Path) -> Path:
    """Return the path of a database's spool, which a daemon on a copy does not share."""
    digest = hashlib.sha256(bytes(database.resolve())).hexdigest()
    return run_dir / f"{spool.NAME}-{digest[:16]}"


def _spools_near(database: Path, run_dir: Path | None) -> Iterator[tuple[Path, bool]]:
    """Yield the spools that may be a database's, and whether that is certain."""
    named = [_pointed_at(database)]
    if _is_same(STATE_DIR / DATABASE_NAME, database):
        named.append(RUN_DIR / spool.NAME)  # that of 0.3.0
    for directory in _run_dirs(database, run_dir):
        own_name = spool_of(database, directory).name
        for path in sorted(directory.glob(f"{spool.NAME}*")):
            head = b"" if path.suffix == ".new" else _head_of(path)
            is_unchecked = head.startswith(legacy_logs.SPOOL_MAGIC)
            if not head or (is_unchecked and legacy_logs.boot_id() not in head):
                continue  # without checksums, a power failure may have damaged it unnoticed
            owner = spool.parse(head)[1]
            if (
                path in named
                or path.name.startswith(own_name)
                or (owner and _is_same(owner, database))
            ):
                yield path, True
            elif directory == run_dir and not (owner and owner.exists()):
                yield path, False  # the database may have moved


def _head_of(path: Path) -> bytes:
    with suppress(FileNotFoundError, PermissionError, IsADirectoryError), path.open("rb") as file:
        return file.read(_HEAD_BYTES)
    return b""


def _run_dirs(database: Path, run_dir: Path | None) -> list[Path]:
    pointed = _pointed_at(database)
    directories = (RUN_DIR, pointed and pointed.parent, run_dir)
    return list({each.resolve(): each for each in directories if each is not None}.values())


def _is_same(first: Path, second: Path) -> bool:
    return os.path.realpath(first) == os.path.realpath(second)


def _pointer(database: Path) -> Path:
    return database.resolve().with_name(POINTER_NAME)


def _pointed_at(database: Path) -> Path | None:
    with suppress(OSError):
        owner, _, path = os.fsdecode(_pointer(database).read_bytes()).partition("\0")
        if path and "\0" not in path and _is_same(Path(owner), database):
            return Path(path)
    return None


def take_over(database: Path, run_dir: Path, spools: Sequence[Log], source: Log | None) -> Path:
    """Return the path for a starting daemon's spool, which will replace ``spools``.

    ``source`` is the log that was replayed. The others have no changes that are needed.
    """
    path = spool_of(database, run_dir)
    if run_dir != RUN_DIR and _pointed_at(database) != path:
        with suppress(OSError):  # then only the daemon finds the spool
            text = os.fsencode(f"{database.resolve()}\0{path}")
            write_atomically(_pointer(database), text, is_synced=False)
    for log in sorted(spools, key=lambda each: each is source):
        with suppress(OSError):  # the next recovery judges a leftover again
            if log is not source:
                discard(log)
            elif not log.is_borrowed:
                shutil.move(log.path, path)
    return path


def remove_beside(database: Path) -> None:
    """Remove the log beside a database for good, once the database has synced its changes."""
    with suppress(OSError):  # the next recovery judges a leftover again
        Path(f"{database}{legacy_logs.BASE_SUFFIX}").unlink(missing_ok=True)
        redo_of(database).unlink()
        sync(database.parent)


def remove_pointer(database: Path) -> None:
    """Remove the pointer to the run directory, unless that still has a log of the database."""
    with suppress(OSError):
        if _pointed_at(database) and not any(_spools_near(database, None)):
            _pointer(database).unlink()


def has_unsaved_tree(database: Path) -> bool:
    """Whether a database's daemon has a tree to keep that may not be on disk yet."""
    replays = (records for log in read_logs(database) for records in log.replays.values())
    return any(record.subtype == spool.KEEP for records in replays for record in records)


def set_aside(database: Path, log: Log, now_s: int) -> Path:
    """Move a log to where nothing overwrites it, and return that path; raise OSError if not.

    On a full disk, a spool stays in the run directory. The next recovery tries again.
    """
    kept = _unused(redo_of(database), now_s)
    if log.path == redo_of(database):
        return log.path.rename(kept)
    try:
        write_atomically(kept, log.content)
    except OSError:
        if log.is_borrowed or log.path.suffix[1:].isdigit():
            return log.path
        return log.path.rename(_unused(spool_of(database, log.path.parent), now_s))
    discard(log)
    return kept


def discard(log: Log) -> None:
    """Delete a log whose changes are all in another place."""
    if not log.is_borrowed:
        log.path.unlink(missing_ok=True)


def left_out_logs(database: Path, run_dir: Path | None = None) -> list[Path]:
    """Return the logs that were set aside, and that no operator has removed yet."""
    spools = [spool_of(database, each) for each in _run_dirs(database, run_dir)]
    logs = (Path(f"{database}-wal"), redo_of(database), *spools)
    return [kept for each in logs for kept in sorted(each.parent.glob(f"{each.name}.*[0-9]"))]


def _unused(path: Path, now_s: int) -> Path:
    paths = (Path(f"{path}.{time_s}") for time_s in itertools.count(now_s))
    return next(each for each in paths if not each.exists())


MARKER_NAME = ".pmxcfs.unstored"


def marker_of(database: Path) -> Path:
    """Return the file that says that the last stop has left saves only in the spool."""
    return database.with_name(MARKER_NAME)


def remove_marker(database: Path) -> None:
    """Remove that file, if it exists."""
    with suppress(OSError):  # a false alarm is no reason to fail
        marker_of(database).unlink()


class SpoolCopy:
    """The copy of a spool beside its database. Its methods block.

    Attributes:
        is_in_use: whether ``write`` was called since the last ``remove``.
    """

    def __init__(self, spool: Path, database: Path) -> None:
        self.path = redo_of(database)
        self.is_in_use = False
        self._spool = spool
        self._database = database
        self._is_own = False

    def write(self) -> bool:
        """Update the copy; return whether it has all that the spool has."""
        self.is_in_use = True
        try:
            content = self._spool.read_bytes()
            if not self.path.exists() or self.path.read_bytes() != content:
                write_atomically(self.path, content, is_synced=False)
                self._is_own = True
        except OSError:
            with suppress(OSError):  # an empty file usually fits on a full disk
                os.close(os.open(marker_of(self._database), os.O_CREAT | os.O_CLOEXEC, 0o600))
            return False
        remove_marker(self._database)
        return True

    def remove(self) -> None:
        """Remove the copy and the marker, once the database has the saves."""
        if self._is_own:
            with suppress(OSError):  # the next recovery judges a leftover again
                self.path.unlink()
        remove_marker(self._database)
        self.is_in_use = self._is_own = False
