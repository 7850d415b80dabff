"""Finds out from /proc what a process runs, and which person is behind it."""

import os
import pwd
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

UNDO_NAME = "pmxcfs-undo"
"""The name that ``pmxcfs-ctl undo`` gives its process, so that it is an action of its own."""

NO_LOGIN = 2**32 - 1
"""The login user and the audit session of daemons."""

ANCESTORS_MAX = 16

_PARENT, _SESSION, START = 1, 3, 19
"""Fields of ``stat``, counted from behind the name; see proc(5)."""


class Author(NamedTuple):
    """Who made a change, as far as the node on which it was made can tell.

    Attributes:
        program: what the process runs, without anything that could be a secret.
        login: the user id with which its person has logged in there.
        user: the user of Proxmox VE, if the program says for whom it works.
        account: the name of the login.
        session: the same for all changes of one task, worker or login session of that node.
        guess: who used the web interface at that time, if one of its workers made the change.
    """

    program: str | None = None
    login: int | None = None
    user: str | None = None
    account: str | None = None
    session: str | None = None
    guess: str | None = None

    @property
    def is_task(self) -> bool:
        """Whether all changes of its session are one action, however long it pauses."""
        return (self.session or "").startswith("task ")

    @property
    def is_web(self) -> bool:
        """Whether it is a worker of the web interface, which serves everybody."""
        return self.user is None and (self.program or "").endswith(" worker")

    @property
    def person(self) -> str | None:
        """The person, in words."""
        if self.is_web:
            return None if self.guess is None else f"probably {self.guess}"
        account = self.account or (None if self.login is None else account_of(self.login))
        is_by_sudo = self.user == "root@pam" and account not in (None, "root")
        return f"{account} as root@pam" if is_by_sudo else self.user or account


def identify(process: Path) -> Iterator[Author]:
    """Yield more and more of what is known about a process; each further step may block.

    Raises:
        OSError: the process is gone, or hidden from us.
    """
    name, fields = _stat_of(process)
    own = f"{process.name} {fields[START]}"
    yield Author(name)
    program, user = program_of(_read(process / "cmdline"), name)
    if Author(program).is_web:
        yield Author(program, session=f"worker {own}")
        return
    login, account = _number(process / "loginuid"), None
    if login is None:
        with suppress(OSError):
            login, account = _person_above(process)
    session = f"{login} {_number(process / 'sessionid') or fields[_SESSION]}"
    if user is not None or name == UNDO_NAME:
        program, session = (program if user else "pmxcfs-ctl undo"), f"task {own}"
    user = user or account
    yield Author(program, login, user, account if login is None else f"user {login}", session)
    if login is not None:
        yield Author(program, login, user, account_of(login), session)


def account_of(login: int) -> str:
    """Return the name of a user id on this node."""
    try:
        return pwd.getpwuid(login).pw_name
    except KeyError:
        return f"user {login}"


def _person_above(process: Path) -> tuple[int | None, str | None]:
    """Return who started a process, from its parents: without auditing there is no login id."""
    for _ in range(ANCESTORS_MAX):
        if owner := process.stat().st_uid:
            return owner, None
        name, fields = _stat_of(process)
        if name.startswith("sshd") and (found := _SSH_SESSION.match(_read(process / "cmdline"))):
            return None, found[1].decode()
        if int(fields[_PARENT]) <= 1:
            break
        process = process.with_name(fields[_PARENT])
    return None, None


def _stat_of(process: Path) -> tuple[str, list[str]]:
    name, _, fields = _read(process / "stat").decode(errors="replace").rpartition(")")
    return name.partition("(")[2], fields.split()


def _number(path: Path) -> int | None:
    """Return a number that a login has set for good; sudo and su do not change it."""
    try:
        number = int(_read(path))
    except FileNotFoundError:  # a kernel without auditing
        return None
    return None if number == NO_LOGIN else number


def _read(path: Path) -> bytes:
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
