"""Wraps libcpg, corosync's closed process group (CPG) API, and turns its callbacks into events.

Source: docs/formats.md, "Replication".
"""

import os
from collections.abc import Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from pmxcfs.core.ids import Member, NodeId, Pid, member_of
from pmxcfs.daemon._corosync import ffi, lib
from pmxcfs.daemon.corosync.handle import (
    Code,
    CorosyncError,
    Handle,
    callback_failed,
    callbacks,
    check,
)
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered

if TYPE_CHECKING:
    from pmxcfs.daemon._corosync import CData

CpgEvent = ConfigurationChange | Delivered


class CpgHandle(Handle[CpgEvent]):
    """A connection to corosync's CPG service, which can join one process group at a time.

    ``open`` sets the attribute ``me`` to the node id and pid of this process.
    """

    def __init__(self) -> None:
        super().__init__("cpg")
        self.me = Member(NodeId(0), Pid(0))
        self._group: bytes | None = None
        self._unfragmented_bytes_max = 0

    def join(self, name: bytes) -> None:
        """Ask corosync to add this process to a group. Blocks.

        The join is complete when corosync delivers a membership change that lists this process.

        Raises:
            CorosyncError: TRY_AGAIN while the ring is being formed.
        """
        with self._requests:
            check(lib.cpg_join(self._open_id("join"), _cpg_name(name)), "cpg_join")
            self._group = name

    def leave(self, name: bytes) -> None:
        """Ask corosync to remove this process from a group. Blocks.

        The leave is complete when corosync delivers a membership change without this process.

        Raises:
            CorosyncError: TRY_AGAIN while the ring is being formed.
        """
        with self._requests:
            check(lib.cpg_leave(self._open_id("leave"), _cpg_name(name)), "cpg_leave")
            self._group = None

    def multicast(self, data: bytes) -> None:
        """Send a message to all group members in total order; blocks if corosync hangs.

        Corosync drops the message silently unless this process has joined the group.

        Raises:
            CorosyncError: TRY_AGAIN if corosync is congested. See ``sender`` for the others.
        """
        with self._requests:
            handle_id = self._open_id("mcast_joined")
            code = lib.pmxcfs_cpg_multicast(handle_id, _AGREED, data, len(data))
            check(code, "cpg_mcast_joined")

    def multicast_at_once(self, data: bytes) -> bool:
        """Send a message to the process group if that does not block; return whether it was sent.

        libcpg notifies corosync of each message through a socket, and blocks while that socket is
        full. So this method first checks that the socket is writable, under a lock that excludes
        other writers. It never sends a message that needs fragmenting, because libcpg would wait
        for a reply to each fragment.

        Raises:
            CorosyncError: TRY_AGAIN if corosync is congested. See ``sender`` for the others.
        """
        if len(data) > self._unfragmented_bytes_max or not self._requests.acquire(blocking=False):
            return False
        try:
            handle_id = self._open_id("mcast_joined")
            code = lib.pmxcfs_cpg_multicast_at_once(handle_id, self.fd, _AGREED, data, len(data))
        finally:
            self._requests.release()
        if code == Code.OK:
            return True
        if code != _WOULD_BLOCK:
            raise CorosyncError(code, "cpg_mcast_joined")
        return False

    def multicast_some(self, messages: Sequence[bytes]) -> tuple[int, CorosyncError | None]:
        """Send as many of ``messages`` as possible, in order and without blocking.

        Return how many were sent, and the error of the next one if it has failed.
        """
        first = list(takewhile(lambda data: not self.needs_fragmenting(data), messages))
        if not first or not self._requests.acquire(blocking=False):
            return 0, None
        try:
            outcome = lib.pmxcfs_cpg_multicast_some(
                self._open_id("mcast_joined"),
                self.fd,
                _AGREED,
                b"".join(first),
                ffi.new("uint32_t[]", list(map(len, first))),
                len(first),
            )
        finally:
            self._requests.release()
        code, count = divmod(outcome, 2**16)
        return count, CorosyncError(code, "cpg_mcast_joined") if code else None

    def needs_fragmenting(self, data: bytes) -> bool:
        """Whether libcpg would fragment this message, and block on each fragment."""
        return len(data) > self._unfragmented_bytes_max

    def _initialize(self) -> int:
        handle = ffi.new("cpg_handle_t *")
        check(lib.pmxcfs_cpg_initialize(handle), "cpg_initialize")
        return int(handle[0])

    def _set_up(self, handle_id: int) -> None:
        node_id, size = ffi.new("unsigned int *"), ffi.new("uint32_t *")
        check(lib.cpg_local_get(handle_id, node_id), "cpg_local_get")
        check(lib.cpg_max_atomic_msgsize_get(handle_id, size), "cpg_max_atomic_msgsize_get")
        self.me = Member(NodeId(int(node_id[0])), Pid(os.getpid()))
        self._unfragmented_bytes_max = int(size[0])

    def _tear_down(self, handle_id: int) -> None:
        """Leave the group, so that the other members know that this process did not crash."""
        if self._group is not None:
            lib.cpg_leave(handle_id, _cpg_name(self._group))


def _cpg_name(name: bytes) -> "CData":
    if len(name) > lib.CPG_MAX_NAME_LENGTH:
        raise ValueError(f"a group name can have at most {lib.CPG_MAX_NAME_LENGTH} bytes: {name!r}")
    return ffi.new("struct cpg_name *", (len(name), name.ljust(lib.CPG_MAX_NAME_LENGTH, b"\0")))


@ffi.def_extern(onerror=callback_failed)
def pmxcfs_cpg_delivered(node_id: int, pid: int, data: "CData", size_bytes: int) -> None:
    """Store a message that corosync delivers, so that ``dispatch`` can return it."""
    callbacks.received.append(Delivered(member_of(node_id, pid), ffi.unpack(data, size_bytes)))


@ffi.def_extern(onerror=callback_failed)
def pmxcfs_cpg_changed(
    members: "CData",
    member_count: int,
    left: "CData",
    left_count: int,
    joined: "CData",
    joined_count: int,
) -> None:
    """Store a membership change, so that ``dispatch`` can return it."""
    callbacks.received.append(
        ConfigurationChange(
            _members(members, member_count),
            _members(left, left_count),
            _members(joined, joined_count),
        )
    )


def _members(addresses: "CData", count: int) -> tuple[Member, ...]:
    return tuple(member_of(addresses[index].nodeid, addresses[index].pid) for index in range(count))


_AGREED: Final[int] = lib.CPG_TYPE_AGREED
_WOULD_BLOCK: Final[int] = lib.PMXCFS_NOT_NOW
