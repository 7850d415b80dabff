"""Remembers which process has asked for which change on this node.

To read the command line of a process can take long, since that waits for the lock of its memory,
and the process may itself wait for our mount. So a thread does it. The first request of a process
waits for that thread once it has its change, because many programs end right after it.
"""

import os
from _thread import start_new_thread
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Final

import trio

from pmxcfs.errors import OperationError
from pmxcfs.history.commits import Commits
from pmxcfs.history.programs import START, Author, identify
from pmxcfs.loop.coroutines import Future
from pmxcfs.loop.event_loop import plain_calls
from pmxcfs.replication.events import Ticket

READING_S_MAX: Final = 0.25

KNOWN_S: Final = 1.0
"""How long to use what is known of a process before its name and start time are checked."""

ASKED_MAX: Final = 4096
PROCESSES_MAX: Final = 256


class Caller:
    """A process that makes changes.

    Attributes:
        author: what is known about it so far.
        is_known: whether nobody should wait for more.
    """

    def __init__(self, identity: bytes = b"") -> None:
        self.author = Author()
        self.is_known = False
        self.identity = identity
        self.checked_s = 0.0
        self._waiting: list[Future[None]] = []

    async def wait(self) -> None:
        """Return once it is known, or the request was interrupted."""
        if not self.is_known:
            known: Future[None] = Future()
            self._waiting.append(known)
            with suppress(OperationError):
                await known

    def note_known(self) -> None:
        """End all waiting; to be called in the event loop."""
        self.is_known = True
        while self._waiting:
            self._waiting.pop().set(None)

    def look_at(self, process: Path) -> None:
        """Begin to find out what a process is."""
        loop = plain_calls()

        def read() -> None:
            with suppress(OSError, ValueError, IndexError):  # it is gone, or hidden
                for author in identify(process):
                    self.author = author
            with suppress(trio.RunFinishedError):
                loop.call_soon(self.note_known)

        with suppress(RuntimeError):  # there are too many threads
            start_new_thread(read, ())
        loop.call_later(READING_S_MAX, self.note_known)


class Authors:
    """Who has asked for which change, as long as anybody follows the commits."""

    def __init__(self, commits: Commits, processes: str = "/proc") -> None:
        self._commits = commits
        self._processes = processes
        self._asked: dict[Ticket, Caller] = {}
        self._known: dict[int, Caller] = {}

    @property
    def are_wanted(self) -> bool:
        """Whether anybody needs them."""
        return self._commits.are_followed

    def note(self, ticket: Ticket, process: int) -> Caller:
        """Note that a process asks for a change, and begin to find out what it is."""
        caller, now_s = self._known.get(process), monotonic()
        if caller is None or now_s - caller.checked_s >= KNOWN_S:
            caller = self._check(process, caller)
            caller.checked_s = now_s
        if len(self._asked) >= ASKED_MAX:  # nobody was told of these changes
            self._asked.clear()
        self._asked[ticket] = caller
        return caller

    def take(self, ticket: Ticket) -> Caller | None:
        """Return who has asked for a change, once."""
        return self._asked.pop(ticket, None)

    def _check(self, process: int, known: Caller | None) -> Caller:
        place = f"{self._processes}/{process}"
        identity = _identity_of(place)
        if known is not None and known.identity == identity:
            return known
        if len(self._known) >= PROCESSES_MAX:
            self._known.clear()
        caller = self._known[process] = Caller(identity)
        if process:
            caller.look_at(Path(place))
        else:
            caller.author = Author("a process in another container")
            caller.note_known()
        return caller


def _identity_of(process: str) -> bytes:
    """Return the name and the start of a process, or nothing if it is gone; never blocks."""
    try:
        descriptor = os.open(f"{process}/stat", os.O_RDONLY | os.O_CLOEXEC)
        try:
            name, _, numbers = os.read(descriptor, 4096).rpartition(b")")
        finally:
            os.close(descriptor)
    except OSError:
        return b""
    return name + numbers.split()[START]
