"""Identifies clusters, so that a joining node's files do not replace the cluster's files.

Each node's /etc/pve has a version, a counter that grows with every change. When nodes synchronise,
the /etc/pve with the highest version replaces the others. Two rules keep a joining node from
winning:

- A node that starts with an empty database and an existing /etc/corosync/corosync.conf gets the
  lowest version. The node is read-only until it has received the cluster's files, or all hosts in
  corosync.conf turn out to have empty databases too. See ``pmxcfs.core.tree.join_placeholder``.
- Before a node joins the process group, its /etc/pve/corosync.conf is compared with the
  configuration of the running corosync. If they describe different clusters, the node saves its
  files as ``config.db.lost-DATE`` and starts over empty. This is skipped if corosync lists only one
  host, since there is no other copy to overwrite.

The rules hold in whatever order corosync and the daemon are configured and started.

Source: docs/formats.md, "Newcomers".
"""

from enum import Enum, auto

from pmxcfs.core.corosync_conf.identity import Cluster, cluster_of
from pmxcfs.core.corosync_conf.parser import Host, ip_of, is_sample
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.replica import Replica


class JoinDecision(Enum):
    """Whether a node joins the process group now, empties its /etc/pve first, or stays out."""

    JOIN = auto()
    RESET = auto()
    """Join with an empty /etc/pve, because the node's files belong to a different cluster."""
    WAIT = auto()
    """Do not join: corosync runs with Debian's sample configuration, or an unknown cluster's."""


def decide_join(own: Cluster | None, host: Cluster | None, running: Cluster | None) -> JoinDecision:
    """Decide whether to join the process group now, to empty /etc/pve first, or to wait.

    This keeps a node from bringing the /etc/pve of one cluster into another.

    Args:
        own: the cluster that /etc/pve/corosync.conf describes; None if that file is missing or
            lists no hosts.
        host: the cluster that /etc/corosync/corosync.conf describes; None if that file is missing
            or lists no hosts.
        running: the cluster that the running corosync is configured for; None if that lists no
            hosts.
    """
    if own is None or running is None:
        return JoinDecision.JOIN
    if running.is_sample and not own.is_sample:
        return JoinDecision.WAIT  # the sample's single vote would cause a split brain
    if len(running.hosts) == 1:
        return JoinDecision.JOIN
    is_host_running = host is not None and host.identities == running.identities
    if host is not None and is_host_running:
        running = host  # unlike the running configuration, the file has the cluster's UUID
    if not own.is_different_from(running):
        return JoinDecision.JOIN
    return JoinDecision.RESET if is_host_running else JoinDecision.WAIT


def needs_host_conf(own: Cluster | None, running: Cluster | None) -> bool:
    """Whether ``decide_join`` may depend on ``host``. It does not for an ordinary rejoin."""
    if own is None or running is None:
        return False
    return own.is_sample or not own.identities & running.identities


def is_changing_cluster(own: Cluster | None, host: Cluster | None) -> bool:
    """Whether this host has been configured to join a different cluster.

    ``own`` is the cluster that /etc/pve/corosync.conf describes, and ``host`` the cluster that
    /etc/corosync/corosync.conf describes. If they differ, the daemon must not overwrite the file in
    /etc/corosync.
    """
    if own is None or host is None or len(host.hosts) == 1:
        return False
    return own.is_different_from(host)


def tree_cluster(replica: Replica) -> Cluster | None:
    """Return the cluster that a node's /etc/pve/corosync.conf describes; None if there is none."""
    conf = replica.memdb.tree.find(COROSYNC_CONF)
    return None if conf is None else cluster_of(conf.data)


def tree_hosts(replica: Replica) -> frozenset[Host]:
    """Return the hosts that a node's /etc/pve/corosync.conf lists."""
    cluster = tree_cluster(replica)
    return frozenset() if cluster is None else cluster.hosts


def address_of(replica: Replica) -> str | None:
    """Return this node's IP address from /etc/pve/corosync.conf; None if none is listed.

    Host names and loopback addresses do not count.
    """
    for host in tree_hosts(replica):
        if host.name == replica.node_name and not host.is_loopback and ip_of(host.address):
            return str(ip_of(host.address))
    return None


def is_removed(replica: Replica) -> bool:
    """Whether this node was removed: /etc/pve/corosync.conf lists other nodes, but not this one."""
    names = {host.name for host in tree_hosts(replica)}
    return bool(names) and replica.node_name not in names and not is_sample(tree_hosts(replica))


def awaited_names(replica: Replica) -> list[str]:
    """Return the names of the other nodes in /etc/pve/corosync.conf that are not connected.

    A node that started with a new database stays read-only and waits for these nodes, because one
    of them may have the cluster's files.
    """
    present = {member.node_id for member in replica.members} - {replica.node_id}
    absent = (host.name for host in tree_hosts(replica) if host.node_id not in present)
    return sorted(name for name in absent if name != replica.node_name)


def may_bootstrap(replica: Replica, running: Cluster | None) -> bool:
    """Whether this node should now declare a newly created cluster writable.

    New nodes are read-only while they wait for an existing /etc/pve to copy. This node ends that
    wait if all of these conditions hold:

    - All nodes in /etc/pve/corosync.conf are connected and in sync.
    - All of them have new databases, so there is no older /etc/pve to wait for.
    - This node has the lowest id.
    - The configuration of the running corosync, ``running``, lists the same hosts as
      /etc/pve/corosync.conf.
    """
    if not replica.gate.is_newcomer or replica.mode is not Mode.SYNCED or not replica.members:
        return False
    own = tree_cluster(replica)
    present = {member.node_id for member in replica.members}
    # With another node list, corosync's membership proves nothing: with Debian's sample
    # configuration, every host sees only itself, as node 1.
    if own is None or running is None or own.identities != running.identities:
        return False
    return replica.node_id == min(present) and own.node_ids <= present
