"""The memory that the daemon shares with the IPC proxy: topics' versions, hits, and one response.

For versions and hits, plain stores are enough, also where the processor reorders them, as on arm64:

- Each number is an aligned 64-bit word with one writer, so nobody reads half of a store.
- A version announces no other memory. The response and its version reach the proxy by a socket.
- A new version must be visible to a request that follows the change. A client can only learn of the
  change from what the daemon sends after the store: through the kernel, which takes a lock, or
  through a ring of libqb. Both pair a release with an acquire, and so does the ring that brings
  the request. These orders are transitive, and the proxy loads the version after the request.
- The hit counters are statistics, and may lag.

The *prepared response* is a sequence lock, and ``relay.c`` has the proxy's side. It is valid while
its version equals that of its topic. The daemon writes it at most once for each version::

    daemon                                      proxy
    store the topic's new version               load the response's version (acquire)
    barrier                                     copy the response
    overwrite the response                      barrier
    barrier, store the response's version       load the topic's version, and compare

The acquire gives the proxy all bytes of that version. The barriers make it see a newer version of
the topic if it has copied any newer byte. It then asks the daemon, as it does without the page.
"""

import ctypes
import fcntl
import mmap
import os
from collections.abc import Mapping
from typing import Final

from pmxcfs.daemon._libfuse import lib
from pmxcfs.daemon.ipc.channel import HIT_COUNTERS, PREPARED_AT, TOPICS
from pmxcfs.daemon.ipc.protocol import RequestId

NO_TOPIC: Final = 0
"""The topic of a response that must not be cached."""

PREPARED_BYTES_MAX: Final = 128 * 1024
"""A larger response is not prepared. GET_VERSION normally has a few KiB."""

_RESPONSE_AT: Final = PREPARED_AT + 16
"""``struct pmxcfs_prepared`` begins with a version of 8 bytes, and a topic and a size of 4."""


class SharedPage:
    """The daemon's side of that memory. It writes the versions, and the proxy the hit counters.

    Attributes:
        versions: a private copy, because the proxy could overwrite the shared one.
    """

    def __init__(self) -> None:
        self.fd = _new_memory(_RESPONSE_AT + PREPARED_BYTES_MAX)
        self.versions = [0] * TOPICS
        memory = memoryview(mmap.mmap(self.fd, 0))
        self._numbers = memory.cast("Q")
        self._topic_and_size = memory[PREPARED_AT + 8 : _RESPONSE_AT].cast("I")
        self._response = memory[_RESPONSE_AT:]
        self._prepared_version = 0

    def advance(self, topic: int) -> None:
        """Invalidate the cached responses that depend on a topic."""
        self.versions[topic] += 1
        self._numbers[HIT_COUNTERS + topic] = self.versions[topic]

    def prepare(self, topic: int, response: bytes) -> None:
        """Give the proxy the present response to GET_VERSION. ``topic`` must always be the same."""
        version = self.versions[topic]
        if version != self._prepared_version and len(response) <= PREPARED_BYTES_MAX:
            self._prepared_version = version
            lib.pmxcfs_memory_barrier()
            self._topic_and_size[0] = topic
            self._topic_and_size[1] = len(response)
            self._response[: len(response)] = response
            lib.pmxcfs_memory_barrier()
            self._numbers[PREPARED_AT // 8] = version

    def counts(self) -> Mapping[str, int]:
        """Return the number of cache hits, by request name."""
        counts = {request.name.lower(): self._numbers[request] for request in RequestId}
        return {name: count for name, count in counts.items() if count}


# A Python that was built for an old glibc, such as conda's, has neither these nor os.memfd_create.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1033, 1, 2, 4


def _new_memory(size_bytes: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    fd: int = libc.memfd_create(b"pmxcfs-ipc", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno))
    os.ftruncate(fd, size_bytes)
    # Otherwise one process could truncate the page, and the other would get SIGBUS.
    fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW | _F_SEAL_SEAL)
    return fd
