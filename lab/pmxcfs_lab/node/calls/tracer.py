"""Traces the programs of a node, except its daemons, and stops them at each system call."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from pmxcfs_lab.node.calls.threads import Architecture, Request, Thread, ptrace

MARKS_CALLS, FOLLOWS_FORKS, REPORTS_EXEC = 0x1, 0x2 | 0x4 | 0x8, 0x10
AT_CALL = signal.SIGTRAP | 0x80
EVENT_EXEC, EVENT_STOP = 4, 128
ALL_THREADS = 0x40000000
STOPS_MAX = 200
"""How many stops `handle_stops` serves at a time, so that a busy program delays no request."""

Work = Iterator[str | None]
"""Handles one system call. It yields None to reach the next stop, and a key to stay at this one."""


class Role(Enum):
    """How a process is traced."""

    PROGRAM = auto()  # it stops at each system call
    LAUNCHER = auto()  # the lab's agent or systemd: only traced, so that its children are
    DAEMON = auto()  # not at all, and neither are its children


class Tracer:
    """Calls `begin` whenever a program's thread has stopped at a system call."""

    def __init__(self, architecture: Architecture, begin: Callable[[Thread], Work | None]) -> None:
        self.refused: dict[int, str] = {}  # the processes that cannot be traced, with the reason
        self._architecture = architecture
        self._begin = begin
        self._is_watching = False
        self._roles = {os.getpid(): Role.DAEMON}
        self._threads: dict[int, Thread] = {}
        self._work: dict[int, Work] = {}
        self._held: dict[int, str] = {}

    @property
    def may_end(self) -> bool:
        """Whether all threads would continue correctly without the tracer."""
        return not any(thread.is_altered for thread in self._threads.values())

    def watch(self, *, is_needed: bool) -> None:
        """Begin or cease to stop programs at their calls. Without that, they run at full speed."""
        if is_needed and not self._is_watching:
            for thread in self._threads.values():
                if self._roles.get(thread.pid) is Role.PROGRAM and thread.tid not in self._work:
                    with suppress(ProcessLookupError):
                        ptrace(Request.INTERRUPT, thread.tid)
        self._is_watching = is_needed

    def attach(self) -> None:
        """Trace the processes that are new, such as those that were started from outside."""
        pids = {int(name) for name in os.listdir("/proc") if name.isdecimal()}  # noqa: PTH208
        self._roles = {pid: role for pid, role in self._roles.items() if pid in pids}
        self.refused.clear()
        for pid in sorted(pids - self._roles.keys()):
            try:
                is_helper = self._roles.get(int(_status(pid)["PPid"])) is Role.DAEMON
                role = Role.DAEMON if is_helper else _role_of(pid)
                if role is not Role.DAEMON:
                    self._seize(pid, role)
                self._roles[pid] = role
            except PermissionError:
                with suppress(OSError):
                    status = _status(pid)
                    is_debugged = status["TracerPid"] != "0"
                    why = "a debugger traces it" if is_debugged else "the node lacks CAP_SYS_PTRACE"
                    self.refused[pid] = f"{status['Name']} (PID {pid}): {why}"
            except OSError:  # it has exited
                continue

    def handle_stops(self) -> bool:
        """Serve the stopped threads, without blocking. Return whether there may be more."""
        for _ in range(STOPS_MAX):
            try:
                tid, status = os.waitpid(-1, os.WNOHANG | ALL_THREADS)
            except ChildProcessError:
                return False
            if tid == 0:
                return False
            if os.WIFSTOPPED(status):
                with suppress(ProcessLookupError, FileNotFoundError):  # it was killed meanwhile
                    self._handle(tid, os.WSTOPSIG(status), event=status >> 16)
            else:
                self._forget(tid)
                self._roles.pop(tid, None)
        return True

    def release(self, key: str) -> None:
        """Let the threads continue whose work has yielded this key."""
        for tid in [tid for tid, holder in self._held.items() if holder == key]:
            del self._held[tid]
            with suppress(ProcessLookupError):
                self._advance(self._threads[tid])

    def _seize(self, pid: int, role: Role) -> None:
        tried: set[int] = set()
        # A thread that is not traced yet may start another one.
        while new := {int(task.name) for task in Path(f"/proc/{pid}/task").iterdir()} - tried:
            tried |= new
            for tid in new:
                with suppress(ProcessLookupError, FileNotFoundError):
                    self._seize_thread(tid, pid, role)

    def _seize_thread(self, tid: int, pid: int, role: Role) -> None:
        try:
            ptrace(Request.SEIZE, tid, 0, MARKS_CALLS | FOLLOWS_FORKS | REPORTS_EXEC)
        except PermissionError:
            status = _status(tid)
            if status["TracerPid"] != str(os.getpid()) and status["State"][0] not in "ZX":
                raise
        else:
            self._threads[tid] = Thread(tid, pid, self._architecture)
            if role is Role.PROGRAM:
                ptrace(Request.INTERRUPT, tid)

    def _handle(self, tid: int, number: int, event: int) -> None:
        thread = self._threads.get(tid) or self._adopt(tid)
        if number == AT_CALL:
            if tid not in self._work and (work := self._begin(thread)):
                self._work[tid] = work
            self._advance(thread)
        elif event == EVENT_EXEC:
            self._forget(thread.event_message())  # a thread that calls exec takes over the PID
            self._forget(tid)
            self._roles.pop(tid, None)
            self._resume(self._adopt(tid))
        elif event == EVENT_STOP and number != signal.SIGTRAP:
            ptrace(Request.LISTEN, tid)  # it is frozen, and stays so until SIGCONT
        else:
            self._resume(thread, pending_signal=0 if event else number)

    def _adopt(self, tid: int) -> Thread:
        pid = int(_status(tid)["Tgid"])
        if pid not in self._roles:
            self._roles[pid] = _role_of(pid)
        self._threads[tid] = Thread(tid, pid, self._architecture)
        return self._threads[tid]

    def _advance(self, thread: Thread) -> None:
        if thread.tid in self._work:
            try:
                key = next(self._work[thread.tid])
            except StopIteration:
                del self._work[thread.tid]
            else:
                if key is not None:
                    self._held[thread.tid] = key
                    return
        self._resume(thread)

    def _resume(self, thread: Thread, pending_signal: int = 0) -> None:
        role = self._roles.get(thread.pid)
        request = Request.CONT
        if role is Role.DAEMON:
            request = Request.DETACH
            self._forget(thread.tid)
        elif thread.tid in self._work or (role is Role.PROGRAM and self._is_watching):
            request = Request.SYSCALL
        ptrace(request, thread.tid, 0, pending_signal)

    def _forget(self, tid: int) -> None:
        self._threads.pop(tid, None)
        self._work.pop(tid, None)
        self._held.pop(tid, None)


def names_of(pid: int) -> list[str]:
    """Return the name of a process, then the file names of its program and of its script."""
    words = [word for word in _command_line(pid) if not word.startswith("-")]
    return [_status(pid)["Name"], *(word.rpartition("/")[2] for word in words[:2])]


def _role_of(pid: int) -> Role:
    name = _status(pid)["Name"]
    is_agent = any(word.startswith("pmxcfs_lab.node.") for word in _command_line(pid))
    if pid == 1 or is_agent or name.startswith("systemd"):
        return Role.LAUNCHER
    is_daemon = name == "pmxcfs" or name.startswith("corosync") or _serves_fuse(pid)
    return Role.DAEMON if is_daemon else Role.PROGRAM


def _serves_fuse(pid: int) -> bool:
    with suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            if descriptor.readlink() == Path("/dev/fuse"):
                return True
    return False


def _command_line(pid: int) -> list[str]:
    return os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")


def _status(tid: int) -> dict[str, str]:
    lines = os.fsdecode(Path(f"/proc/{tid}/status").read_bytes()).splitlines()
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
