"""``watch --run``: runs a command when the content of files has changed on any node.

The daemon's events only say which files to read again. A file counts as changed if its checksum
differs from that at the last run. After a restart of the daemon, a synchronisation or missed
events, all watched files are read again, so the command always sees their latest content.
"""

import hashlib
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.terminal.output import notes, printable
from pmxcfs.core.tree.paths import is_recorded, is_temporary_file
from pmxcfs.tools.paths import VIRTUAL_FILES, fixed_part, is_in_scope, is_named
from pmxcfs.tools.system.client import JsonObject

QUIET_S: Final = 1.0
"""The debounce time. There is no event for close(2), so such a pause marks a finished save."""

DELAY_S_MAX: Final = 10.0
"""The longest time that a truncated file or continuous changes can delay the ``--run`` command."""

DISCONNECTED: Final[JsonObject] = {"disconnected": True}
"""The event that stands for the loss of the connection to the daemon."""

EMPTY_CHECKSUM: Final = hashlib.sha256().digest()

_REPLACEMENT: Final = "\N{REPLACEMENT CHARACTER}".encode()
"""Replaces invalid UTF-8 in the path of an event. The file's real name is then unknown."""

Checksums = dict[bytes, bytes | None]
"""The checksums of files by their paths in the tree. None stands for a file that is absent."""


class WatchedFiles:
    """Selects the watched files, and reads their checksums from the mount."""

    def __init__(self, scopes: Sequence[bytes], mountpoint: Path) -> None:
        self._scopes = scopes
        self._mountpoint = mountpoint

    def includes(self, path: bytes) -> bool:
        """Whether a path is watched.

        Temporary files, locks and HA status files are watched only if given on the command line.
        """
        if any(is_named(path, scope) for scope in self._scopes):
            return True
        is_below = any(is_in_scope(path, scope) for scope in self._scopes)
        return is_below and is_recorded(path) and not is_temporary_file(path)

    def absolute(self, path: bytes) -> bytes:
        """Convert a path relative to the pmxcfs mount point into an absolute path."""
        return os.fsencode(self._mountpoint.absolute()) + b"/" + path

    def read(self, paths: Iterable[bytes] | None) -> Checksums | None:
        """Return the checksums of these files, or of all watched files if ``paths`` is None.

        Returns None if the file system is not mounted, or its daemon has exited.
        """
        mount = mount_on(self._mountpoint)
        if mount is None:
            return None
        try:
            if paths is None:
                paths = {
                    path
                    for top in set(map(fixed_part, self._scopes))
                    for path in self._walk(top)
                    if self.includes(path)
                }
            checksums = {path: self._checksum(path) for path in paths}
        except OSError:
            return None
        return checksums if mount_on(self._mountpoint) == mount else None

    def _walk(self, path: bytes) -> Iterator[bytes]:
        try:
            entries = list(os.scandir(self.absolute(path)))
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            yield path
            return
        for entry in entries:
            below = (path + b"/" + entry.name).lstrip(b"/")
            if not entry.is_symlink() and below not in VIRTUAL_FILES:
                yield from self._walk(below) if entry.is_dir() else [below]

    def _checksum(self, path: bytes) -> bytes | None:
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError):
            return hashlib.sha256(Path(os.fsdecode(self.absolute(path))).read_bytes()).digest()
        return None


