"""Calls librrd in a child process, which exits when it has been idle for a while.

In the daemon itself, librrd would let a slow disk stop the event loop: Python holds the GIL while
it loads librrd's forty libraries, and a write to a mapped file can hold the process's memory lock.
With rrdcached, the child is only needed to create files.

The child is ``python -m pmxcfs.daemon.rrd.librrd SOCKET``. Each request and each reply is a line of
JSON.
"""

import json
import socket
import subprocess
import sys
import threading
from contextlib import suppress

from pmxcfs.core.host.children import start_module
from pmxcfs.daemon.process import boost

IDLE_S_MAX = 60.0

REPLY_S_MAX = 30.0
"""A child that takes longer for one call is killed, and replaced once it has exited."""


class LibrrdError(Exception):
    """librrd has refused a call, or cannot be run; the message says why."""


class Librrd:
    """The connection to the child process, which is started on demand."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._channel: socket.socket | None = None
        self._child: subprocess.Popen[bytes] | None = None

    def call(self, function: str, *arguments: str) -> None:
        """Call a function of the ``rrdtool`` module; raise LibrrdError on failure."""
        request = _line([function, *arguments])
        with self._lock:
            if not (reply := self._exchange(request)):
                try:
                    self._start()
                except (OSError, RuntimeError) as error:
                    raise LibrrdError(f"cannot start a process for librrd: {error}") from error
                reply = self._exchange(request)
        failure = json.loads(reply) if reply else "the process for librrd has died, or hangs"
        if failure is not None:
            raise LibrrdError(failure)

    def close(self) -> None:
        """Make the child exit, if there is one."""
        if self._channel is not None:
            self._channel.close()

    def _exchange(self, request: bytes) -> bytes:
        """Send a request and return the reply, which is empty if no child answers."""
        if self._channel is not None:
            with suppress(OSError), self._channel.makefile("rb") as replies:
                self._channel.sendall(request)
                return replies.readline()
            self.close()  # a late reply must not be taken for that of the next request
        return b""

    def _start(self) -> None:
        self.close()
        if self._child is not None:
            self._child.kill()
            self._child.wait()  # or a stalled disk would collect children
        self._channel, theirs = socket.socketpair()
        self._channel.settimeout(REPLY_S_MAX)
        with theirs:
            self._child = start_module(__name__, [theirs.fileno()], stderr=subprocess.DEVNULL)
        threading.Thread(target=self._child.wait, name="librrd", daemon=True).start()


def _line(value: object) -> bytes:
    return json.dumps(value).encode() + b"\n"


def _perform(function: str, *arguments: str) -> str | None:
    """Make a call, and return its error message if it has failed."""
    try:
        import rrdtool
    except ImportError as error:
        return f"librrd is missing (Debian: librrd8): {error}"
    try:
        getattr(rrdtool, function)(*arguments)
    except rrdtool.OperationalError as error:
        return str(error)
    return None


def main(descriptor: str) -> None:
    """Answer the daemon's requests until it exits, or sends none for ``IDLE_S_MAX``."""
    boost.drop()
    with socket.socket(fileno=int(descriptor)) as channel, suppress(OSError):
        channel.settimeout(IDLE_S_MAX)
        for request in channel.makefile("rb"):
            channel.sendall(_line(_perform(*json.loads(request))))


if __name__ == "__main__":
    main(*sys.argv[1:])
