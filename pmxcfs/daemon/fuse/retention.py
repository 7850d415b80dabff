"""Limits the memory of what the mount only keeps for programs: removed files, and old content."""

import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from errno import ESTALE
from typing import Generic, TypeVar

from pmxcfs.core.errors import OperationError
from pmxcfs.daemon.fuse.attributes import InodeId

Item = TypeVar("Item")


class RetiredIds:
    """The ids whose records were dropped before the kernel forgot them, in constant memory.

    They must not be reused. Ids share the bits, so a free one may count as retired too.
    """

    def __init__(self) -> None:
        self._bits = bytearray(2**17)

    def add(self, number: InodeId) -> None:
        """Retire an id for good."""
        self._bits[number // 8 % len(self._bits)] |= 1 << number % 8

    def may_have(self, number: InodeId) -> bool:
        """Whether the id may have been retired."""
        return bool(self._bits[number // 8 % len(self._bits)] & 1 << number % 8)


class Retained(Generic[Item]):
    """Limits the memory of items that are kept for programs, by evicting the oldest ones."""

    def __init__(
        self, bytes_max: int, evict: Callable[[Item], None], count_max: float = math.inf
    ) -> None:
        self.sizes: OrderedDict[Item, int] = OrderedDict()
        self._free_bytes = bytes_max
        self._count_max = count_max
        self._evict = evict

    def add(self, item: Item, size_bytes: int) -> None:
        """Count an item as the newest one, with this size."""
        self._free_bytes += self.sizes.pop(item, 0) - size_bytes
        self.sizes[item] = size_bytes
        while self._free_bytes < 0 or len(self.sizes) > self._count_max:
            oldest = next(iter(self.sizes))
            self.discard(oldest)
            self._evict(oldest)

    def discard(self, item: Item) -> None:
        """Stop counting an item, if it is counted."""
        self._free_bytes += self.sizes.pop(item, 0)


HELD_BYTES_MAX = 64 * 2**20
"""The limit for each kind of outdated content: of files, and of listings."""


class HeldContent:
    """One version of a file or a listing, which the handles that are reading it share.

    Attributes:
        text: None once it was dropped to save memory.
        starts: in a listing, where each entry begins in ``text``.
    """

    def __init__(self, text: bytes, starts: Sequence[int] = ()) -> None:
        self.text: bytes | None = text
        self.starts = starts
        self.readers = 0

    def drop(self) -> None:
        """Free the content."""
        self.text, self.starts = None, ()

    def content(self) -> bytes:
        """Return the content; ESTALE if it was dropped."""
        if self.text is None:
            raise OperationError(ESTALE)
        return self.text


class HeldContents:
    """The versions that open handles are reading, within ``HELD_BYTES_MAX``."""

    def __init__(self) -> None:
        self._retained: Retained[HeldContent] = Retained(HELD_BYTES_MAX, HeldContent.drop)

    def exchange(self, old: HeldContent | None, new: HeldContent | None) -> None:
        """Record that a handle has stopped reading ``old``, and reads ``new`` instead."""
        if old is not None:
            old.readers -= 1
            if not old.readers:
                self._retained.discard(old)
        if new is not None:
            new.readers += 1
            self._retained.add(new, len(new.text or b""))
