"""Builds the parts that replicate and store /etc/pve, and connects them.

The daemon adds the mount and its services, and the simulator (``tests/sim/live``) adds faults.
"""

import os
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from pmxcfs.core.host import proxmox
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import Options
from pmxcfs.core.tree.join_placeholder import has_corosync_conf
from pmxcfs.daemon.history.author_messages import AuthorAnnouncer
from pmxcfs.daemon.node.conf_validator import ConfValidator
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.node.fsync import SharedSync
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.node.storage_start import OpenStorage
from pmxcfs.daemon.replication.replica import Replica

if TYPE_CHECKING:
    from pmxcfs.daemon.node.cluster import ClusterConnection

log = get_logger("main")


class Node:
    """The replica of the tree and its driver, on top of an open database."""

    def __init__(
        self,
        options: Options,
        stored: OpenStorage,
        clock: Callable[[], float],
        steady_clock: Callable[[], float],
    ) -> None:
        self._options = options
        self._storage = stored.storage
        replica = _replica(options, stored)
        if options.makes_cluster_id or proxmox.expects_cluster_id():
            replica.application.cluster_id.random_bytes = os.urandom
        replica.application.cluster_id.is_removable = options.is_local
        is_alone = replica.is_standalone and not options.is_local
        validator = ConfValidator(options.corosync_conf, is_alone=is_alone)
        validator.recognise_cluster(entry.writer for entry in replica.memdb.tree.entries())
        self.syncs = SharedSync(stored.storage.sync, stored.storage.flush)
        self.driver = Driver(
            replica,
            stored.storage,
            clock,
            steady_clock,
            sync_disk=self.syncs.wait,
            fsync_wait_s=options.fsync_wait_s,
            is_fsync_strict=options.is_fsync_strict,
            conf_validator=validator,
        )

    def connect(
        self, status: StatusDriver, local: Wiring, announcer: AuthorAnnouncer | None
    ) -> "ClusterConnection | None":
        """Wire both drivers to the ``local`` listeners, and to corosync unless standalone."""
        driver = self.driver
        if driver.replica.is_standalone:
            driver.wiring, status.wiring = local, Wiring(on_change=local.on_change)
            return None
        # Imported here, so that a standalone node does not load corosync's libraries.
        from pmxcfs.daemon.node.cluster import ClusterConnection

        conf = self._options.corosync_conf
        cluster = ClusterConnection(driver, status, self._storage, conf, announcer)
        driver.wiring = replace(
            local,
            group=cluster.groups["tree"],
            publisher=cluster.publisher,
            fsync_group=cluster.groups.get("durable"),
            on_doubt=cluster.prepare_rejoin,
            pacer=cluster.pacer,
        )
        status.wiring = Wiring(cluster.groups["status"], local.on_change)
        return cluster


def _replica(options: Options, stored: OpenStorage) -> Replica:
    """Create this node's replica of the configuration tree, in cluster or standalone mode."""
    is_cluster = has_corosync_conf(stored.memdb.tree)
    if options.is_local and is_cluster:
        log.warning("forced local mode: changes on this node will not be replicated to other nodes")
    elif not options.is_local and not is_cluster and options.corosync_conf.exists():
        log.warning(
            "running standalone: this host has a corosync.conf, but /etc/pve has none. "
            "If this node belongs to a cluster, run pmxcfs-ctl explain",
            corosync_conf=options.corosync_conf,
        )
    return Replica(
        stored.memdb,
        node_name=options.node_name,
        standalone=options.is_local or not is_cluster,
        past_record=stored.past_record,
        unshared_since=stored.kept_trees.past.unshared_since(),
    )