class PendingChanges:
    """The set of watched files that may have changed, and so have to be read again.

    A background thread adds the paths in the daemon's change events. It adds all watched files
    whenever events may have been missed, for example on connecting to the daemon.
    """

    def __init__(self, events: Iterator[JsonObject], files: WatchedFiles) -> None:
        self._files = files
        self._changed = threading.Condition()
        self._paths: set[bytes] | None = set()
        self._is_connected = False
        self._last_event_s = 0.0
        self._error: Exception | None = None
        threading.Thread(target=self._collect, args=(events,), daemon=True).start()

    @property
    def is_empty(self) -> bool:
        """Whether it is certain that no watched file has to be read again.

        This is False while the connection to pmxcfs is down, because changes may go unnoticed.
        """
        return self._is_connected and self._paths == set()

    def wait(self, timeout_s: float | None = None) -> None:
        """Block until a watched file may have changed, and this client is connected to pmxcfs.

        After ``timeout_s`` seconds, return anyway. If the background thread that reads the events
        has failed, raise its exception.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: self._error is not None or (self._is_connected and not self.is_empty),
                timeout_s,
            )
        if self._error is not None:
            raise self._error

    def take(self, deadline_s: float) -> set[bytes] | None:
        """Return and clear the paths that may have changed; None stands for all watched files.

        First wait until no event has arrived for ``QUIET_S``, but at most until the monotonic time
        ``deadline_s``.
        """
        while (left_s := min(self._last_event_s + QUIET_S, deadline_s) - time.monotonic()) > 0:
            time.sleep(left_s)
        with self._changed:
            paths, self._paths = self._paths, set()
        return paths

    def add(self, paths: Iterable[bytes] | None) -> None:
        """Mark these paths as possibly changed; None marks all watched files."""
        with self._changed:
            if paths is None or self._paths is None:
                self._paths = None
            else:
                self._paths.update(paths)
            self._last_event_s = time.monotonic()
            self._changed.notify()

    def _collect(self, events: Iterator[JsonObject]) -> None:
        try:
            for event in events:
                self._handle_event(event)
        except Exception as error:  # ``wait`` re-raises it in the main thread
            with self._changed:
                self._error = error
                self._changed.notify()

    def _handle_event(self, event: JsonObject) -> None:
        change = event.get("change")
        if change is not None and not change["is_sync"]:
            paths = [os.fsencode(path) for path in (change["path"], change["target"]) if path]
            if any(_REPLACEMENT in path for path in paths):
                self.add(None)
            elif watched := list(filter(self._files.includes, paths)):
                self.add(watched)
            return
        if event is DISCONNECTED:
            notes.print("waiting for pmxcfs; changes are picked up when it is back")
        with self._changed:
            self._is_connected = event is not DISCONNECTED
            self.add(None)


def run_on_changes(
    events: Iterator[JsonObject], scopes: Sequence[bytes], command: Sequence[str], mountpoint: Path
) -> NoReturn:
    """Run the command once, and again whenever a watched file changes. Runs never overlap.

    ``scopes`` are the files and directories to watch, relative to ``mountpoint``. ``events`` are
    the daemon's change notifications.
    """
    files = WatchedFiles(scopes, mountpoint)
    pending = PendingChanges(events, files)
    known: dict[bytes, bytes] = {}
    unhandled: set[bytes] = set()  # the files that have changed since the last successful run
    must_run = True
    while True:
        changes = _next_changes(files, pending, known)
        unhandled.update(changes)
        for path, checksum in changes.items():
            if checksum is None:
                del known[path]
            else:
                known[path] = checksum
        if (changes or must_run) and _run(command, map(files.absolute, sorted(unhandled))):
            unhandled.clear()
        # The command may have read a file that was changed and changed back while it ran. So it
        # runs again, but only once: it may be the command itself that rewrites the file.
        must_run = bool(changes) and not pending.is_empty


def _next_changes(
    files: WatchedFiles, pending: PendingChanges, known: Mapping[bytes, bytes]
) -> Checksums:
    """Wait for change events and for a pause after them; then return the files that changed.

    ``known`` maps paths to their last seen checksums. The result maps each path whose content now
    differs to its new checksum, or to None if the file is gone. It may be empty.
    """
    pending.wait()
    deadline_s = time.monotonic() + DELAY_S_MAX
    changes: Checksums = {}
    while True:
        paths = pending.take(deadline_s)
        found = files.read(paths)
        if found is None:  # not mounted: do not report all files as deleted
            pending.add(None)
            time.sleep(QUIET_S)
            pending.wait()
            deadline_s = time.monotonic() + DELAY_S_MAX
            continue
        if paths is None:  # all files were read, so one that was not found is gone
            changes |= dict.fromkeys([*known, *changes])
        changes |= found
        changes = {path: new for path, new in changes.items() if new != known.get(path)}
        left_s = deadline_s - time.monotonic()
        if left_s > 0 and any(
            new == EMPTY_CHECKSUM and path in known for path, new in changes.items()
        ):
            pending.wait(left_s)  # a program has truncated a file, and will probably write it
        if left_s <= 0 or pending.is_empty:
            return changes
        pending.wait()


def _run(command: Sequence[str], paths: Iterable[bytes]) -> bool:
    """Run the command with one path per line as its input; return whether it succeeded."""
    with tempfile.TemporaryFile("w+", encoding="utf-8") as lines:
        lines.writelines(f"{printable(path)}\n" for path in paths)
        lines.seek(0)
        try:
            status = subprocess.run(command, stdin=lines, check=False).returncode
        except OSError as error:
            raise CommandError(f"cannot run {command[0]}: {error.strerror}") from None
    if status:
        notes.print(
            f"{command[0]} failed with status {status}; it will run again at the next change, and "
            "will then also get the paths from this failed run"
        )
    return not status
