"""Reads the state of processes from /proc.

This runs while files are written, so mypyc compiles the module for speed.
"""

# The membership guard imports this module, so it imports very little.

import os
import time
from _thread import get_native_id

PROC = "/proc"

NO_LOGIN = 2**32 - 1
"""The value of ``loginuid`` and ``sessionid`` for a process without a login session."""

Identity = tuple[str, ...]
"""A process's name, session id and start time; empty if the process is gone or not visible."""


def identity_of(processes: str, number: int) -> Identity:
    """Return the name, session id and start time of the process with PID ``number``.

    These distinguish it from a later process with the same PID. The result is empty if the process
    is gone. ``processes`` is the path of /proc. This function never blocks.
    """
    name, _, rest = read_proc(f"{processes}/{number}/stat").decode(errors="replace").rpartition(")")
    fields = rest.split(None, 20)  # see proc(5)
    return (name.partition("(")[2], fields[3], fields[19]) if fields else ()


def is_running(processes: str, number: int, identity: Identity) -> bool:
    """Whether the process with PID ``number`` and the start time in ``identity`` is still alive.

    ``processes`` is the path of /proc.
    """
    fields = _stat_fields(processes, number)
    return bool(fields) and fields[0] != "Z" and (fields[19],) == identity[2:]


def process_of(processes: str, thread: int) -> tuple[str, int, int]:
    """Return a thread's name, its process's PID and the parent's PID.

    ``processes`` is the path of /proc. If the thread is gone, the result is ``("", 0, 0)``.
    """
    values = _status_head(processes, thread)
    return values.get("Name", ""), int(values.get("Tgid", "0")), int(values.get("PPid", "0"))


def owner_of(processes: str, pid: int) -> tuple[str, int, int] | None:
    """Return a process's name, its real uid and its parent's PID; None if it is gone."""
    values = _status_head(processes, pid)  # stat can block during exec
    if "Uid" not in values:
        return None
    return values["Name"], int(values["Uid"].partition("\t")[0]), int(values["PPid"])


def audit_id_of(processes: str, pid: int, name: str) -> int | None:
    """Return a process's ``loginuid`` or ``sessionid``; None if the value is not set.

    These values identify a login, and sudo and su do not change them.
    """
    text = read_proc(f"{processes}/{pid}/{name}")
    return int(text) if text and int(text) != NO_LOGIN else None


def read_proc(path: str) -> bytes:
    """Return the first 4096 bytes of a file in /proc; empty if it cannot be read."""
    try:
        descriptor = os.open(path, os.O_RDONLY)  # a file object doubles the cost
    except OSError:
        return b""
    try:
        content = os.read(descriptor, 4096)
    except OSError:
        content = b""
    os.close(descriptor)
    return content


def needs_only_cpu(thread: int) -> bool:
    """Whether another thread of this process runs, or only waits for a processor or the GIL.

    A thread that waits for the GIL is in ``futex`` with a timeout, which is the fourth argument.
    """
    if thread == get_native_id():
        return False
    task = f"{PROC}/self/task/{thread}"
    before = read_proc(f"{task}/wchan")
    call = read_proc(f"{task}/syscall").split()
    is_in_futex = b"futex" in before + read_proc(f"{task}/wchan")
    return call == [b"running"] or (is_in_futex and len(call) > 4 and call[4] != b"0x0")


def state_of(pid: int) -> str:
    """Return the letter for a process's state, such as T (stopped); empty if it is not visible."""
    fields = _stat_fields(PROC, pid)
    return fields[0] if fields else ""


def age_s(pid: int) -> float | None:
    """Return how long a process has been running; None if it is not visible."""
    fields = _stat_fields(PROC, pid)
    if not fields:
        return None
    started_s = int(fields[19]) / os.sysconf("SC_CLK_TCK")  # since boot
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - started_s)


def status_of(pid: int) -> dict[str, str]:
    """Return the fields of the file ``status`` of a process or thread; none if it is gone."""
    try:
        with open(f"{PROC}/{pid}/status", "rb") as file:  # noqa: PTH123
            lines = file.read().decode(errors="replace").split("\n")  # names may be any bytes
    except OSError:
        return {}
    return {line.partition(":")[0]: line.partition(":")[2].strip() for line in lines}


def command_line_of(pid: int, processes: str = PROC) -> bytes:
    """Return the beginning of a process's arguments, each ended by a zero byte."""
    return read_proc(f"{processes}/{pid}/cmdline")


def cgroups_of(pid: int) -> str:
    """Return the lines that name a process's control groups."""
    return read_proc(f"{PROC}/{pid}/cgroup").decode(errors="replace")


def executable_of(pid: int) -> str:
    """Return the path of a process's program; empty if that is not visible."""
    return _link(pid, "exe")


def mount_table(pid: int) -> str:
    """Return the path of the file that lists a process's mounts."""
    return f"{PROC}/{pid}/mountinfo"


def root_of(pid: int) -> str:
    """Return the path that leads to a process's root directory, and through its mounts."""
    return f"{PROC}/{pid}/root"


def pids_named(name: str) -> list[int]:
    """Return all visible processes with this name."""
    return [pid for pid in _pids() if identity_of(PROC, pid)[:1] == (name,)]


def pid_of_each_mount_namespace() -> list[int]:
    """Return one process of each mount namespace that we may look into, this process first."""
    pids: dict[str, int] = {}
    for pid in [os.getpid(), *_pids()]:
        pids.setdefault(_link(pid, "ns/mnt"), pid)
    return [pid for namespace, pid in pids.items() if namespace]


def _pids() -> list[int]:
    return sorted(int(name) for name in os.listdir(PROC) if name.isdecimal())  # noqa: PTH208


def _link(pid: int, name: str) -> str:
    try:
        return os.readlink(f"{PROC}/{pid}/{name}")  # noqa: PTH115
    except OSError:
        return ""


def _status_head(processes: str, pid: int) -> dict[str, str]:
    lines = read_proc(f"{processes}/{pid}/status").decode(errors="replace").split("\n", 10)[:10]
    return {line.partition(":\t")[0]: line.partition(":\t")[2] for line in lines}


def _stat_fields(processes: str, pid: int) -> list[str]:
    return read_proc(f"{processes}/{pid}/stat").decode(errors="replace").rpartition(")")[2].split()
