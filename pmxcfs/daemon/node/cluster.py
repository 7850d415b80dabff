"""Connects this node to its cluster: groups, quorum, node list, and corosync.conf.

A standalone node needs neither this module nor corosync's libraries.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from pmxcfs.core.corosync.running import device_votes
from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.corosync.cmap import ClusterMapWatch
from pmxcfs.daemon.corosync.config_file import Publisher
from pmxcfs.daemon.corosync.group_member import DCDB_GROUP, DURABLE_GROUP, KVSTORE_GROUP, CpgGroup
from pmxcfs.daemon.corosync.guard_supervisor import MembershipGuard
from pmxcfs.daemon.corosync.quorum import QuorumWatch
from pmxcfs.daemon.corosync.reconnecting import Outage
from pmxcfs.daemon.history.author_messages import AUTHORS_GROUP, AuthorAnnouncer
from pmxcfs.daemon.loop.event_loop import Rank
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.node.identity_check import Admission
from pmxcfs.daemon.node.pacer import Pacer
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.node.timer import Ticker, verify_periodically
from pmxcfs.daemon.process import boost
from pmxcfs.daemon.replication.fsync.guarantee import Votes
from pmxcfs.daemon.replication.monitor import NodeListChanged, RingChanged
from pmxcfs.daemon.replication.replica import QuorumChanged
from pmxcfs.daemon.replication.wire import is_synchronisation
from pmxcfs.daemon.status.state import ClusterInfo
from pmxcfs.daemon.storage.writer import Writer

DEVICE_PERIOD_S = 15.0

FIRST_CONFIG_S_MAX = 5.0
"""How long startup waits for the host's corosync.conf to be written."""

SERVED_S_MAX = 5.0
"""How long to wait for the mount and the services to start before joining the process groups."""


