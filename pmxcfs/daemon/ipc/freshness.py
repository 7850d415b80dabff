"""Decides how long a response may be repeated, by the IPC proxy or as a status file's content.

Each response depends on one *topic*, such as the guest list or the files named ``100.conf``. Each
topic has a version, in memory that the proxy can read. The daemon sends a response with its topic
and that version, and the proxy repeats it while the version is the same::

    get nodes/a/lxc/100.conf    the daemon answers: topic 711, version 4
    get nodes/a/lxc/100.conf    the proxy answers
    user.cfg is saved           topic 95 gets a new version
    get nodes/a/lxc/100.conf    the proxy answers
    100.conf is saved           topic 711 gets version 5, before any caller is answered
    get nodes/a/lxc/100.conf    the daemon answers

A file's name is enough, since only empty directories can be moved or removed. Names that share a
topic only cost each other a request.

Each request to Proxmox's API begins with GET_VERSION, whose answer has nearly always changed since
the last one. So ``PreparedVersion`` puts it into the shared memory before anybody asks.

``SharedPage`` is that memory: it holds the topics' versions, hit counters, and one response.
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

Source: docs/design.md, "IPC".
"""

import ctypes
import fcntl
import mmap
import os
from collections.abc import Callable, Mapping
from errno import ENOENT
from typing import Final

from pmxcfs.core.tree.entry import split
from pmxcfs.daemon._libfuse import lib
from pmxcfs.daemon.ipc import protocol
from pmxcfs.daemon.ipc.channel import HIT_COUNTERS, PREPARED_AT, TOPICS
from pmxcfs.daemon.ipc.protocol import RequestId
from pmxcfs.daemon.loop.event_loop import callback_scheduler
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.status.state import ClusterStatus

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


REQUEST_BYTES_MAX: Final = 1024
"""Proxmox's queries are shorter. Longer ones would only fill the cache."""

PREPARE_DELAY_S = 0.02
"""How long after a change the answer to GET_VERSION is prepared. The caller of that change is
answered first, and a burst of changes shares the work."""

_PRIVATE: Final = b"priv"
"""Part of every private path. Those files are not cached: clients might read the proxy's memory."""

_VERSIONS: Final = 1
_MEMBERS: Final = 2
_GUESTS: Final = 3
_PROPERTIES: Final = 4
_LOG: Final = 5
_FIRST_NAME: Final = 6

_GET_FILE: Final = int(RequestId.GET_FILE)
_GET_STATUS: Final = int(RequestId.GET_STATUS)
_VERIFY_TOKEN: Final = int(RequestId.VERIFY_TOKEN)

_TOPIC_OF_REQUEST: Final[dict[int, int]] = {
    RequestId.GET_VERSION: _VERSIONS,
    RequestId.GET_MEMBERS: _MEMBERS,
    RequestId.GET_GUESTS: _GUESTS,
    RequestId.GET_GUEST_PROPERTY: _PROPERTIES,
    RequestId.GET_GUEST_PROPERTIES: _PROPERTIES,
    RequestId.GET_LOG: _LOG,
}
_TOPIC_OF_STATUS_FILE: Final = {
    b".version": _VERSIONS,
    b".members": _MEMBERS,
    b".vmlist": _GUESTS,
    b".clusterlog": _LOG,
}


def topic_of(request: bytes, response: bytes, *, is_hashed: bool) -> int:
    """Return what the response to a request depends on.

    It is NO_TOPIC if the request changes something, involves a secret, or depends on the time. So
    it is for a failure, unless that says that something does not exist.

    Args:
        is_hashed: whether the proxy would keep only a hash of the request. It may then repeat that
            a token is valid. Wrong tokens are not cached, since anybody could fill the cache.
    """
    if len(request) > REQUEST_BYTES_MAX or protocol.errno_in(response) not in (0, ENOENT):
        return NO_TOPIC
    number = protocol.request_number(request) & ~protocol.CHUNKED
    if number == _VERIFY_TOKEN and is_hashed and not protocol.errno_in(response):
        return _topic_of_name(split(protocol.TOKENS)[1])
    if number == _GET_FILE:
        path = protocol.decode_text(protocol.decode_request(request))
        return NO_TOPIC if _PRIVATE in path else _topic_of_name(split(path)[1])
    if number == _GET_STATUS:
        return _topic_of_name(protocol.decode_status_query(protocol.decode_request(request))[0])
    return _TOPIC_OF_REQUEST.get(number, NO_TOPIC)


def _topic_of_name(name: bytes) -> int:
    return _FIRST_NAME + (hash(name) & 0xFFFF_FFFF) % (TOPICS - _FIRST_NAME)


class PreparedVersion:
    """Keeps the answer to GET_VERSION in the shared page; ``text`` returns the present one."""

    def __init__(self, page: SharedPage, text: Callable[[], bytes]) -> None:
        self._page = page
        self._text = text
        self._loop = callback_scheduler()
        self._is_scheduled = False

    def schedule(self) -> None:
        """Renew the answer soon. Until then, the proxy forwards the request."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_later(PREPARE_DELAY_S, self._prepare)

    def _prepare(self) -> None:
        self._is_scheduled = False
        self._page.prepare(_VERSIONS, protocol.encode_response(RequestId.GET_VERSION, self._text()))


class Freshness:
    """Gives a topic a new version when its data has changed.

    It observes the state itself, not the operations, so no way of changing it can be forgotten.
    """

    def __init__(
        self,
        replica: Replica,
        status: ClusterStatus,
        page: SharedPage,
        prepared: PreparedVersion | None = None,
    ) -> None:
        self._prepared = prepared
        self._replica = replica
        self._status = status
        self._page = page
        self._tree = replica.memdb.tree
        self._names: set[bytes] = set()
        self._keys: set[bytes] = set()
        self._tree.changed_names = self._names
        status.changed_keys = self._keys
        self._membership = self._guests = self._counters = self._log = -1

    def version_of(self, status_file: bytes) -> int:
        """Return a number that changes with the content of a status file."""
        return self._page.versions[_TOPIC_OF_STATUS_FILE[status_file]]

    def update(self) -> None:
        """Call this whenever anything may have changed, before any caller is answered."""
        memdb = self._replica.memdb
        status = self._status
        page = self._page
        status.membership.learn_quorum(self._replica.is_quorate_and_ready)
        if memdb.tree is not self._tree or status.membership.version != self._membership:
            self._tree = memdb.tree
            self._membership = status.membership.version
            self._tree.changed_names = self._names
            for topic in range(TOPICS):
                page.advance(topic)
            self._advance_versions()
        if memdb.guests.version != self._guests:
            self._guests = memdb.guests.version
            page.advance(_GUESTS)
            page.advance(_PROPERTIES)
            self._advance_versions()
        if memdb.counters.total != self._counters or self._keys:
            self._counters = memdb.counters.total
            self._advance_versions()
        if status.log.revision != self._log:
            self._log = status.log.revision
            page.advance(_LOG)
        while self._keys:
            page.advance(_topic_of_name(self._keys.pop()))
        while self._names:
            name = self._names.pop()
            page.advance(_topic_of_name(name))
            if name.endswith(b".conf"):  # a path with a doubled slash bypasses the guest list
                page.advance(_PROPERTIES)

    def _advance_versions(self) -> None:
        self._page.advance(_VERSIONS)
        if self._prepared is not None:
            self._prepared.schedule()
