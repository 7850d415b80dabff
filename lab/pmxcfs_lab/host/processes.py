"""Runs commands, and starts, finds and kills processes that outlive the one that started them.

Each such process keeps its PID file locked, so that a reused PID is never mistaken for it.
"""

import fcntl
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from pmxcfs_lab.errors import LabError, LabTimeoutError
from pmxcfs_lab.eventually import PATIENCE, wait_while
from pmxcfs_lab.host.tether import DETACHED

DEATH_WITHIN_S = 10.0 * PATIENCE

RUN_AFTER_STDIN_EOF = ("sh", "-c", 'read -r _; exec "$@"', "sh")

REMOVE_LAB = """
import sys
from pmxcfs_lab import open_lab
from pmxcfs_lab.host.record import lab_lock
lab = open_lab(sys.argv[1], provider=sys.argv[2])
with lab_lock(lab.layout.run, 3600):  # compose or vagrant may still be creating nodes
    pass
lab.down()
"""

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of a command on a node. As in a shell, signal N gives exit status 128 + N."""

    exit_status: int
    stdout: bytes
    stderr: bytes

    def __bool__(self) -> bool:
        """Whether the command has succeeded, so that `assert cluster.exec(...)` can fail."""
        return self.exit_status == 0


def on_all(names: Sequence[str], work: Callable[[str], Result]) -> dict[str, Result]:
    """Call a function for several nodes at the same time; return the results by node."""
    if len(names) == 1:  # without a thread, Ctrl-C ends a wait at once
        return {name: work(name) for name in names}
    with _deferred_interrupt(), ThreadPoolExecutor(max_workers=max(1, len(names))) as pool:
        return dict(zip(names, pool.map(work, names), strict=True))


@contextmanager
def _deferred_interrupt() -> Iterator[None]:
    """Raise the first KeyboardInterrupt after the block. In `threading` it becomes a RuntimeError.

    That concerns each signal that raises it: SIGINT, and those that `cli.temporary` adds.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    interrupting = [
        number
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(number) is signal.default_int_handler
    ]
    is_interrupted = False

    def restore() -> None:
        for number in interrupting:
            signal.signal(number, signal.default_int_handler)

    def note(*_: object) -> None:
        nonlocal is_interrupted
        is_interrupted = True
        restore()  # a second one does not wait

    try:
        for number in interrupting:
            signal.signal(number, note)
        yield
    finally:
        restore()
        if is_interrupted:
            raise KeyboardInterrupt


def spawn(
    argv: Sequence[str],
    record: Path,
    log: Path,
    within: Sequence[str] = (),
    pass_fds: Sequence[int] = (),
) -> int:
    """Start a command in a new session, write the PID file `record`, and return the PID.

    `within` is a wrapper command, such as `unshare --net`.
    """
    shell = ["setsid", "--fork", *within, "sh", "-c", 'echo $$ >&0; exec "$@"', "sh", *argv]
    with record.open("w+") as file, log.open("ab") as output:
        fcntl.flock(file, fcntl.LOCK_EX)
        subprocess.run(
            shell,
            stdin=file,
            stdout=output,
            stderr=output,
            pass_fds=pass_fds,
            env=os.environ | {DETACHED: "1"},
            check=True,
        )
    number = pid_of(record)
    if number is None:
        raise LabError(f"{argv[0]} did not start.", f"See {log}.")
    return number


def write_own_pid_file(record: Path) -> int:
    """Write a PID file for this process; return the descriptor that keeps it locked."""
    descriptor = os.open(record, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    os.write(descriptor, f"{os.getpid()}\n".encode())
    return descriptor


def run_within(
    timeout_s: float,
    argv: Sequence[str],
    **options: Any,  # noqa: ANN401  # keyword arguments for subprocess.run
) -> subprocess.CompletedProcess[str]:
    """Call `subprocess.run` in text mode, and raise LabError on timeout."""
    try:
        return subprocess.run(argv, text=True, timeout=timeout_s, **options)
    except subprocess.TimeoutExpired:
        command = " ".join(argv[:2])
        raise LabTimeoutError(f"`{command}` did not finish within {timeout_s:.0f} s.") from None


def pid_of(record: Path) -> int | None:
    """Return the PID in a PID file, or None if the process is not running."""
    while True:
        try:
            with record.open() as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return None
        except FileNotFoundError:
            return None
        except BlockingIOError:
            if text := record.read_text():
                return int(text)
        time.sleep(0.002)  # the process has not written its PID yet


def kill_namespace(pid: int) -> None:
    """Kill all processes below `unshare --fork --pid`, whose PID is `pid`. Do not wait."""
    # The child of `unshare` is process 1 of a PID namespace. Its exit ends all processes in the
    # namespace, and then `unshare` itself. But it cannot exit while it waits for a frozen disk, and
    # the others must not run on meanwhile.
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    first = int(children[0]) if children else pid
    namespaces = _pid_namespaces()
    inner = {namespaces.get(first)} - {namespaces.get(pid), namespaces.get(os.getpid())}
    for each in (first, *(each for each in namespaces if namespaces[each] in inner)):
        with suppress(ProcessLookupError):
            os.kill(each, signal.SIGKILL)


def _pid_namespaces() -> dict[int, Path]:
    """Return the PID namespace of each process."""
    namespaces = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited, or is another user's
            namespaces[int(process.name)] = (process / "ns/pid").readlink()
    return namespaces


def kill_and_wait(
    record: Path, *, as_group: bool = False, unblock: Callable[[], None] = lambda: None
) -> bool:
    """Stop the process named in the PID file `record`, and wait until it has exited.

    With `as_group`, SIGKILL goes to its whole process group. Otherwise the process is taken to be a
    wrapper such as `unshare --fork`, which exits when its child does. SIGKILL then goes to the
    child, or to the wrapper if it has no child. `unblock` is called between the signal and the
    wait, to end whatever keeps killed processes from exiting.

    Return False if the process was not running.
    """
    pid = pid_of(record)
    if pid is None:
        return False
    with suppress(FileNotFoundError, ProcessLookupError):
        if as_group:
            os.killpg(pid, signal.SIGKILL)
        else:
            kill_namespace(pid)
    unblock()
    wait_while(
        lambda: "it is still running" if pid_of(record) else None,
        DEATH_WITHIN_S,
        f"Process {pid} or its child did not exit after SIGKILL",
        f"To see where it is stuck, read /proc/PID/stack for each PID in "
        f"/proc/{pid}/task/*/children. Then try again.",
        every_s=0.01,
    )
    return True


def guard_lab(lab: str, provider: str) -> subprocess.Popen[bytes]:
    """Start a process that removes a lab when this one exits in any way. Kill it to cancel."""
    down = [sys.executable, "-P", "-c", REMOVE_LAB, lab, provider]
    return subprocess.Popen(
        [*RUN_AFTER_STDIN_EOF, *down],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=os.environ | {DETACHED: "1"},
        start_new_session=True,  # so that Ctrl-C does not reach it
    )
