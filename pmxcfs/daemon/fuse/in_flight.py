"""Lets a write wait for this node's earlier changes of the same path.

The kernel orders the changes of one inode. But a path can lead to another inode once another node
has moved or replaced a file. Two appends could then take the same offset, and a write could reach
the file that a local rename is putting in its place.
"""

from pmxcfs.daemon.loop.coroutines import Future


class InFlight:
    """The paths whose content is being changed or replaced by this node."""

    def __init__(self) -> None:
        self._counts: dict[bytes, int] = {}
        self._waiting: dict[bytes, list[Future[None]]] = {}

    def begin(self, path: bytes) -> None:
        """Record that a change is being sent."""
        self._counts[path] = self._counts.get(path, 0) + 1

    def end(self, path: bytes) -> None:
        """Record that a change has ended. After the last one, resume the waiting writes."""
        count = self._counts.pop(path) - 1
        if count:
            self._counts[path] = count
        elif path in self._waiting:
            for ended in self._waiting.pop(path):
                ended.set(None)

    def has(self, path: bytes) -> bool:
        """Whether a change of the path has not ended yet."""
        return path in self._counts

    def ended(self, path: bytes) -> Future[None]:
        """Return a future for the end of the path's changes. Another write may then be first."""
        ended: Future[None] = Future()
        self._waiting.setdefault(path, []).append(ended)
        return ended
