"""Looks up the author of a change in /proc: the program, the login and the session.

Only a program's name is recorded, since passwords are passed both as options and as positional
arguments. The tools of Proxmox VE are known well enough to record their first arguments.
"""

import pwd
import re
from collections.abc import Iterator
from typing import NamedTuple

from pmxcfs.core.host.procfs import Identity, audit_id_of, command_line_of, identity_of, owner_of

UNDO_NAME = "pmxcfs-undo"
MOVE_NAME = "pmxcfs-move"
RESTORE_NAME = "pmxcfs-restore"
MERGE_NAME = "pmxcfs-merge"
CLUSTER_NAME = "pmxcfs-cluster"

OWN_PROGRAMS = {
    UNDO_NAME: "pmxcfs-ctl undo",
    MOVE_NAME: "pmxcfs-ctl move-node",
    RESTORE_NAME: "pmxcfs-ctl restore",
    MERGE_NAME: "pmxcfs-ctl merge",
    CLUSTER_NAME: "pmxcfs-ctl cluster",
}
"""Our commands, by the process name that they set so that their changes form a separate action."""

ANCESTORS_MAX = 16


class Author(NamedTuple):
    """The program and person that made a change, as determined on the node where it was made.

    Attributes:
        program: the program's name, without any arguments that could contain a secret.
        login: the uid with which the person logged in on that node.
        user: the Proxmox VE user, if the process title names one.
        account: the account name of the ``login`` uid.
        session: an identifier that is the same for all changes of one task, worker or login session
            of that node.
        guess: the probable user according to pveproxy's access log, if a worker process of the web
            interface made the change.
    """

    program: str | None = None
    login: int | None = None
    user: str | None = None
    account: str | None = None
    session: str | None = None
    guess: str | None = None

    @property
    def is_task(self) -> bool:
        """Whether the change was made by a Proxmox VE task or by one of ``OWN_PROGRAMS``.

        The history groups the changes of such a process as one command, even across long pauses.
        """
        return (self.session or "").startswith("task ")

    @property
    def is_undo(self) -> bool:
        """Whether the change was made by ``pmxcfs-ctl undo``."""
        return self.program == OWN_PROGRAMS[UNDO_NAME]

    @property
    def is_proxmox(self) -> bool:
        """Whether the author is a Proxmox VE task, service or command.

        Unlike an editor, such a program may have changed a guest's disks along with its
        configuration.
        """
        name = (self.program or "").partition(" ")[0]
        return name == "task" or name in _TOOLS or name.startswith(("pve", "qm", "vz"))

    @property
    def is_web(self) -> bool:
        """Whether the change came from a web interface worker process, which serves all users."""
        return self.user is None and (self.program or "").endswith(" worker")

    @property
    def person(self) -> str | None:
        """The display name of the person who made the change; None if it is unknown."""
        if self.is_web:
            return None if self.guess is None else f"probably {self.guess}"
        account = self.account or (None if self.login is None else account_of(self.login))
        is_by_sudo = self.user == "root@pam" and account not in (None, "root")
        return f"{account} as root@pam" if is_by_sudo else self.user or account


def identify(processes: str, number: int, identity: Identity) -> Iterator[Author]:
    """Look up the program and user of the process with PID ``number``, in up to three stages.

    Each stage yields an Author. The first stage never blocks. The second reads the command line,
    and the third looks up the account name; both can block.

    Args:
        processes: the path of /proc.
        identity: the process's name, session id and start time, as read earlier from
            /proc/PID/stat; empty if the process was not visible.
    """
    if not identity:
        yield Author(None if number else "a process in another container")
        return
    name, session, start = identity
    login = _login_of(processes, number)
    session = f"{login} {audit_id_of(processes, number, 'sessionid') or session}"

    def author_of(line: bytes) -> Author:
        program, user = program_of(line or name.encode(), name)
        if Author(program).is_web:
            return Author(program, session=f"worker {number} {start}")
        program = OWN_PROGRAMS.get(name, program)
        is_task = name in OWN_PROGRAMS or program.startswith("task ")
        account = None if login is None else f"user {login}"
        return Author(
            program, login, user, account, f"task {number} {start}" if is_task else session
        )

    yield author_of(b"")
    line = command_line_of(number, processes)
    author = author_of(line if identity_of(processes, number) in (identity, ()) else b"")
    yield author
    if author.login is not None:
        yield author._replace(account=account_of(author.login))


