"""Tracks which local process has requested which change, without delaying the change.

Many programs exit right after their change, so the event loop immediately reads the /proc files
that never block. A thread looks up the command line and the account name, which can block: reading
a command line needs the process's memory lock, whose holder may be waiting for our mount, and an
account name may come from a directory server.
"""

import os
from _thread import start_new_thread
from collections.abc import Iterator
from contextlib import suppress
from threading import Semaphore
from time import monotonic
from typing import Final

import trio

from pmxcfs.core.history.author_lookup import Author, identify
from pmxcfs.core.host.procfs import Identity, identity_of, is_running, process_of
from pmxcfs.core.storage.effects import Ticket

LOOKUP_S_MAX: Final = 1.0

REGULARS_MAX: Final = 16
"""How many of the processes that make several changes have an open file in /proc."""

TICKETS_MAX: Final = 4096
PROCESSES_MAX: Final = 256
LOCKS_MAX: Final = 4096

_lookups: Final = Semaphore(64)
"""Limits the threads that a stalled disk or directory server can block."""

_HELPERS: Final = ("mkdir", "touch", "sudo", "timeout")
"""Commands that take or refresh a lock for the script that runs them, and then exit."""


class Caller:
    """A local process that changes a file, with its author (program and user).

    The author is looked up in stages, because some lookups can block. ``findings`` yields one
    Author per stage. The constructor runs the first stage, which never blocks. A background thread
    runs the remaining stages, and updates ``author`` after each.
    """

    def __init__(self, findings: Iterator[Author], identity: Identity | None = None) -> None:
        self.author = next(findings)
        self.identity = identity
        self.holder: LockHolder | None = None
        self._deadline_s = monotonic() + LOOKUP_S_MAX
        if _lookups.acquire(blocking=False):
            try:
                start_new_thread(self._finish_lookup, (findings,))
            except RuntimeError:  # there are too many threads
                _lookups.release()

    @property
    def is_lookup_done(self) -> bool:
        """Whether the lookup of this process's program and user has finished or timed out."""
        return monotonic() >= self._deadline_s

    async def wait(self) -> None:
        """Wait until the lookup of this process's program and user has finished or timed out."""
        while not self.is_lookup_done:  # noqa: ASYNC110  # only watchers wait, rarely
            await trio.sleep(0.002)

    def _finish_lookup(self, findings: Iterator[Author]) -> None:
        try:
            for author in findings:
                self.author = author
        finally:
            _lookups.release()
        self._deadline_s = 0.0


class _Regular:
    """Recognises a process that makes several changes, at a tenth of the cost of its identity.

    An open file in /proc fails once its process has ended, even if the PID is reused.

    Raises:
        OSError: the process is gone, or not visible.
    """

    def __init__(self, processes: str, pid: int) -> None:
        self._pid = pid
        self._session = os.getsid(pid)
        self._descriptor = os.open(f"{processes}/{pid}/comm", os.O_RDONLY)
        self._name = self._read_name()

    @property
    def is_unchanged(self) -> bool:
        """Whether the process still runs, with the same name and in the same session."""
        try:
            is_same_session = os.getsid(self._pid) == self._session
        except OSError:
            return False
        return is_same_session and self._name != b"" and self._read_name() == self._name

    def close(self) -> None:
        """Close the file in /proc."""
        os.close(self._descriptor)

    def _read_name(self) -> bytes:
        try:
            return os.pread(self._descriptor, 64, 0)
        except OSError:
            return b""


class LockHolder:
    """The local process that holds a cluster lock, such as the script that ran ``mkdir``."""

    def __init__(self, processes: str, pid: int, caller: Caller) -> None:
        self.pid = pid
        self._processes = processes
        self._caller = caller

    @property
    def program(self) -> str | None:
        """The name of the program that the lock holder runs, or ran; None if unknown."""
        return self._caller.author.program

    @property
    def is_running(self) -> bool:
        """Whether the process is still alive."""
        return is_running(self._processes, self.pid, self._caller.identity or ())


class AuthorTracker:
    """Remembers which local process requested each change that is still in progress.

    Call ``note`` only while ``is_enabled`` is true. That is the case if the history is enabled, or
    if a client is watching for changes.

    Attributes:
        lock_holders: the local process that last took or refreshed each lock, by lock path.
    """

    def __init__(self, processes: str = "/proc") -> None:
        self.is_enabled = False
        self._processes = processes
        self.lock_holders: dict[bytes, LockHolder] = {}
        self._postponed: dict[Ticket, int] = {}
        self._by_ticket: dict[Ticket, Caller] = {}
        self._by_process: dict[int, Caller] = {}
        self._regulars: dict[int, _Regular] = {}

    def note(self, ticket: Ticket, process: int) -> None:
        """Record which process requested a change, and start looking up its program and user.

        ``ticket`` is the daemon's internal id for the request, and ``process`` is the PID.
        """
        if len(self._by_ticket) >= TICKETS_MAX:  # these requests never led to a commit
            self._by_ticket.clear()
        self._by_ticket[ticket] = self._caller_of(process)

    def postpone(self, ticket: Ticket, process: int) -> None:
        """Like ``note``, but leave the work to ``note_postponed``, so the change is sent first."""
        self._postponed = {ticket: process}

    def note_postponed(self, ticket: Ticket) -> None:
        """Look up the author of a change that is now waiting for the group."""
        if ticket in self._postponed:
            self.note(ticket, self._postponed[ticket])

    def note_lock(self, path: bytes, process: int) -> None:
        """Record which process has taken or refreshed the lock at a path.

        Call this before replying to the process, while it can still be looked up in /proc.
        """
        caller = self._caller_of(process)
        if caller.holder is None and caller.identity:
            name, pid, parent = process_of(self._processes, process)
            while name in _HELPERS and parent > 1:
                name, pid, parent = process_of(self._processes, parent)
            owner = caller if pid == process else self._caller_of(pid)
            caller.holder = LockHolder(self._processes, pid, owner) if owner.identity else None
        if len(self.lock_holders) >= LOCKS_MAX:  # stale entries for locks that others removed
            self.lock_holders.clear()
        if caller.holder is None:  # the process runs in another PID namespace
            self.lock_holders.pop(path, None)
        else:
            self.lock_holders[path] = caller.holder

    def note_renewal(self, path: bytes, process: int) -> None:
        """Like ``note_lock``, but skip the lookup if the known holder has refreshed its lock."""
        holder = self.lock_holders.get(path)
        if holder is None or holder.pid != process:
            self.note_lock(path, process)

    def _caller_of(self, process: int) -> Caller:
        caller = self._by_process.get(process)
        regular = self._regulars.get(process)
        if caller is not None and regular is not None and regular.is_unchanged:
            return caller
        if regular is not None:
            self._regulars.pop(process).close()
        if caller is not None:  # before the identity is read, so that no change of it is missed
            self._add_regular(process)
        identity = identity_of(self._processes, process)
        if caller is None or caller.identity != identity:
            if len(self._by_process) >= PROCESSES_MAX:
                self._by_process.clear()
            caller = Caller(identify(self._processes, process, identity), identity)
            self._by_process[process] = caller
        return caller

    def _add_regular(self, process: int) -> None:
        if len(self._regulars) >= REGULARS_MAX:
            self._regulars.pop(next(iter(self._regulars))).close()
        with suppress(OSError):
            self._regulars[process] = _Regular(self._processes, process)

    def take(self, ticket: Ticket | None) -> Caller | None:
        """Return and forget the process that made the request with the id ``ticket``, if known."""
        return None if ticket is None else self._by_ticket.pop(ticket, None)
