"""Prevents a node from replicating /etc/pve while its copy belongs to a different cluster.

Source: docs/formats.md, "Newcomers".
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from pmxcfs.core.corosync_conf.identity import Cluster, cluster_of
from pmxcfs.core.corosync_conf.parser import host_of
from pmxcfs.core.corosync_conf.this_host import read_conf
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.corosync.cmap import CLUSTER_NAME_KEY, CmapHandle, Value, node_settings
from pmxcfs.daemon.corosync.handle import (
    ANSWER_S_MAX,
    CorosyncError,
    close_with_timeout,
    in_worker,
    request_with_timeout,
)
from pmxcfs.daemon.loop.cleanup import with_cleanup
from pmxcfs.daemon.node.cluster_identity import (
    JoinDecision,
    decide_join,
    is_changing_cluster,
    may_bootstrap,
    needs_host_conf,
    tree_cluster,
)
from pmxcfs.daemon.node.driver import Driver

log = get_logger("dcdb")

RETRY_S = 2.0
BOOTSTRAP_PERIOD_S = 0.2


def running_cluster(values: Mapping[str, Value]) -> Cluster | None:
    """Return the cluster that corosync's configuration map describes; None if it lists no hosts."""
    nodes = ({key: str(value) for key, value in node.items()} for node in node_settings(values))
    hosts = frozenset(map(host_of, nodes))
    name = values.get(CLUSTER_NAME_KEY)
    return Cluster(None if name is None else str(name), hosts) if hosts else None


class Admission:
    """Decides whether this node may join the process group that replicates /etc/pve.

    Before each attempt to join, it checks that the local /etc/pve and the running corosync belong
    to the same cluster.

    Attributes:
        other_cluster: the name of the cluster that corosync is running in, if this node is kept
            from joining because its tree belongs to a different cluster; otherwise None.
    """

    def __init__(self, driver: Driver, corosync_conf: Path) -> None:
        self._driver = driver
        self._path = corosync_conf
        self.other_cluster: str | None = None
        self._became_newcomer = trio.Event()
        if driver.replica.gate.is_newcomer:
            self._became_newcomer.set()

    def is_changing_cluster(self) -> bool:
        """Whether the host's corosync.conf and the copy in /etc/pve describe different clusters."""
        return is_changing_cluster(
            tree_cluster(self._driver.replica), cluster_of(read_conf(self._path))
        )

    async def wait(self) -> None:
        """Wait until this node can safely join the process group that replicates /etc/pve.

        Raises:
            CorosyncError: corosync does not respond, so its cluster is unknown.
        """
        is_logged = False
        while True:
            try:
                running = await _query_running_cluster()
                text = b""
            finally:
                self.other_cluster = None
            if needs_host_conf(tree_cluster(self._driver.replica), running):
                text = await in_worker(read_conf, self._path)
            decision = decide_join(tree_cluster(self._driver.replica), cluster_of(text), running)
            if decision is JoinDecision.WAIT and running is not None:
                self.other_cluster = running.name or ""
            match decision:
                case JoinDecision.JOIN:
                    return
                case JoinDecision.RESET:
                    log.warning(
                        "this node's /etc/pve belongs to a different cluster than the running "
                        "corosync: saving its contents as config.db.lost-DATE, and joining "
                        "corosync's cluster with an empty /etc/pve",
                        cluster=None if running is None else running.name,
                    )
                    self._driver.reset_for_join(text)
                    self._became_newcomer.set()
                    continue
                case JoinDecision.WAIT if not is_logged:
                    is_logged = True
                    log.warning(
                        "not replicating /etc/pve: the running corosync and this node's /etc/pve "
                        "belong to different clusters. Restart corosync to load the current "
                        "corosync.conf",
                        cluster=None if running is None else running.name,
                    )
            await trio.sleep(RETRY_S)

    async def run(self) -> None:
        """Make a new cluster writable once all its nodes have joined; run until cancelled.

        A new node refuses writes from programs until it has copied /etc/pve from another node. If
        all configured nodes are new, there is nothing to copy. The node with the lowest id then
        ends the wait on all nodes with ``Driver.bootstrap``.
        """
        replica = self._driver.replica
        while True:
            await self._became_newcomer.wait()
            while replica.gate.is_newcomer:
                with suppress(CorosyncError):
                    is_due = may_bootstrap(replica, tree_cluster(replica))
                    if is_due and may_bootstrap(replica, await _query_running_cluster()):
                        log.info(
                            "all nodes are new to this cluster: initialising the cluster from this "
                            "node's /etc/pve"
                        )
                        self._driver.bootstrap()
                await trio.sleep(BOOTSTRAP_PERIOD_S)
            self._became_newcomer = trio.Event()


async def _query_running_cluster() -> Cluster | None:
    """Return the cluster of the running corosync; None if its configuration lists no hosts.

    Raises:
        CorosyncError: corosync does not respond.
    """
    handle = CmapHandle()

    async def query() -> Cluster | None:
        await request_with_timeout(handle, handle.open)
        return running_cluster(await request_with_timeout(handle, handle.read))

    return await with_cleanup(query, partial(close_with_timeout, handle, ANSWER_S_MAX))