def account_of(login: int) -> str:
    """Return the account name of a uid on this node, or ``user UID`` if there is none."""
    try:
        return pwd.getpwuid(login).pw_name
    except KeyError:
        return f"user {login}"


def _login_of(processes: str, number: int) -> int | None:
    """Return the login uid of the process with PID ``number``; None if there is no login.

    ``processes`` is the path of /proc. If the kernel's audit login uid is not set, the uid is taken
    from the process or its ancestors.
    """
    login = audit_id_of(processes, number, "loginuid")
    for _ in range(ANCESTORS_MAX if login is None else 0):
        if (found := owner_of(processes, number)) is None:
            break
        name, owner, number = found
        if owner or name.startswith("sshd"):
            return owner
    return login


_TASK = re.compile(r"task UPID:[^:]*:[^:]*:[^:]*:[^:]*:([^:\s]*):([^:\s]*):([^:\s]*):")
_ANSIBLE = re.compile(r"AnsiballZ_(\w+)\.py")
_WORKER = re.compile(r"(\w+) worker?\b")  # the kernel truncates process names to 15 bytes
_WORD = re.compile(r"[a-z][a-z-]*|[0-9]+")
_PATH = re.compile(r"/[\w/.-]*")

_INTERPRETERS = {
    "perl": re.compile(r"-[tTuUwWX]+|-I.+"),
    "python": re.compile(r"-[bBdEiIOPqRsSuvx]+"),
    "sh": re.compile(r"-[aefhklmnuvx]+"),
    "dash": re.compile(r"-[aefhklmnuvx]+"),
    "bash": re.compile(r"-[aefhklmnuvx]+"),
}
"""Each interpreter's options that may precede a script name. Others, like -c, may take code."""

_TOOLS = frozenset(
    ("ha-manager", "pct", "pveceph", "pvecm", "pvenode", "pvesh", "pvesm", "pvesr", "pveum", "qm")
)
"""The Proxmox VE commands, whose first arguments name the subcommand and the guest."""

_WORDS_MAX = 3


def program_of(line: bytes, name: str) -> tuple[str, str | None]:
    """Return a short label for a process, and the Proxmox VE user if its process title names one.

    The label is the name of the program or script. A Proxmox VE command also gets up to three
    harmless arguments, as in ``qm set 100``. Other arguments are omitted: they may be passwords.
    Proxmox VE tasks and workers get labels like ``task qmstart 100`` and ``pvedaemon worker``.

    Args:
        line: the process's command line, with a NUL after each word.
        name: the process's name in the kernel (``comm``), used if the command line gives none.
    """
    words = [word.decode(errors="replace") for word in line.rstrip(b"\0").split(b"\0")]
    task = _TASK.match(words[0])
    if task is not None:
        return f"task {task[1]} {task[2]}".strip(), task[3] or None
    worker = _WORKER.match(words[0])
    if worker is not None:
        return f"{worker[1]} worker", None
    program = _basename(words.pop(0))
    if not program or " " in program:
        return name, None
    harmless = _INTERPRETERS.get(program.rstrip("0123456789."))
    if harmless is not None:
        while words and harmless.fullmatch(words[0]):
            del words[0]
        if not words or words[0].startswith("-") or not words[0]:
            return program, None
        program = _basename(words.pop(0))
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


def _basename(path: str) -> str:
    return path.rpartition("/")[2].removeprefix("-")
