"""Models the files of a directory after a process kill or a power failure at any instant.

After a kill, everything written survives. After a power failure, only synced data is certain to
survive. Each unsynced sector, size, name and timestamp can be in any state since the last sync.
"""

import os
from dataclasses import dataclass, field

SECTOR_BYTES = 512
PAGE_BYTES = 4096
_EMPTY = bytes(SECTOR_BYTES)


def nothing_lost(part):
    """The loss model of a killed process: every write survives."""
    return float("inf")


class PowerFailure:
    """A random loss model: all unsynced data, all after one instant, per file, or per sector."""

    def __init__(self, rng, number):
        self._rng = rng
        self._number = number
        self.kind = rng.choice(("all", "after", "by file", "by sector"))
        self._until = {}

    def __call__(self, part):
        """Return the number of the last record that survives for this part of a file."""
        if self.kind == "all":
            return -1
        if self.kind == "by sector" and part.startswith("data"):
            return self._choose()
        return self._until.setdefault("" if self.kind == "after" else part, self._choose())

    def _choose(self):
        rng = self._rng
        return rng.choice((-1, float("inf"), self._number - rng.randint(0, 60)))


@dataclass(slots=True)
class _Cell:
    """A value with its former values since the last sync, each with the record that ended it."""

    now: object
    former: list[tuple[int, object]] = field(default_factory=list)

    def set(self, value, number):
        self.former.append((number, self.now))
        self.now = value

    def sync(self, number):
        """Discard the values that were overwritten before a record."""
        self.former = [each for each in self.former if each[0] >= number]

    def until(self, number):
        """Return the value after a record, or the oldest that is possible."""
        return next((value for ended, value in self.former if ended > number), self.now)


@dataclass(frozen=True, slots=True)
class Left:
    """The content and metadata of a file after a crash."""

    inode: int
    content: bytes
    mtime_ns: int


class _File:
    """One inode."""

    def __init__(self, left):
        self._inode = left.inode
        self._size = _Cell(0)
        self._mtime_ns = _Cell(left.mtime_ns)
        self._sectors = {}
        self._shorter = []
        self.write(0, left.content, 0, left.mtime_ns)
        self.sync(1, with_times=True)

    def write(self, place, data, number, mtime_ns):
        at = 0
        while at < len(data):
            sector, start = divmod(place + at, SECTOR_BYTES)
            part = data[at : at + SECTOR_BYTES - start]
            cell = self._sectors.get(sector)
            if cell is None:
                cell = self._sectors[sector] = _Cell(_EMPTY)
            cell.set(cell.now[:start] + part + cell.now[start + len(part) :], number)
            at += len(part)
        if place + len(data) > self._size.now:
            self._size.set(place + len(data), number)
        self._mtime_ns.set(mtime_ns, number)

    def resize(self, size_bytes, number, mtime_ns):
        for sector, cell in self._sectors.items():
            if (sector + 1) * SECTOR_BYTES > size_bytes and cell.now != _EMPTY:
                kept = cell.now[: max(size_bytes - sector * SECTOR_BYTES, 0)]
                cell.set(kept.ljust(SECTOR_BYTES, b"\0"), number)
        if size_bytes < self._size.now:
            self._shorter.append(number)
        if size_bytes != self._size.now:
            self._size.set(size_bytes, number)
        self._mtime_ns.set(mtime_ns, number)

    def sync(self, number, *, with_times):
        """Make the writes before a record durable, as fsync or fdatasync does."""
        if with_times or any(ended < number for ended, _ in self._size.former):
            self._mtime_ns.sync(number)
        self._size.sync(number)
        self._shorter = [at for at in self._shorter if at >= number]
        for cell in self._sectors.values():
            if cell.former:
                cell.sync(number)

    def left(self, name, loss):
        until = loss(f"size of {name}")
        size_bytes = self._size.until(until)
        # Data from before a truncation never reappears together with later data.
        first = max([at for at in self._shorter if at <= until], default=-1)
        last = min([at for at in self._shorter if at > until], default=float("inf")) - 1
        content = bytearray(size_bytes)
        for sector, cell in self._sectors.items():
            at = sector * SECTOR_BYTES
            if at < size_bytes:
                kept = cell.now
                if cell.former:
                    kept = cell.until(min(max(loss(f"data of {name}"), first), last))
                content[at : at + SECTOR_BYTES] = kept[: size_bytes - at]
        return Left(self._inode, bytes(content), self._mtime_ns.until(loss(f"times of {name}")))


class Disk:
    """The files of one directory, with all unsynced changes that a crash can still lose.

    Args:
        files: by name, all of them durable.

    Attributes:
        number: of the last record.
    """

    def __init__(self, files=None):
        files = files or {}
        self._names = _Cell({name: left.inode for name, left in files.items()})
        self._files = {left.inode: _File(left) for left in files.values()}
        self.number = self._begin = 1

    def begin(self):
        """Continue with the records of a new process."""
        self._begin = self.number + 1

    def perform(self, record):
        """Perform an operation; marks have no effect."""
        self.number = number = self.number + 1
        names, file = self._names.now, self._files.get(record.inode)
        match record.kind:
            case "o":
                name = os.fsdecode(record.data)
                if file is None:
                    file = _File(Left(record.inode, b"", record.mtime_ns))
                    self._files[record.inode] = file
                if names.get(name) != record.inode:
                    self._names.set({**names, name: record.inode}, number)
                file.resize(0, number, record.mtime_ns)
            case "w":
                file.write(record.place, record.data, number, record.mtime_ns)
            case "t":
                file.resize(record.place, number, record.mtime_ns)
            case "u":
                self._names.set(_without(names, os.fsdecode(record.data)), number)
            case "r":
                old, new = os.fsdecode(record.data).split("/")
                self._names.set({**_without(names, old), new: names[old]}, number)
            case "s" | "d" if file is not None:
                file.sync(self._begin + record.place, with_times=record.kind == "s")
            case "s" | "d":
                self._names.sync(self._begin + record.place)

    def left(self, loss):
        """Return the files that survive a crash, by name."""
        names = self._names.until(loss("names"))
        return {name: self._files[inode].left(name, loss) for name, inode in names.items()}


def _without(names, removed):
    return {name: inode for name, inode in names.items() if name != removed}


def cut_short(record, rng):
    """Return a write torn at a page boundary, as a kill leaves it; None if it has one page."""
    last = (record.place + len(record.data) - 1) // PAGE_BYTES
    first = record.place // PAGE_BYTES + 1
    if record.kind != "w" or last < first:
        return None
    size_bytes = rng.randint(first, last) * PAGE_BYTES - record.place
    return record._replace(data=record.data[:size_bytes])


def lay_out(files, directory, inodes):
    """Create exactly these files in a directory, each with its inode and timestamp."""
    for old in directory.iterdir():
        old.unlink()
    for name, left in files.items():
        inode = inodes / str(left.inode)
        inode.write_bytes(left.content)
        os.utime(inode, ns=(left.mtime_ns, left.mtime_ns))
        os.link(inode, directory / name)
