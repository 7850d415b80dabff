"""Finds out who makes a change on this node: the program, and the person behind it.

The kernel names the process of each request. To read its command line can take long, since that
waits for the lock of its memory, and the process may itself wait for our mount. So threads do it,
and a request waits for them only for a moment, once it has its change: many programs end right
after it.
"""

import os
import re
import threading
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from time import monotonic

import trio

from pmxcfs.errors import OperationError
from pmxcfs.history.commits import Commits
from pmxcfs.process.coroutines import Future
from pmxcfs.process.event_loop import plain_calls
from pmxcfs.replication.events import Ticket

READING_S_MAX = 0.05
"""How long a command line may take."""

KNOWN_S = 1.0
"""How long to use what is known of a process without a check. After that its name and start time
are compared, which costs a tenth of reading everything anew."""

ASKED_MAX = 4096
PROCESSES_MAX = 256
ANCESTORS_MAX = 16

PROCESSES = "/proc"

_START = 19
"""The field of ``stat`` with the start time, after the name; see proc(5)."""

NO_LOGIN = 2**32 - 1
"""The login user of daemons."""


class Author:
    """Who made a change.

    Attributes:
        program: what the process runs; None if it can't be seen.
        login: the user id with which its person has logged in.
        user: their name, if the program says for whom it works, as tasks of Proxmox VE do.
        is_known: whether that was found out, as far as possible.
    """

    def __init__(self) -> None:
        self.program: str | None = None
        self.login: int | None = None
        self.user: str | None = None
        self.is_known = False
        self._waiting: list[Future[None]] = []

    async def wait(self) -> None:
        """Return once it is known, or the caller was interrupted."""
        if self.is_known:
            return
        known: Future[None] = Future()
        self._waiting.append(known)
        try:
            await known
        except OperationError:
            return

    def note_known(self) -> None:
        """Note that it is known; to be called in the event loop."""
        self.is_known = True
        waiting, self._waiting = self._waiting, []
        for known in waiting:
            known.set(None)


class Authors:
    """Who has asked for which change.

    Args:
        commits: their authors are wanted as long as anybody follows them.
        processes: where the kernel describes them.
    """

    def __init__(self, commits: Commits, processes: str = PROCESSES) -> None:
        self._commits = commits
        self._processes = processes
        self._asked: dict[Ticket, Author] = {}
        self._known: dict[int, tuple[Author, float, bytes]] = {}
        self._reader: _Reader | None = None

    @property
    def are_wanted(self) -> bool:
        """Whether anybody needs them."""
        return self._commits.are_followed

    def note(self, ticket: Ticket, process: int) -> Author:
        """Note that a process asks for a change, and begin to find out what it is."""
        known, now_s = self._known.get(process), monotonic()
        if known is not None and now_s - known[1] < KNOWN_S:
            author = known[0]
        else:
            identity = self._identity_of(process)
            is_same = known is not None and identity and known[2] == identity
            author = known[0] if known is not None and is_same else self._look_at(process)
            if len(self._known) >= PROCESSES_MAX:
                self._known.clear()
            self._known[process] = (author, now_s, identity)
        if len(self._asked) >= ASKED_MAX:  # nobody was told of these changes
            self._asked.clear()
        self._asked[ticket] = author
        return author

    def take(self, ticket: Ticket) -> Author | None:
        """Return who has asked for a change, once."""
        return self._asked.pop(ticket, None)

    def _identity_of(self, process: int) -> bytes:
        """Return the name and the start of a process; nothing if it is gone or hidden.

        Other than the command line, this never waits for the process.
        """
        try:
            name, _, numbers = _read(f"{self._processes}/{process}/stat").rpartition(b")")
            return name + numbers.split()[_START]
        except (OSError, IndexError):
            return b""

    def _look_at(self, process: int) -> Author:
        if self._reader is None:
            self._reader = _Reader(self._processes)
        author = Author()
        self._reader.read(process, author)
        return author


