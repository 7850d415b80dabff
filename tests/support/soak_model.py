"""The operations of the soak in two versions: on a real mount, and on files that are byte arrays.

Both take an Operation and return an Answer, or raise OSError with the errno that is the answer.
"""

import contextlib
import errno
import mmap
import os
import random
from dataclasses import dataclass, field

LIMIT_BYTES = 1024 * 1024
"""The maximum size of a file."""

FLAGS = {
    "r": os.O_RDONLY,
    "w": os.O_WRONLY,
    "rw": os.O_RDWR,
    "append": os.O_APPEND,
    "creat": os.O_CREAT,
    "excl": os.O_EXCL,
    "trunc": os.O_TRUNC,
}

Answer = int | bytes | None


@dataclass(frozen=True, slots=True)
class Operation:
    """An operation and its arguments. ``str`` formats it as a transcript line, ``parse`` reads one.

    Files are identified by names, and open files by slots. Written data is derived from a number,
    the stamp.
    """

    word: str
    arguments: tuple[str | int, ...]

    def __str__(self):
        return " ".join(map(str, (self.word, *self.arguments)))

    @classmethod
    def parse(cls, line):
        word, *rest = line.split()
        return cls(word, tuple(int(part) if part.isdecimal() else part for part in rest))


def data_of(stamp, length):
    """Return the data for a stamp. It has no zero bytes, so that it differs from a hole."""
    unit = random.Random(stamp).randbytes(997).replace(b"\0", b"\1")
    return (unit * (length // len(unit) + 1))[:length]


def perform(on, operation):
    """Perform an operation on the mount or on the model.

    Raises:
        OSError: it was refused.
    """
    return getattr(on, operation.word)(*operation.arguments)


class Mount:
    """Files in a directory of a mount."""

    def __init__(self, directory):
        self._directory = directory
        self._slots = {}

    def open(self, slot, name, flags):
        """Open a file in a slot; whatever was open there is closed first."""
        self.close(slot)
        bits = sum(FLAGS[flag] for flag in flags.split(","))
        self._slots[slot] = os.open(self._directory / name, bits, 0o640)

    def close(self, slot):
        descriptor = self._slots.pop(slot, None)
        if descriptor is not None:
            os.close(descriptor)

    def close_all(self):
        for slot in list(self._slots):
            self.close(slot)

    def pread(self, slot, offset, length):
        return os.pread(self._slots[slot], length, offset)

    def pwrite(self, slot, offset, length, stamp):
        return os.pwrite(self._slots[slot], data_of(stamp, length), offset)

    def read(self, slot, length):
        return os.read(self._slots[slot], length)

    def write(self, slot, length, stamp):
        return os.write(self._slots[slot], data_of(stamp, length))

    def map(self, slot, page, pages):
        """Read through a private mapping, up to the end of the file."""
        at = page * mmap.PAGESIZE
        length = min(pages * mmap.PAGESIZE, os.fstat(self._slots[slot]).st_size - at)
        if length <= 0:
            return b""
        kind = mmap.MAP_PRIVATE
        with mmap.mmap(self._slots[slot], length, kind, mmap.PROT_READ, offset=at) as mapping:
            return mapping[:]

    def ftruncate(self, slot, size):
        os.ftruncate(self._slots[slot], size)

    def fsync(self, slot):
        os.fsync(self._slots[slot])

    def fdatasync(self, slot):
        os.fdatasync(self._slots[slot])

    def fsize(self, slot):
        return os.fstat(self._slots[slot]).st_size

    def truncate(self, name, size):
        os.truncate(self._directory / name, size)

    def unlink(self, name):
        (self._directory / name).unlink()

    def rename(self, name, new_name):
        (self._directory / name).rename(self._directory / new_name)

    def size(self, name):
        return (self._directory / name).stat().st_size

    def content(self, name):
        """Read a whole file through a descriptor of its own."""
        return (self._directory / name).read_bytes()

    def names(self):
        """Return all names, sorted and joined by spaces."""
        return " ".join(sorted(path.name for path in self._directory.iterdir())).encode()


@dataclass(slots=True)
class _Open:
    data: bytearray
    is_readable: bool
    is_writable: bool
    is_append: bool
    position: int = 0


@dataclass(slots=True)
class Model:
    """An in-memory model of the mount's files.

    ``seen`` is the mount's result for the operation that the model performs next. It decides the
    only case with two correct results: a write that crosses the size limit may fail or be short,
    depending on how the kernel splits it into requests.
    """

    seen: Answer = None
    files: dict[str, bytearray] = field(default_factory=dict)
    slots: dict[int, _Open] = field(default_factory=dict)

    def open(self, slot, name, flags):
        words = flags.split(",")
        self.close(slot)
        data = self.files.get(name)
        if data is None and "creat" not in words:
            raise OSError(errno.ENOENT, name)
        if data is not None and {"creat", "excl"} <= set(words):
            raise OSError(errno.EEXIST, name)
        if data is None:
            data = self.files[name] = bytearray()
        if "trunc" in words:
            data.clear()
        self.slots[slot] = _Open(data, "w" not in words, "r" not in words, "append" in words)

    def close(self, slot):
        self.slots.pop(slot, None)

    def pread(self, slot, offset, length):
        return bytes(self._readable(slot).data[offset : offset + length])

    def pwrite(self, slot, offset, length, stamp):
        file = self._writable(slot)
        return self._put(file.data, len(file.data) if file.is_append else offset, length, stamp)

    def read(self, slot, length):
        file = self._readable(slot)
        answer = bytes(file.data[file.position : file.position + length])
        file.position += len(answer)
        return answer

    def write(self, slot, length, stamp):
        file = self._writable(slot)
        if not length:
            return 0  # the kernel does not even seek to the end
        offset = len(file.data) if file.is_append else file.position
        count = self._put(file.data, offset, length, stamp)
        file.position = offset + count
        return count

    def map(self, slot, page, pages):
        file = self.slots[slot]
        at = page * mmap.PAGESIZE
        if not file.is_readable and len(file.data) > at:
            raise OSError(errno.EACCES, "not open for reading")
        return bytes(file.data[at : at + pages * mmap.PAGESIZE])

    def ftruncate(self, slot, size):
        file = self.slots[slot]
        if not file.is_writable:
            raise OSError(errno.EINVAL, "not open for writing")
        _resize(file.data, size)

    def fsync(self, slot):
        """Do nothing, because fsync has no visible effect."""

    def fdatasync(self, slot):
        """Do nothing, because fdatasync has no visible effect."""

    def fsize(self, slot):
        return len(self.slots[slot].data)

    def truncate(self, name, size):
        _resize(self._named(name), size)

    def unlink(self, name):
        self._named(name)
        del self.files[name]

    def rename(self, name, new_name):
        data = self._named(name)
        del self.files[name]
        self.files[new_name] = data

    def size(self, name):
        return len(self._named(name))

    def content(self, name):
        return bytes(self._named(name))

    def names(self):
        return " ".join(sorted(self.files)).encode()

    def _put(self, data, offset, length, stamp):
        if offset + length > LIMIT_BYTES:
            length = self._allowed_beyond_limit(offset, length)
        if length:
            data.extend(bytes(max(0, offset - len(data))))
            data[offset : offset + length] = data_of(stamp, length)
        return length

    def _allowed_beyond_limit(self, offset, length):
        is_short = isinstance(self.seen, int) and 0 < self.seen < length
        if isinstance(self.seen, int) and is_short and offset + self.seen <= LIMIT_BYTES:
            return self.seen
        if not length:
            return 0
        raise OSError(errno.EFBIG, "longer than a file may be")

    def _named(self, name):
        with contextlib.suppress(KeyError):
            return self.files[name]
        raise OSError(errno.ENOENT, name)

    def _readable(self, slot):
        if not self.slots[slot].is_readable:
            raise OSError(errno.EBADF, "not open for reading")
        return self.slots[slot]

    def _writable(self, slot):
        if not self.slots[slot].is_writable:
            raise OSError(errno.EBADF, "not open for writing")
        return self.slots[slot]


def _resize(data, size):
    if size > LIMIT_BYTES:
        raise OSError(errno.EFBIG, "longer than a file may be")
    del data[size:]
    data.extend(bytes(size - len(data)))
