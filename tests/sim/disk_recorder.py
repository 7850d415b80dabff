"""Records this process's writes to a directory, so that a test can simulate a crash at any point.

The recorder is a C library that must be preloaded. ``run_recorded`` starts a module with it.
"""

import ctypes
import os
import struct
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

_SOURCE = Path(__file__).with_name("disk_recorder.c")
_HEADER = struct.Struct("<5q")
_Act = ctypes.CFUNCTYPE(None)


class Record(NamedTuple):
    """One recorded file operation.

    Attributes:
        kind: ``w`` a write, ``t`` a new size, ``o`` a file that was created or emptied, ``u`` a
            removed name, ``r`` a renamed file, ``s`` an fsync, ``d`` an fdatasync, ``m`` a mark of
            a test.
        inode: of the file.
        mtime_ns: of the file, afterwards.
        place: of a write; the new size; the number of records when a sync began.
        data: what was written, the name (or both, with a slash between them), or the mark.
    """

    kind: str
    inode: int
    mtime_ns: int
    place: int
    data: bytes


def is_loaded():
    """Whether this process has the recorder."""
    return hasattr(ctypes.CDLL(None), "recorder_start")


def run_recorded(module, arguments, **options):
    """Run a module in a process that has the recorder; return its exit status."""
    with tempfile.TemporaryDirectory() as directory:
        library = Path(directory) / "recorder.so"
        command = ["cc", "-O1", "-Wall", "-Werror", "-shared", "-fPIC", "-o", library, _SOURCE]
        subprocess.run([*command, "-ldl", "-lpthread"], check=True)
        environment = {**os.environ, "LD_PRELOAD": str(library)}
        return subprocess.run(
            [sys.executable, "-m", module, *arguments], env=environment, check=False, **options
        ).returncode


class Recorder:
    """Controls the preloaded recorder library.

    Args:
        directory: whose files are recorded, apart from SQLite's ``-shm``.
        inodes: a directory that gets a link to each file, so that no inode is used again.
    """

    def __init__(self, directory, inodes):
        self._library = ctypes.CDLL(None)
        self._library.recorder_stop.restype = ctypes.c_void_p
        self._paths = os.fsencode(directory), os.fsencode(inodes)
        self._act = _Act()

    def start(self):
        """Begin a new record."""
        self._library.recorder_start(*self._paths)

    def mark(self, text):
        """Add a mark."""
        self._library.recorder_mark(text.encode(), ctypes.c_size_t(len(text)))

    def act_between(self, act):
        """Set or clear a function that is called before each operation. It may use the disk."""
        self._act = _Act(act) if act is not None else _Act()
        self._library.recorder_between(self._act)

    def stop(self):
        """End the record, and return it."""
        size_bytes = ctypes.c_size_t()
        start = self._library.recorder_stop(ctypes.byref(size_bytes))
        return list(_records_in(ctypes.string_at(start, size_bytes.value)))


def _records_in(content):
    at = 0
    while at < len(content):
        kind, inode, mtime_ns, place, size_bytes = _HEADER.unpack_from(content, at)
        at += _HEADER.size + size_bytes
        yield Record(chr(kind), inode, mtime_ns, place, content[at - size_bytes : at])
