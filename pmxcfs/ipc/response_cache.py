"""The IPC proxy's cache of the daemon's responses.

Daemon and proxy share a page of memory with a counter, the *generation*. The daemon increments it
whenever the data behind any response has changed, before it acknowledges that change. Responses
cached in an older generation are not used.

Source: docs/design.md, "IPC".
"""

import ctypes
import fcntl
import mmap
import os
from collections.abc import Mapping

from pmxcfs.ipc.protocol import Client, RequestId

RESPONSES_MAX = 256
RESPONSES_BYTES_MAX = 8 * 1024 * 1024

_CACHEABLE = (
    RequestId.GET_VERSION,
    RequestId.GET_MEMBERS,
    RequestId.GET_GUESTS,
    RequestId.GET_STATUS,
    RequestId.GET_FILE,
    RequestId.GET_LOG,
    RequestId.GET_GUEST_PROPERTY,
    RequestId.GET_GUEST_PROPERTIES,
)
"""Requests whose responses may be cached: they change nothing, depend only on the daemon's state
and the cache key (``CacheKey``), and do not verify a secret, such as an API token.
"""

_FIRST_BYTES = {bytes([request]) for request in _CACHEABLE}

_GENERATION, _COUNTS = 0, 8
"""Offsets in the shared page, in units of 8 bytes; the hit counters have their own cache line."""

_PRIVATE = b"priv"
"""Part of every private path. Those files are not cached: clients might read the proxy's memory."""

CacheKey = tuple[bytes, int, int]
"""The cache key: the request, the client's gid and its buffer size. Apart from these, a response
only depends on the daemon's state.
"""


class SharedPage:
    """A page of memory that the daemon shares with the IPC proxy, for the response cache.

    The daemon writes the generation, a counter whose change invalidates all cached responses. The
    proxy writes the cache hit counters.

    Args:
        fd: the page's descriptor; None creates a new page.

    Attributes:
        generation: the current generation; only valid in the daemon.
    """

    def __init__(self, fd: int | None = None) -> None:
        self.fd = _new_page() if fd is None else fd
        self.numbers = memoryview(mmap.mmap(self.fd, mmap.PAGESIZE)).cast("Q")
        self.generation = 0

    def advance(self) -> None:
        """Invalidate the proxy's cached responses by incrementing the generation counter.

        Only the daemon calls this. It keeps the counter in private memory and copies it to the
        shared page, because the proxy could have overwritten the value there.
        """
        self.generation += 1
        self.numbers[_GENERATION] = self.generation

    def counts(self) -> Mapping[str, int]:
        """Return the number of cache hits, by request name."""
        counts = {request.name.lower(): self.numbers[_COUNTS + request] for request in _CACHEABLE}
        return {name: count for name, count in counts.items() if count}


class ResponseCache:
    """The IPC proxy's cache of responses, which are valid until the daemon's data changes."""

    def __init__(self, page: SharedPage) -> None:
        self._numbers = page.numbers
        self._generation = 0
        self._responses: dict[CacheKey, bytes] = {}
        self._size_bytes = 0
        self._pending: dict[int, tuple[CacheKey, int]] = {}

    def find(self, number: int, client: Client, request: bytes) -> bytes | None:
        """Return the cached response to a request; None if the daemon has to answer it.

        On a miss, a cacheable request is remembered under ``number``, the id of the client's
        connection. Call ``keep(number, answer)`` later to cache the daemon's response to it.
        """
        if request[:1] not in _FIRST_BYTES:
            return None
        key = request, client.gid, client.buffer_bytes
        generation = self._numbers[_GENERATION]
        if generation == self._generation:
            answer = self._responses.get(key)
            if answer is not None:
                self._numbers[_COUNTS + request[0]] += 1
                return answer
        if _PRIVATE not in request:
            self._pending[number] = key, generation
        return None

    def keep(self, number: int, answer: bytes) -> None:
        """Cache the daemon's response after a cache miss in ``find``.

        ``number`` is the id of the client's connection, as passed to ``find``. Nothing is cached if
        the request is not cacheable, the daemon's data has changed since that call, or the cache
        is full.
        """
        key, generation = self._pending.pop(number, (None, 0))
        if key is None or generation != self._numbers[_GENERATION]:
            return
        if generation != self._generation:
            self._responses.clear()
            self._size_bytes = 0
            self._generation = generation
        size_bytes = len(key[0]) + len(answer)
        has_room = self._size_bytes + size_bytes <= RESPONSES_BYTES_MAX
        if has_room and len(self._responses) < RESPONSES_MAX:
            self._responses[key] = answer
            self._size_bytes += size_bytes


# A Python that was built for an old glibc, such as conda's, has neither these nor os.memfd_create.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1033, 1, 2, 4


def _new_page() -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    fd: int = libc.memfd_create(b"pmxcfs-ipc", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno))
    os.ftruncate(fd, mmap.PAGESIZE)
    # Otherwise one process could truncate the page, and the other would get SIGBUS.
    fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)
    return fd
