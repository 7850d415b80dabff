"""Cheap counters for metrics, which ``admin.metrics`` reads on request."""

from typing import Final

SHORTEST_NS: Final = 1 << 14
"""The upper bound of the first histogram bucket, about 16 us; it doubles with each bucket."""

BUCKETS: Final = 21
"""The number of bounded buckets. The last one ends at 17 s, and an extra one counts the rest."""

BOUNDS_S: Final = [(SHORTEST_NS << number) / 1e9 for number in range(BUCKETS)]
"""The upper bounds of the histogram buckets, in seconds."""

_SHIFT: Final = SHORTEST_NS.bit_length() - 1


class Durations:
    """A histogram of durations.

    ``counts`` is the number of events in each bucket, and ``total_ns`` the sum of all durations.
    """

    __slots__ = ("counts", "total_ns")

    def __init__(self) -> None:
        self.counts = [0] * (BUCKETS + 1)
        self.total_ns = 0

    def note(self, duration_ns: int) -> None:
        """Add a duration to the histogram."""
        bucket = (duration_ns >> _SHIFT).bit_length()
        self.counts[bucket if bucket < BUCKETS else BUCKETS] += 1
        self.total_ns += duration_ns


class RequestCounts:
    """Statistics of FUSE or IPC requests, for the metrics.

    ``durations`` has a histogram for each request name, such as "lookup". ``errors`` has the number
    of failures for each pair of request name and errno.
    """

    def __init__(self) -> None:
        self.durations: dict[str, Durations] = {}
        self.errors: dict[tuple[str, int], int] = {}

    def note(self, name: str, duration_ns: int, errno: int) -> None:
        """Count an answered request; ``errno`` is 0 if it succeeded."""
        durations = self.durations.get(name)
        if durations is None:
            durations = self.durations[name] = Durations()
        durations.note(duration_ns)
        if errno:
            self.errors[name, errno] = self.errors.get((name, errno), 0) + 1
