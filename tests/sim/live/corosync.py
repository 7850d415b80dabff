"""Replaces corosync's libraries with connections to simulated groups, on trio's clock."""

import os
from contextlib import suppress

import trio

from pmxcfs.daemon.corosync.cmap import CLUSTER_NAME_KEY, NODE_PREFIX
from pmxcfs.daemon.corosync.group_member import DCDB_GROUP, KVSTORE_GROUP
from pmxcfs.daemon.corosync.handle import Code, CorosyncError
from pmxcfs.daemon.corosync.quorum import QuorumNotification
from pmxcfs.daemon.replication.events import Delivered
from pmxcfs.daemon.replication.wire import MessageType
from tests.sim.world.cpg import SimulatedCpg

TOKEN_S = 4.0
"""How long corosync delivers nothing before it notices that nodes are unreachable."""

STARVED_BATCH, STARVED_PAUSE_S = 2, 0.5
"""A daemon with little CPU time reads this many events of a connection, and then pauses."""


def is_extension(data):
    return int.from_bytes(data[:2], "little") > MessageType.VERIFY


class Corosync:
    """The corosync processes of all nodes. Each node has one vote.

    Attributes:
        latency_s: the time until an event is delivered.
        changed_s: when the rings last changed.
        quorate_since_s: when each quorate node gained quorum.
        forced: the nodes that have quorum even alone. A daemon cannot tell whether that is due to
            ``pvecm expected 1``, ``two_node`` or a QDevice.
    """

    def __init__(self, node_ids):
        self.node_ids = node_ids
        self.groups = {DCDB_GROUP: SimulatedCpg(), KVSTORE_GROUP: SimulatedCpg()}
        self.ring_of = self.groups[DCDB_GROUP].ring_of
        self.connections = []
        self.latency_s = 0.002
        self.changed_s = 0.0
        self.quorate_since_s = {}
        self.forced = set()
        self._apart = frozenset()
        self._has_news = trio.Event()
        for node_id in node_ids:
            self.start(node_id)

    def start(self, node_id):
        for group in self.groups.values():
            group.start_node(node_id)
        self.split(self._apart)

    def stop(self, node_id):
        for connection in self.connections:
            connection.is_lost |= connection.me.node_id == node_id
        for group in self.groups.values():
            group.stop_node(node_id)
        self.split(self._apart)

    def force_quorum(self, node_id):
        self.forced.add(node_id)
        self.split(self._apart)

    def lose_token(self):
        """Hold back all messages until the next ``split``."""
        self.changed_s = trio.current_time()
        self._set_busy(is_busy=True)

    def split(self, apart):
        """Form one ring of the nodes in ``apart``, and one of the others."""
        self._apart, self.changed_s = frozenset(apart), trio.current_time()
        for group in self.groups.values():
            running = frozenset(group.nodes)
            group.reform(filter(None, [running & self._apart, running - self._apart]))
        self.quorate_since_s = {
            node_id: self.quorate_since_s.get(node_id, self.changed_s)
            for node_id in self.node_ids
            if 2 * len(self.ring_of(node_id)) > len(self.node_ids)
            or self.forced & self.ring_of(node_id)
        }
        self._set_busy(is_busy=False)
        self.wake()

    def wake(self):
        self._has_news.set()

    async def run(self):
        while True:
            await self._has_news.wait()
            await trio.sleep(self.latency_s)
            self._has_news = trio.Event()
            for connection in self.connections:
                connection.receive()

    def _set_busy(self, *, is_busy):
        for group in self.groups.values():
            for node_id in self.node_ids:
                group.set_busy(node_id, is_busy=is_busy)


class Connection:
    """Stands in for a ``Handle`` of a host's current daemon."""

    lingers = False
    """Whether corosync does not notice that the connection ends."""

    def __init__(self, host):
        self.me, self.fd, self.is_lost = host.member, -1, False
        self._host, self._corosync = host, host.corosync
        self._events = []
        self._is_pausing = False

    def open(self):
        self._check()
        self.fd = os.eventfd(0, os.EFD_NONBLOCK)
        self._corosync.connections.append(self)
        self._corosync.wake()

    def close(self):
        if self in self._corosync.connections:
            self.abort()
            self._corosync.connections.remove(self)
            os.close(self.fd)

    def abort(self):
        self.is_lost = True
        self._corosync.wake()

    def receive(self):
        """Make new events readable, unless the daemon hangs."""
        if self._host.awake.is_set():
            self._events += () if self.is_lost else self._news()
            if (self._events and not self._is_pausing) or self.is_lost:
                os.eventfd_write(self.fd, 1)

    def dispatch(self):
        self._check()
        with suppress(BlockingIOError):
            os.eventfd_read(self.fd)
        count = len(self._events)
        if self._host.is_starved or self._host.is_foreign:
            count, self._is_pausing = STARVED_BATCH, True
            trio.lowlevel.spawn_system_task(self._end_pause)
        events, self._events = self._events[:count], self._events[count:]
        return events

    def has_unread(self):
        return bool(self._events)

    async def _end_pause(self):
        await trio.sleep(STARVED_PAUSE_S)
        self._is_pausing = False
        self._corosync.wake()

    def _news(self):
        return ()

    def _check(self):
        if self.is_lost or not self._corosync.ring_of(self.me.node_id):
            raise CorosyncError(Code.LIBRARY, "a simulated call")


class CmapConnection(Connection):
    def read(self):
        self._check()
        values = {CLUSTER_NAME_KEY: "sim"}
        for node_id in self._corosync.node_ids:
            for key, value in node_settings(node_id).items():
                values[f"{NODE_PREFIX}{node_id - 1}.{key}"] = value
        return values


class QuorumConnection(Connection):
    _reported = None

    def _news(self):
        ring = self._corosync.ring_of(self.me.node_id)
        if ring != self._reported:
            self._reported = ring
            yield QuorumNotification(self.me.node_id in self._corosync.quorate_since_s, ring)


class CpgConnection(Connection):
    _group = None

    def join(self, name):
        self._check()
        self._group = self._corosync.groups[name]
        self._group.join(self.me)
        self._corosync.wake()
        if name == DCDB_GROUP and self._host.defect == "hangs-at-join":
            self._host.hang()

    def leave(self, name):
        self._check()
        self._group.leave(self.me)
        self._corosync.wake()

    def abort(self):
        if self._group is not None and not (self.is_lost or self.lingers):
            self._group.kill(self.me)
        super().abort()

    def multicast_at_once(self, data):
        self._check()
        if not (self._host.is_foreign and is_extension(data)):
            self._group.multicast(self.me, data)
        self._corosync.wake()
        return True

    def multicast_some(self, messages):
        return 0, None  # the sender then tries them one by one

    def _news(self):
        while self._group is not None and (event := self._group.deliver(self.me.node_id)):
            if self._host.is_foreign and isinstance(event, Delivered) and is_extension(event.data):
                continue  # a C daemon drops it without any work
            is_garbled = self._host.defect == "garbles" and isinstance(event, Delivered)
            yield Delivered(event.sender, b"") if is_garbled else event


def node_settings(node_id):
    return {"nodeid": node_id, "name": f"node{node_id}", "ring0_addr": f"192.0.2.{node_id}"}


def corosync_conf(node_ids):
    lines = ["totem {", "cluster_name: sim", "config_version: 1", "}", "nodelist {"]
    for node_id in node_ids:
        lines += [
            "node {",
            *(f"{key}: {each}" for key, each in node_settings(node_id).items()),
            "}",
        ]
    return "\n".join([*lines, "}", ""]).encode()
