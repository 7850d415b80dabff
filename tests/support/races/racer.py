"""A process that makes the calls on each line of its input, and prints their results and times.

It runs on lab nodes too, so it only uses the standard library.
"""

# ruff: noqa: PTH104, PTH108
import ctypes
import errno
import fcntl
import json
import os
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path

SIZE_MAX = 2**17
LIBC = ctypes.CDLL(None)


def temporary(name):
    return f"{name}.tmp.{os.getpid()}"


class Calls:
    """The calls by name. ``handle`` names a descriptor, and data is ``size`` times ``fill``."""

    def __init__(self):
        self.descriptors = {}

    def open(self, handle, name, flags):
        self.descriptors[handle] = os.open(name, os.O_RDWR | flags, 0o640)

    def append(self, handle, fill, size):
        assert os.write(self.descriptors[handle], bytes([fill]) * size) == size

    def write(self, handle, fill, size, offset):
        assert os.pwrite(self.descriptors[handle], bytes([fill]) * size, offset) == size

    def truncate(self, handle, size):
        os.ftruncate(self.descriptors[handle], size)

    def read(self, handle):
        return os.pread(self.descriptors[handle], SIZE_MAX, 0).decode("latin-1")

    def size(self, handle):
        return os.fstat(self.descriptors[handle]).st_size

    def lock(self, handle):
        fcntl.flock(self.descriptors[handle], fcntl.LOCK_EX | fcntl.LOCK_NB)

    def close(self, handle):
        os.close(self.descriptors.pop(handle))

    def save(self, name, fill, size):
        """Replace a file as Proxmox's programs do."""
        with suppress(FileNotFoundError):  # a failed save can leave it
            os.unlink(temporary(name))
        self.begin_save(name, fill, size, os.O_EXCL)
        self.finish_save(name, name)

    def begin_save(self, name, fill, size, flags):
        """Create, or with O_APPEND continue, the temporary file of a save."""
        descriptor = os.open(temporary(name), os.O_WRONLY | os.O_CREAT | flags, 0o640)
        try:
            assert os.write(descriptor, bytes([fill]) * size) == size
        finally:
            os.close(descriptor)

    def finish_save(self, name, target):
        os.rename(temporary(name), target)

    def abandon_save(self, name):
        os.unlink(temporary(name))

    def read_save(self, name):
        return Path(temporary(name)).read_bytes().decode("latin-1")

    def try_save(self, name, pause_s):
        """Save during a fault. Whether that succeeds depends on the timing."""
        with suppress(OSError):
            self.begin_save(name, 1, 30, os.O_EXCL)
            time.sleep(pause_s)
            self.finish_save(name, name)

    def enter(self):
        """Use the new mount after a restart of the daemon."""
        os.chdir(sys.argv[1])

    def rename(self, name, target):
        os.rename(name, target)

    def remove(self, name):
        os.unlink(name)

    def list(self):
        """List the directory with one system call, since several would not be atomic."""
        directory, entries = os.open(".", os.O_RDONLY), ctypes.create_string_buffer(4096)
        end, offset, names = LIBC.getdents64(directory, entries, len(entries)), 0, []
        os.close(directory)
        while offset < end:
            names.append(entries.raw[offset + 19 :].partition(b"\0")[0].decode())
            offset += struct.unpack_from("H", entries, offset + 16)[0]
        return sorted(name for name in names if "." not in name)

    def pid(self):
        return os.getpid()

    def catch_up(self):
        """Make a change, after which this node has all changes that any node has acknowledged."""
        os.utime(".")

    def close_all(self):
        while self.descriptors:
            os.close(self.descriptors.popitem()[1])

    def call(self, kind, arguments):
        return getattr(self, kind)(**arguments)

    def make(self, kind, arguments):
        began_ns, result, failure = time.monotonic_ns(), None, None
        try:
            result = self.call(kind, arguments)
        except KeyError:  # its open has failed
            failure = "EBADF"
        except OSError as error:
            failure = errno.errorcode[error.errno]
        return result, failure, began_ns, time.monotonic_ns()


class AtomicCalls(Calls):
    """Makes each call under a lock, since a read on a local file system can see half a write."""

    def __init__(self):
        super().__init__()
        self.directory = os.open(".", os.O_RDONLY)

    def call(self, kind, arguments):
        fcntl.flock(self.directory, fcntl.LOCK_EX)
        try:
            return super().call(kind, arguments)
        finally:
            fcntl.flock(self.directory, fcntl.LOCK_UN)


def main():
    os.chdir(sys.argv[1])
    calls = AtomicCalls() if "--atomic" in sys.argv else Calls()
    for line in sys.stdin:
        start_ns, script = json.loads(line)
        time.sleep(max(0, start_ns - time.monotonic_ns()) / 1e9)
        print(json.dumps([calls.make(*call) for call in script]), flush=True)


if __name__ == "__main__":
    main()
