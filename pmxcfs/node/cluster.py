"""Connects this node to its cluster: groups, quorum, node list, and corosync.conf.

Only a node in a cluster needs this, and corosync's libraries.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from pmxcfs.conf.running import device_votes
from pmxcfs.corosync.cmap import ClusterMapWatch
from pmxcfs.corosync.config_file import HostFile, Publisher
from pmxcfs.corosync.member import DCDB_GROUP, DURABLE_GROUP, KVSTORE_GROUP, CpgGroup
from pmxcfs.corosync.quorum import QuorumWatch
from pmxcfs.corosync.reconnecting import Trouble
from pmxcfs.history.announcer import AUTHORS_GROUP, Announcer
from pmxcfs.ids import NodeId
from pmxcfs.loop.threads import in_thread
from pmxcfs.node.admission import Admission
from pmxcfs.node.driver import Driver
from pmxcfs.node.fsync import FsyncDriver
from pmxcfs.node.status_driver import StatusDriver
from pmxcfs.node.timer import Ticker, verify_now_and_then
from pmxcfs.replication.events import PublishCorosyncConf
from pmxcfs.replication.monitor import NodesNamed, RingSeen
from pmxcfs.replication.replica import QuorumChanged
from pmxcfs.status.state import ClusterInfo

DEVICE_PERIOD_S = 15.0

FIRST_CONFIG_S_MAX = 5.0
"""How long the start waits until corosync's configuration is written."""

SERVED_S_MAX = 5.0
"""How long joining waits until everything is served."""


class _Drivers:
    """Everything that processes corosync's events."""

    def __init__(self, driver: Driver, status: StatusDriver, durable: FsyncDriver | None) -> None:
        self.timer = Ticker(driver, status, *([] if durable is None else [durable]))
        self._driver = driver
        self._status = status
        self._durable = durable

    def learn_quorum(self, is_quorate: bool) -> None:
        self._driver.feed([QuorumChanged(is_quorate)])
        if self._durable is not None:
            self._durable.learn_quorum(is_quorate)
        self.timer.speed_up()

    def learn_ring(self, node_ids: frozenset[NodeId]) -> None:
        self._driver.feed([RingSeen(node_ids)])
        self._status.feed([RingSeen(node_ids)])
        self.timer.speed_up()

    def learn_nodes(self, info: ClusterInfo) -> None:
        names = NodesNamed({node.node_id: node.name for node in info.nodes}, info.ring_s)
        self._driver.feed([names])
        self._status.feed([names])
        self._status.learn_nodes(info)
        if self._durable is not None:
            self._durable.learn_nodes(info)
        self.timer.speed_up()


@asynccontextmanager
async def member_of_cluster(
    driver: Driver,
    status: StatusDriver,
    durable: FsyncDriver | None,
    corosync_conf: Path,
    is_served: trio.Event,
    announcer: Announcer | None = None,
) -> AsyncIterator[Callable[[], Mapping[str, Trouble | None]]]:
    """Take part in the cluster; yields a function that returns the problems of corosync's services.

    Args:
        driver: of the tree.
        status: of what the nodes publish.
        durable: of fsync, if it waits for others.
        corosync_conf: the host's, which follows the tree's.
        is_served: set when the mount and all services answer. The groups are joined after that:
            each node that joins costs all members processor time, with corosync's priority.
        announcer: tells the other nodes who has made a change, if a history is kept.
    """
    drivers = _Drivers(driver, status, durable)
    quorum = QuorumWatch(drivers.learn_quorum, on_ring=drivers.learn_ring)

    speed_up = drivers.timer.speed_up
    admission = Admission(driver, corosync_conf)
    group = CpgGroup(
        DCDB_GROUP,
        driver.feed,
        quorum=quorum,
        admission=admission.wait,
        on_change=speed_up,
    )
    driver.attach(group)
    status_group = CpgGroup(KVSTORE_GROUP, status.feed, log_domain="status", on_change=speed_up)
    status.attach(status_group)
    nodes = ClusterMapWatch(drivers.learn_nodes)
    tasks = [quorum.run, nodes.run, admission.run]
    groups = [group.run, status_group.run]
    if durable is not None:
        durable_group = CpgGroup(DURABLE_GROUP, durable.feed, on_change=speed_up)
        durable.attach(durable_group, speed_up)
        tasks.append(durable.run)
        groups.append(durable_group.run)
    if announcer is not None:
        authors_group = CpgGroup(AUTHORS_GROUP, announcer.hear)
        announcer.multicast = authors_group.multicast
        groups.append(authors_group.run)
    async with trio.open_nursery() as nursery:
        publisher = _publisher(driver, corosync_conf)
        if not admission.is_to_change():
            driver.publish_corosync_conf()
        nursery.start_soon(publisher.run)
        # systemd starts corosync right after pmxcfs, and only if the file exists.
        with trio.move_on_after(FIRST_CONFIG_S_MAX):
            await publisher.settled()
        for task in tasks:
            nursery.start_soon(task)
        for join in groups:
            nursery.start_soon(_join_after, is_served, join)
        nursery.start_soon(verify_now_and_then, driver.feed)
        nursery.start_soon(drivers.timer.run)
        nursery.start_soon(_watch_device, status, corosync_conf)
        yield lambda: {
            "quorum": quorum.trouble,
            "cmap": nodes.trouble,
            "tree": group.trouble,
            "status": status_group.trouble,
        }
        driver.replica.on_stopping()
        nursery.cancel_scope.cancel()


async def _join_after(is_served: trio.Event, join: Callable[[], Awaitable[None]]) -> None:
    with trio.move_on_after(SERVED_S_MAX):
        await is_served.wait()
    await join()


async def _watch_device(status: StatusDriver, corosync_conf: Path) -> None:
    """Look now and then whether the quorum device gives its vote, for which there is no event."""
    while True:
        status.device_votes = await in_thread(device_votes, corosync_conf)
        await trio.sleep(DEVICE_PERIOD_S)


def _publisher(driver: Driver, corosync_conf: Path) -> Publisher:
    """Return what writes corosync.conf to the host after each change."""
    publisher = Publisher(HostFile(corosync_conf).publish)

    def put(effect: PublishCorosyncConf) -> None:
        publisher.put(effect.text, notify=effect.notify)

    driver.attach_publisher(put, publisher.in_effect)
    return publisher
