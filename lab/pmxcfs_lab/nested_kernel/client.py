"""Runs a command in the nested kernel, with the options of `docker exec`.

    python -m pmxcfs_lab.nested_kernel.client [-i] [-t] [-e NAME[=VALUE]]... FOLDER COMMAND...

FOLDER is the keeper's. This runs three times for each command of the user, so it imports little.
"""

import ctypes
import json
import os
import select
import signal
import socket
import stat
import sys
import termios
import threading
import tty
from contextlib import ExitStack, suppress

from pmxcfs_lab.nested_kernel.frames import CHUNK_BYTES, Kind, Line, write_all

GONE = 125
NOTE_AFTER_S = 30

HAS_ENDED = """\
pmxcfs-lab: The nested kernel has ended, so there is no lab.
A container's memory limit can cause this. Allow 2 GB for three nodes, and set
PMXCFS_LAB_GUEST_MB below the limit. Its console is in the clone's build/log/guest.log,
or for `pmxcfs-lab nested` in ~/.cache/pmxcfs-lab/kernels/console.log."""


class Input:
    """Standard input, of which only as much is taken as the command reads.

    So the rest is left for the next command, as in a `while read` loop.
    """

    def __init__(self) -> None:
        self._mode = os.fstat(0).st_mode
        self._copy = os.pipe()
        self._is_consumed = threading.Semaphore(0)

    def offer(self, line: Line) -> None:
        """Send one chunk after another."""
        with suppress(OSError):
            while data := self._peek():
                line.send(Kind.INPUT, data=data)
                self._is_consumed.acquire()
        with suppress(OSError):
            line.send(Kind.INPUT)

    def consume(self, size: int) -> None:
        """Take the bytes that the command has read."""
        if not stat.S_ISCHR(self._mode) and select.select([0], [], [], 0)[0]:
            os.read(0, size)
        self._is_consumed.release()

    def _peek(self) -> bytes:
        select.select([0], [], [])
        if stat.S_ISCHR(self._mode):  # a terminal cannot keep what it has shown
            return os.read(0, CHUNK_BYTES)
        if stat.S_ISFIFO(self._mode):
            size = ctypes.CDLL(None).tee(0, self._copy[1], ctypes.c_size_t(CHUNK_BYTES), 0)
            return os.read(self._copy[0], size)
        if stat.S_ISSOCK(self._mode):
            with socket.socket(fileno=os.dup(0)) as source:
                return source.recv(CHUNK_BYTES, socket.MSG_PEEK)
        return os.pread(0, CHUNK_BYTES, os.lseek(0, 0, os.SEEK_CUR))


def main() -> int:
    """Return the command's exit status, or GONE."""
    words = sys.argv[1:]
    flags = set()
    environment = {}
    while words[0].startswith("-"):
        if (flag := words.pop(0)) == "-e":
            name, is_given, value = words.pop(0).partition("=")
            if is_given or name in os.environ:
                environment[name] = value if is_given else os.environ[name]
        flags.add(flag)
    folder, *argv = words
    umask = os.umask(0)  # the only way to read it
    os.umask(umask)
    request = {
        "argv": argv,
        "umask": umask,
        "environment": environment,
        "terminal": termios.tcgetwinsize(1) if "-t" in flags else None,
        "has_input": "-i" in flags,
        "has_one_output": os.path.sameopenfile(1, 2),
    }
    with socket.socket(socket.AF_UNIX) as connection, suppress(ConnectionError, FileNotFoundError):
        connection.connect(f"{folder}/socket")
        line = Line(connection.fileno())
        line.send(Kind.START, data=json.dumps(request).encode())
        if not select.select([connection], [], [], NOTE_AFTER_S)[0]:
            advice = f"`kill -9 $(cat {folder}/pid)` ends it, with its labs."
            print(f"note: still waiting for the nested kernel. {advice}", file=sys.stderr)
        if (status := _attach(line, flags)) is not None:
            return status
    print(HAS_ENDED, file=sys.stderr)
    return GONE


def _attach(line: Line, flags: set[str]) -> int | None:
    def resize() -> None:
        with suppress(OSError):
            line.send(Kind.RESIZE, data=json.dumps(termios.tcgetwinsize(1)).encode())

    source = Input()
    with ExitStack() as stack:
        if {"-i", "-t"} <= flags:
            stack.callback(termios.tcsetattr, 0, termios.TCSADRAIN, termios.tcgetattr(0))
            tty.setraw(0, termios.TCSADRAIN)
            signal.signal(signal.SIGWINCH, lambda *_: threading.Thread(target=resize).start())
        if "-i" in flags:
            threading.Thread(target=source.offer, args=(line,), daemon=True).start()
        for kind, number, data in line.receive():
            if kind is Kind.EXIT:
                return number
            if kind is Kind.CONSUMED:
                source.consume(number)
            if kind is Kind.OUTPUT:
                try:
                    write_all(number, data)
                except BrokenPipeError:
                    return 128 + signal.SIGPIPE
    return None


if __name__ == "__main__":
    sys.exit(main())
