"""Finds processes of a node in /proc: those of a user's program, and those left by a test."""

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MARK = "PMXCFS_LAB_PROGRAM"
"""The environment variable whose value identifies the processes of one program."""

CLIENT = "client"
"""The value of `MARK` for the commands of a run's clients."""

OF_THE_LAB = (b"pmxcfs_lab", b"/run/lab", b"/run/held-locks")
"""The command line of each helper of the lab contains one of these."""

OF_THE_NODE = ("corosync-qdevic", "corosync-qnetd", "sshd", "sshd-session", "systemd", "(sd-pam)")
"""The names of processes that belong to a node although no service contains them."""


class _Process(NamedTuple):
    pid: int
    name: str
    parent: int
    session: int


def members(token: str = "", session: int = 0) -> list[int]:
    """Return the living processes that have this value of `MARK`, or are in this session."""
    marked = f"{MARK}={token}".encode()
    return [
        each.pid
        for each in _processes()
        if (session and each.session == session)
        or (token and marked in _read(each.pid, "environ").split(b"\0"))
    ]


def leftovers(daemons: Collection[int]) -> dict[int, str]:
    """Return the command line of each process that is no part of the node or of the lab."""
    table = {each.pid: each for each in _processes()}
    has_units = table[1].name == "systemd"

    def belongs(process: _Process) -> bool:
        line = _read(process.pid, "cmdline")
        if not line or process.pid in daemons or any(word in line for word in OF_THE_LAB):
            return True  # without a command line, it is a kernel thread or is exiting
        if has_units and b":/system.slice/" in _read(process.pid, "cgroup"):
            return True
        is_orphan = process.parent in (1, os.getpid()) or process.parent not in table
        return not is_orphan and belongs(table[process.parent])

    return {
        pid: _read(pid, "cmdline").replace(b"\0", b" ").decode(errors="replace").strip()
        for pid, process in table.items()
        if pid != 1 and process.name not in OF_THE_NODE and not belongs(process)
    }


def send(pids: Iterable[int], number: int) -> None:
    """Send a signal to those of these processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _processes() -> Iterator[_Process]:
    for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):  # noqa: PTH208
        head, _, rest = _read(pid, "stat").decode(errors="replace").rpartition(") ")
        if rest and rest[0] not in "ZX":
            _, parent, _, session, *_ = rest.split()
            yield _Process(pid, head.partition("(")[2], int(parent), int(session))


def _read(pid: int, name: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:  # it has exited
        return b""