class ClusterConnection:
    """This node's connections to corosync: the process groups, the quorum service and cmap.

    Corosync's events are passed to the drivers for /etc/pve, the status data and ``fsync``.

    Args:
        corosync_conf: the host's corosync.conf, which is updated from the copy in /etc/pve.
        announcer: tells the other nodes who made each change, for the change history; None if no
            history is recorded.

    Attributes:
        pacer: slows local writers while a C daemon is a member.
        groups: the process groups that appear in the metrics, by their metric labels.
        publisher: writes corosync.conf to the host after each change.
        timer: tells the drivers how much time has passed.
    """

    def __init__(
        self,
        driver: Driver,
        status: StatusDriver,
        storage: Writer,
        corosync_conf: Path,
        announcer: AuthorAnnouncer | None,
    ) -> None:
        self._driver = driver
        self._status = status
        self._corosync_conf = corosync_conf
        self._fsyncs = fsyncs = driver.fsyncs.majority
        self.timer = Ticker(driver, status, *([] if fsyncs is None else [fsyncs]))
        self._quorum = QuorumWatch(self._on_quorum, on_ring=self._on_ring)
        self._nodes = ClusterMapWatch(self._on_node_list)
        self._admission = Admission(driver, corosync_conf)
        self.publisher = Publisher(corosync_conf)
        self._guard = MembershipGuard()
        new_group = partial(CpgGroup, on_change=self.timer.speed_up, guard=self._guard)
        replicated = partial(new_group, is_void_after_change=is_synchronisation)
        self.groups = {
            "tree": replicated(
                DCDB_GROUP, driver.feed, quorum=self._quorum, admission=self._admission.wait
            ),
            "status": replicated(
                KVSTORE_GROUP, status.feed, log_domain="status", rank=Rank.BACKGROUND
            ),
        }
        if fsyncs is not None:
            self.groups["durable"] = new_group(
                DURABLE_GROUP, fsyncs.feed, admission=self._wait_for_disk
            )
            fsyncs.multicast = self.groups["durable"].multicast
            fsyncs.on_wait = self.timer.speed_up
            fsyncs.pinger.on_ping = status.send_time
        driver.replica.monitor.has_unread = lambda: self.groups["tree"].has_unread
        durable = self.groups.get("durable")
        self.pacer = Pacer(
            driver.replica.gate.pace, storage, lambda: () if durable is None else durable.members
        )
        self._all_groups = [*self.groups.values()]
        if announcer is not None:
            self._all_groups.append(CpgGroup(AUTHORS_GROUP, announcer.receive, guard=self._guard))
            announcer.multicast = self._all_groups[-1].multicast

    @property
    def other_cluster(self) -> str | None:
        """The name of corosync's cluster, if this node is kept from joining it; otherwise None.

        The node then stays out of the group that replicates /etc/pve, because its /etc/pve belongs
        to a different cluster.
        """
        return self._admission.other_cluster

    def prepare_rejoin(self) -> None:
        """Time a planned departure from the tree's group, and keep the absence short."""
        self.timer.speed_up()
        self.groups["tree"].shorten_pause()

    def troubles(self) -> dict[str, Outage | None]:
        """Map the name of each corosync connection to its outage, or to None if it is working.

        The names are ``quorum``, ``cmap``, and the process groups ``tree`` and ``status``.
        """
        of_groups = {name: self.groups[name].trouble for name in ("tree", "status")}
        return {"quorum": self._quorum.trouble, "cmap": self._nodes.trouble, **of_groups}

    @asynccontextmanager
    async def stay_connected(self, is_served: trio.Event) -> AsyncIterator[None]:
        """Stay connected to the cluster for the duration of the block.

        The process groups are joined once ``is_served`` signals that the mount and all services are
        up, or after ``SERVED_S_MAX`` seconds.
        """
        async with trio.open_nursery() as nursery:
            if not self._admission.is_changing_cluster():
                self._driver.publish_corosync_conf()
            nursery.start_soon(self.publisher.run)
            nursery.start_soon(self._guard.run)
            nursery.start_soon(self.pacer.run, self._driver.release_paced)
            # systemd starts corosync right after pmxcfs, and only if the file exists.
            with trio.move_on_after(FIRST_CONFIG_S_MAX):
                await self.publisher.settled()
            for part in (self._quorum, self._nodes, self._admission, self._fsyncs, self.timer):
                if part is not None:
                    nursery.start_soon(part.run)
            # Join last: each join costs CPU time on all members.
            for group in self._all_groups:
                nursery.start_soon(_join_after, is_served, group.run)
            nursery.start_soon(verify_periodically, self._driver.feed)
            nursery.start_soon(_watch_device, self._status, self._corosync_conf)
            yield
            self._driver.replica.on_stopping()
            nursery.cancel_scope.cancel()

    async def _wait_for_disk(self) -> None:
        await self._driver.committer.accepting.wait()

    def _on_quorum(self, is_quorate: bool) -> None:
        self._driver.feed([QuorumChanged(is_quorate)])
        if is_quorate:
            self.groups["tree"].shorten_pause()
        if self._fsyncs is not None:
            self._fsyncs.protocol.learn_quorum(is_quorate)
        self.timer.speed_up()

    def _on_ring(self, node_ids: frozenset[NodeId]) -> None:
        self._driver.feed([RingChanged(node_ids)])
        self._status.feed([RingChanged(node_ids)])
        self.timer.speed_up()

    def _on_node_list(self, info: ClusterInfo) -> None:
        names = NodeListChanged({node.node_id: node.name for node in info.nodes}, info.ring_s)
        votes = Votes({node.node_id: node.votes for node in info.nodes}, info.other_votes)
        self._driver.feed([names])
        self._status.feed([names])
        self._status.learn_nodes(info)
        if self._fsyncs is not None:
            self._fsyncs.learn_nodes(votes, names.names)
        self.timer.speed_up()


async def _join_after(is_served: trio.Event, join: Callable[[], Awaitable[None]]) -> None:
    with trio.move_on_after(SERVED_S_MAX):
        await is_served.wait()
    boost.end_start()
    await join()


async def _watch_device(status: StatusDriver, corosync_conf: Path) -> None:
    """Poll whether the quorum device is casting its vote, since corosync has no event for it."""
    while True:
        status.device_votes = await in_thread(device_votes, corosync_conf, abandon_on_cancel=True)
        await trio.sleep(DEVICE_PERIOD_S)
