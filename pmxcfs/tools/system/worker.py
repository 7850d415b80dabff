"""Makes calls that can block for ever in a child process, so that the command can still end.

No signal ends a call that a FUSE daemon has begun to answer, or that waits for a stalled disk. A
thread would not do, since a process cannot exit before its threads.
"""

import errno
import gc
import os
import pickle
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn, TypeVar, cast

from pmxcfs.core.host import procfs

T = TypeVar("T")

POLL_S: Final = 0.2

cleanups: dict[object, Callable[[], None]] = {}
"""What a child does at its end, also if the command was killed. Its calls fill this."""


class Worker:
    """A child process, which is given up once it has slept in one system call for ``stall_s``."""

    def __init__(self, subject: object, stall_s: float) -> None:
        self._subject = subject
        self._stall_s = stall_s
        self._socket, other_end = socket.socketpair()
        self._pid = os.fork()
        if not self._pid:
            _serve(other_end)
        other_end.close()

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Return a function's result, or raise its exception. After a stall, raise TimeoutError."""
        if not self._pid:
            raise self._timeout()
        try:
            self._socket.sendall(pickle.dumps((function, arguments)))
            self._await_answer()
            with self._socket.makefile("rb") as answers:
                result, error = pickle.load(answers)
        except (EOFError, ConnectionError, pickle.UnpicklingError):
            self.close()
            raise OSError(errno.EIO, f"the process that reads {self._subject} has exited") from None
        except BaseException:
            self.close()
            raise
        if error:
            raise error
        return cast(T, result)

    def close(self) -> None:
        """End the child. One that is blocked ends when its system call returns."""
        pid, self._pid = self._pid, 0
        if pid:
            os.kill(pid, signal.SIGTERM)
            self._socket.close()
            until_s = time.monotonic() + POLL_S
            with suppress(ChildProcessError):
                while not os.waitpid(pid, os.WNOHANG)[0] and time.monotonic() < until_s:
                    time.sleep(0.002)

    def _await_answer(self) -> None:
        sleep = None
        since_s = 0.0
        while not select.select([self._socket], [], [], POLL_S)[0]:
            if (now := sleep_of(self._pid)) is None or now != sleep:
                sleep = now
                since_s = time.monotonic()
            elif time.monotonic() - since_s >= self._stall_s:
                raise self._timeout()

    def _timeout(self) -> TimeoutError:
        sentence = f"{self._subject} has not answered for {self._stall_s:.0f} s"
        return TimeoutError(errno.ETIMEDOUT, sentence)


def sleep_of(thread: int) -> str | None:
    """Return what identifies a thread's present sleep; None if it runs, or only lacks a CPU."""
    status = procfs.status_of(thread)
    return None if status.get("State", "R")[0] == "R" else status.get("voluntary_ctxt_switches")


def _serve(parent: socket.socket) -> NoReturn:
    try:
        _detach(parent.fileno())
        requests = parent.makefile("rb")
        while True:
            function, arguments = pickle.load(requests)
            try:
                answer = pickle.dumps((function(*arguments), None))
            except Exception as error:  # the parent raises it
                answer = pickle.dumps((None, error))
            parent.sendall(answer)
    finally:
        try:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            for cleanup in [*cleanups.values()]:
                with suppress(OSError):
                    cleanup()
        finally:
            os._exit(0)


def _detach(kept: int) -> None:
    """Let go of the command's terminal, pipes and flocks, on which others may be waiting."""
    cleanups.clear()
    gc.freeze()  # a collected file object would close a descriptor that has been reused
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())
    os.setsid()
    null = os.open(os.devnull, os.O_RDWR)
    for stream in {0, 1, 2} - {kept}:
        os.dup2(null, stream)
    os.closerange(3, kept)
    os.closerange(max(kept + 1, 3), os.sysconf("SC_OPEN_MAX"))
