"""Decides whether two versions of corosync.conf describe the same cluster."""

from pmxcfs.core.corosync_conf.parser import Host, is_sample, settings_of
from pmxcfs.core.ids import NodeId, value


@value(frozen=True, slots=True)
class Cluster:
    """The identity of a cluster: its name, its hosts, and its UUID if it has one."""

    name: str | None
    hosts: frozenset[Host]
    uuid: str | None = None

    @property
    def is_sample(self) -> bool:
        """Whether all hosts have loopback addresses, as in Debian's sample corosync.conf."""
        return is_sample(self.hosts)

    @property
    def identities(self) -> frozenset[tuple[str, int, str]]:
        """The set of (name, node id, first address) tuples of the cluster's hosts."""
        return frozenset((host.name, host.node_id, host.address) for host in self.hosts)

    @property
    def node_ids(self) -> frozenset[NodeId]:
        """The node ids of the cluster's hosts."""
        return frozenset(NodeId(host.node_id) for host in self.hosts)

    def is_different_from(self, other: "Cluster") -> bool:
        """Whether ``other`` is a different cluster, rather than this one after an edit.

        Equal UUIDs mean the same cluster. Otherwise the hosts decide: as a rule, two configurations
        describe the same cluster if they have a host in common.
        """
        if self.uuid is not None and self.uuid == other.uuid:
            return False
        if self.is_sample or other.is_sample:  # Debian's sample: all hosts must be identical
            return self.identities != other.identities
        are_uuids_known = self.uuid is not None and other.uuid is not None
        # A cluster can be renamed or get new addresses, but not everything changes at once. So with
        # another UUID or cluster name, some host must have kept its name, id and address.
        if are_uuids_known or self.name != other.name:
            return not self.identities & other.identities
        return not any(_is_same_host(ours, theirs) for ours in self.hosts for theirs in other.hosts)


def _is_same_host(one: Host, other: Host) -> bool:
    """Whether two entries are the same host: equal node ids, and an equal name or address."""
    shares_name_or_address = one.name == other.name or one.address == other.address
    return one.node_id == other.node_id and shares_name_or_address


def cluster_of(text: bytes) -> Cluster | None:
    """Return the cluster that a corosync.conf describes; None if it lists no hosts."""
    found = settings_of(text)
    name, uuid = found.value("totem.cluster_name"), found.value("totem.cluster_uuid")
    return Cluster(name, frozenset(found.hosts), uuid) if found.hosts else None