class _Reader:
    """Two threads: one reads command lines, the other waits for that within a bound."""

    def __init__(self, processes: str) -> None:
        self._processes = processes
        self._loop = plain_calls()
        self._wanted: SimpleQueue[tuple[int, Author]] = SimpleQueue()
        self._lines_wanted: SimpleQueue[int] = SimpleQueue()
        self._lines: SimpleQueue[tuple[int, bytes]] = SimpleQueue()
        self._late = 0
        self._has_threads = False

    def read(self, process: int, author: Author) -> None:
        """Find out about a process, and complete its author."""
        try:
            if not self._has_threads:
                threading.Thread(target=self._read_lines, name="authors", daemon=True).start()
                threading.Thread(target=self._answer, name="authors", daemon=True).start()
                self._has_threads = True
        except RuntimeError:  # there are too many threads
            author.note_known()
            return
        self._wanted.put((process, author))

    def _answer(self) -> None:
        while True:
            process, author = self._wanted.get()
            with suppress(OSError, ValueError, IndexError):  # it is gone, or hidden
                author.program, author.login, author.user = self._identify(process)
            try:
                self._loop.call_soon(author.note_known)
            except trio.RunFinishedError:
                return

    def _identify(self, process: int) -> tuple[str | None, int | None, str | None]:
        """Return program, login and user of a process, as ``Author`` has them.

        Raises:
            OSError: the process is gone, or hidden from us.
        """
        if not process:
            return "a process in another container", None, None
        name = self._about(process, "comm").decode(errors="replace").strip()
        program, user = program_of(self._line_of(process), name)
        login = self._login_of(process)
        if login is None and user is None:
            login, user = self._person_above(process)
        return program, login, user

    def _login_of(self, process: int) -> int | None:
        """Return the user id that a login has set for good; sudo and su don't change it."""
        try:
            login = int(self._about(process, "loginuid"))
        except FileNotFoundError:  # a kernel without auditing
            return None
        return None if login == NO_LOGIN else login

    def _person_above(self, process: int) -> tuple[int | None, str | None]:
        """Return who started a process, from its parents: without auditing there is no login id."""
        for _ in range(ANCESTORS_MAX):
            owner = Path(self._processes, str(process)).stat().st_uid
            if owner:
                return owner, None
            if self._about(process, "comm").startswith(b"sshd"):
                session = _SSH_SESSION.match(self._line_of(process))
                if session is not None:
                    return None, session[1].decode()
            process = int(self._about(process, "stat").rpartition(b")")[2].split()[1])
            if process <= 1:
                break
        return None, None

    def _about(self, process: int, name: str) -> bytes:
        return _read(f"{self._processes}/{process}/{name}")

    def _line_of(self, process: int) -> bytes:
        """Return the command line of a process; nothing if that takes too long."""
        while self._late:
            try:
                self._lines.get_nowait()
            except Empty:
                return b""
            self._late -= 1
        self._lines_wanted.put(process)
        try:
            return self._lines.get(timeout=READING_S_MAX)[1]
        except Empty:
            self._late += 1
            return b""

    def _read_lines(self) -> None:
        while True:
            process = self._lines_wanted.get()
            try:
                line = _read(f"{self._processes}/{process}/cmdline")
            except OSError:
                line = b""
            self._lines.put((process, line))


def _read(path: str) -> bytes:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, 4096)
    finally:
        os.close(descriptor)


_SSH_SESSION = re.compile(rb"sshd[\w-]*: ([\w.-]+)[@ ]")
_TASK = re.compile(r"task UPID:[^:]*:[^:]*:[^:]*:[^:]*:([\w-]*):([\w./-]*):([^:\s]*):")
_ANSIBLE = re.compile(r"AnsiballZ_(\w+)\.py")
_WORKER = re.compile(r"(\w+ worker)\b")
_WORD = re.compile(r"[a-z][a-z-]*|[0-9]+")
_PATH = re.compile(r"/[\w/.-]*")

_INTERPRETERS = {
    "perl": re.compile(r"-[tTuUwWX]+"),
    "python": re.compile(r"-[bBdEiIOPqRsSuvx]+"),
    "sh": re.compile(r"-[aefhklmnuvx]+"),
    "dash": re.compile(r"-[aefhklmnuvx]+"),
    "bash": re.compile(r"-[aefhklmnuvx]+"),
}
"""With the options that may come before the script. After any other one there may be its text."""

_TOOLS = frozenset(
    ("ha-manager", "pct", "pveceph", "pvecm", "pvenode", "pvesh", "pvesm", "pvesr", "pveum", "qm")
)
"""Those of Proxmox VE: their first words say what is done, and to which guest."""

_WORDS_MAX = 3


def program_of(line: bytes, name: str) -> tuple[str, str | None]:
    """Return what a process runs, and for whom, if it says so.

    Passwords are given as options and as words. So only the program or its script is named; the
    tools of Proxmox VE are known, and their words before the first option are kept.

    Args:
        line: its command line, with a NUL after each word.
        name: of the program, as the kernel has it.
    """
    words = [word.decode(errors="replace") for word in line.rstrip(b"\0").split(b"\0")]
    task = _TASK.match(words[0])
    if task is not None:
        return f"task {task[1]} {task[2]}".strip(), task[3] or None
    worker = _WORKER.match(words[0])
    if worker is not None:
        return worker[1], None
    program = _base(words.pop(0))
    if not program or " " in program:
        return name, None
    harmless = _INTERPRETERS.get(program.rstrip("0123456789."))
    if harmless is not None:
        while words and harmless.fullmatch(words[0]):
            del words[0]
        if not words or words[0].startswith("-") or not words[0]:
            return program, None
        program = _base(words.pop(0))
        module = _ANSIBLE.fullmatch(program)
        if module is not None:
            return f"ansible {module[1]}", None
    if program in _TOOLS:
        known = _PATH if program == "pvesh" else _WORD
        for word in words[:_WORDS_MAX]:
            if not (_WORD.fullmatch(word) or known.fullmatch(word)):
                break
            program += f" {word}"
    return program, None


def _base(path: str) -> str:
    return path.rpartition("/")[2].removeprefix("-")
