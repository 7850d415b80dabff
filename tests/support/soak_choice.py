"""Generates the soak test's operations: mostly typical sizes and offsets, sometimes a limit.

It consults the model, so that most operations are valid. The invalid ones are deliberate.
"""

from tests.support.soak_model import LIMIT_BYTES, Operation

NAMES = ("a", "b", "c", "d")
SLOTS = range(6)

REACH_BYTES = 160 * 1024
"""The bound for most offsets: more than one request of 128 KiB, but small enough to be fast."""

EDGES = (4096, 65536, 128 * 1024, LIMIT_BYTES)

_ACCESS = ("r", "w", "rw", "rw", "rw")


class Choice:
    """A weighted random generator of operations."""

    def __init__(self, chance):
        self._chance = chance
        self._words = {
            "open": (14, self._open),
            "close": (4, self._slot_alone("close")),
            "pwrite": (22, self._pwrite),
            "pread": (16, self._pread),
            "write": (8, self._write),
            "read": (4, self._read),
            "map": (4, self._map),
            "ftruncate": (7, self._ftruncate),
            "truncate": (4, self._truncate),
            "fsync": (1, self._slot_alone("fsync")),
            "fdatasync": (1, self._slot_alone("fdatasync")),
            "fsize": (3, self._slot_alone("fsize")),
            "unlink": (3, self._name_alone("unlink")),
            "rename": (4, self._rename),
            "size": (3, self._name_alone("size")),
            "content": (6, self._name_alone("content")),
            "names": (1, lambda _: Operation("names", ())),
        }
        self._weights = [weight for weight, _ in self._words.values()]

    def next(self, model):
        """Return the next operation."""
        if not model.slots:
            return self._open(model)
        (word,) = self._chance.choices(list(self._words), self._weights)
        return self._words[word][1](model)

    def _open(self, model):
        flags = [self._chance.choice(_ACCESS)]
        flags += [flag for flag in ("append", "excl") if self._chance.random() < 0.15]
        if "excl" in flags or self._chance.random() < 0.7:
            flags.append("creat")
        if flags[0] != "r" and self._chance.random() < 0.25:
            flags.append("trunc")
        return Operation("open", (self._chance.choice(SLOTS), self._name(), ",".join(flags)))

    def _pwrite(self, model):
        slot, size = self._slot(model)
        return Operation("pwrite", (slot, self._offset(size), self._length(), self._stamp()))

    def _write(self, model):
        return Operation("write", (self._slot(model)[0], self._length(), self._stamp()))

    def _pread(self, model):
        slot, size = self._slot(model)
        return Operation("pread", (slot, self._offset(size), self._length()))

    def _read(self, model):
        return Operation("read", (self._slot(model)[0], self._length()))

    def _map(self, model):
        slot, size = self._slot(model)
        pages = size // 4096 + 1
        return Operation("map", (slot, self._chance.randrange(pages), self._chance.randint(1, 8)))

    def _ftruncate(self, model):
        slot, size = self._slot(model)
        return Operation("ftruncate", (slot, self._offset(size)))

    def _truncate(self, model):
        name = self._name()
        return Operation("truncate", (name, self._offset(len(model.files.get(name, b"")))))

    def _rename(self, model):
        return Operation("rename", (self._name(), self._name()))

    def _slot_alone(self, word):
        return lambda model: Operation(word, (self._slot(model)[0],))

    def _name_alone(self, word):
        return lambda _: Operation(word, (self._name(),))

    def _slot(self, model):
        """Return a slot with an open file, and the size of that file."""
        slot = self._chance.choice(sorted(model.slots))
        return slot, len(model.slots[slot].data)

    def _name(self):
        return self._chance.choice(NAMES)

    def _stamp(self):
        return self._chance.randrange(1_000_000)

    def _offset(self, size):
        """Return an offset inside the file, at its end, at a boundary, or beyond the size limit."""
        kind = self._chance.random()
        if kind < 0.45:
            return self._chance.randint(0, size)
        if kind < 0.60:
            return size
        if kind < 0.85:
            return self._chance.randrange(REACH_BYTES)
        if kind < 0.99:
            return max(0, self._chance.choice((*EDGES[:3], size)) + self._chance.randint(-2, 2))
        return self._chance.choice((EDGES[3], EDGES[3], 2**31, 2**32)) + self._chance.randint(-9, 9)

    def _length(self):
        """Return a length: mostly a few bytes, often some pages, rarely above the size limit."""
        kind = self._chance.random()
        if kind < 0.60:
            return self._chance.randint(0, 500)
        if kind < 0.90:
            return self._chance.randint(1, 20_000)
        if kind < 0.995:
            return self._chance.randint(1, REACH_BYTES)
        return self._chance.randint(1, LIMIT_BYTES + 9000)
