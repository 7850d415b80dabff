"""The nested kernel's side of one client: runs its command, and passes on the standard streams."""

import fcntl
import json
import os
import select
import socket
import subprocess
import sys
import termios
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from io import FileIO
from queue import SimpleQueue
from typing import Any

from pmxcfs_lab.nested_kernel.frames import CHUNK_BYTES, Kind, Line
from pmxcfs_lab.nested_kernel.tunnel import in_thread

PATIENCE = "PMXCFS_LAB_PATIENCE"
NOT_STARTED = 125

BUFFERED_CHUNKS_MAX = 32
"""How much output is read after the exit. A process that the command has left may write forever."""


def serve(connection: socket.socket, publish: Callable[[], None]) -> None:
    """Run a client's command. `publish` is called before the client learns of its effects."""
    line = Line(connection.fileno())
    with connection, suppress(OSError, StopIteration), ExitStack() as stack:
        _, _, request = next(line.receive())
        line.send(Kind.START)
        try:
            command = _Command(line, json.loads(request), stack)
        except OSError as error:
            _refuse(line, error)
            return
        stack.callback(in_thread(command.listen).join)
        stack.callback(connection.shutdown, socket.SHUT_RD)
        status = command.run(publish)
        publish()
        line.send(Kind.EXIT, status)


def _refuse(line: Line, error: OSError) -> None:
    message = (
        f"pmxcfs-lab: The nested kernel cannot start a command: {error.strerror}.\n"
        "Raise the container's limit of processes, or PMXCFS_LAB_GUEST_MB.\n"
    )
    line.send(Kind.OUTPUT, 2, message.encode())
    line.send(Kind.EXIT, NOT_STARTED)
    for _ in line.receive():  # unread input would reset the connection
        pass


class _Command:
    def __init__(self, line: Line, request: Mapping[str, Any], stack: ExitStack) -> None:
        self._line = line
        self._chunks: SimpleQueue[bytes] = SimpleQueue()
        self._has_terminal = request["terminal"] is not None
        if self._has_terminal:
            ours, theirs = os.openpty()
            termios.tcsetwinsize(ours, request["terminal"])
            os.set_blocking(ours, False)
            argv = ["setsid", "--ctty", *request["argv"]]
            stdout = stderr = theirs
        else:
            theirs, ours = os.pipe()
            # A pipe of one page is only writable when it is empty.
            fcntl.fcntl(ours, fcntl.F_SETPIPE_SZ, select.PIPE_BUF)
            argv = request["argv"]
            stdout = subprocess.PIPE
            stderr = subprocess.STDOUT if request["has_one_output"] else subprocess.PIPE
        self._input = stack.enter_context(FileIO(ours, "w"))
        stack.callback(os.close, theirs)
        self._process = subprocess.Popen(
            argv,
            stdin=theirs,
            stdout=stdout,
            stderr=stderr,
            env=_environment(request["environment"]),
            umask=request["umask"],
            start_new_session=not self._has_terminal,
        )
        self._exit = os.pidfd_open(self._process.pid)
        stack.callback(os.close, self._exit)
        pipes = {1: self._process.stdout, 2: self._process.stderr}
        self._outputs = {pipe.fileno(): fd for fd, pipe in pipes.items() if pipe} or {ours: 1}
        if not request["has_input"]:
            self._chunks.put(b"")

    def listen(self) -> None:
        for kind, _, data in self._line.receive():
            if kind is Kind.RESIZE:
                termios.tcsetwinsize(self._input, json.loads(data))
            else:
                self._chunks.put(data)
        self._chunks.put(b"")

    def run(self, publish: Callable[[], None]) -> int:
        feeder = in_thread(self._feed)
        with self._process, suppress(OSError):  # if the client is gone, the command gets SIGPIPE
            self._pass_output(publish)
        self._chunks.put(b"")
        feeder.join()
        code = self._process.wait()
        return code if code >= 0 else 128 - code

    def _pass_output(self, publish: Callable[[], None]) -> None:
        chunks_left = BUFFERED_CHUNKS_MAX
        while chunks_left:
            ready = _wait(dict.fromkeys((*self._outputs, self._exit), select.POLLIN))
            if ready == {self._exit}:
                return
            if self._exit in ready:
                chunks_left -= 1
            publish()
            for fd in ready - {self._exit}:
                if data := os.read(fd, CHUNK_BYTES):
                    self._line.send(Kind.OUTPUT, self._outputs[fd], data)
                else:
                    del self._outputs[fd]

    def _feed(self) -> None:
        with suppress(OSError):
            while data := self._chunks.get():
                consumed = self._write(data)
                self._line.send(Kind.CONSUMED, consumed)
                if consumed < len(data):
                    break
        if not self._has_terminal:
            self._input.close()

    def _write(self, data: bytes) -> int:
        """Return how much the command has read: all, unless it has exited."""
        fd = self._input.fileno()
        written = 0
        while written < len(data):
            written += self._input.write(data[written : written + select.PIPE_BUF]) or 0
            if fd not in _wait({fd: select.POLLOUT, self._exit: select.POLLIN}):
                unread = fcntl.ioctl(fd, termios.FIONREAD, bytes(4))
                return max(0, written - int.from_bytes(unread, sys.byteorder))
        return written


def _environment(of_client: Mapping[str, str]) -> dict[str, str]:
    """Return a command's variables. A patience that suits the host can be too little here."""
    merged = {**os.environ, **of_client}
    with suppress(KeyError, ValueError):
        merged[PATIENCE] = max(os.environ[PATIENCE], merged[PATIENCE] or "0", key=float)
    return merged


def _wait(events: Mapping[int, int]) -> set[int]:
    poller = select.poll()
    for fd, event in events.items():
        poller.register(fd, event)
    return {fd for fd, _ in poller.poll()}
