"""Predicts the impact of a change to corosync.conf on the running nodes.

A configuration can be valid in itself but still stop the cluster that loads it. This module
compares it with the previous configuration, and with the caller's view of the running cluster.
"""

from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from pmxcfs.core.corosync_conf.parser import Configuration, Host, as_number

_READ_AT_START = (
    *("totem.transport", "totem.cluster_name", "totem.ip_version", "totem.ip_dscp", "totem.netmtu"),
    *("totem.threads", "quorum.provider", "quorum.wait_for_all", "quorum.last_man_standing"),
    *("quorum.last_man_standing_window", "quorum.auto_tie_breaker", "quorum.auto_tie_breaker_node"),
    *("quorum.allow_downscale", "quorum.expected_votes_tracking", "system.move_to_root_cgroup"),
    *("system.allow_knet_handle_fallback", "system.sched_rr", "system.priority"),
    *("system.qb_ipc_type", "system.state_dir"),
)
"""A reload accepts new values for these keys, but corosync keeps using the old ones.

Source: remove_ro_entries in corosync's exec/cfg.c, and votequorum_readconfig in exec/votequorum.c.
"""

_APPLIED_AT_START = (
    *("totem.link_mode", "totem.clear_node_high_bit", "totem.heartbeat_failures_allowed"),
    *("totem.max_network_delay", "resources.watchdog_device"),
)
"""Keys that also need a restart, although the configuration map shows their new values at once.

Source: totem_config_read in exec/totemconfig.c, totemsrp_initialize in exec/totemsrp.c, exec/wd.c.
"""

_DEFAULTS = {"totem.transport": "knet", "totem.link_mode": "passive"}

_LINK_KEYS_READ_AT_START = ("mcastport", "mcastaddr", "broadcast", "ttl")

_QDEVICE_KEYS_READ_AT_START = ("quorum.device.model", "quorum.device.net.")


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The state of the running cluster, as the local node sees it.

    Attributes:
        own_id: the local node's id.
        ring: the ids of the nodes in its corosync membership, including its own.
        down_links: the numbers of the disconnected corosync links, by the id of the remote node.
        device_votes: the votes that the quorum device (QDevice) currently casts.
        is_unused: a function of a host and an address. It returns true only if that host certainly
            does not have the address. It may probe the network, which takes seconds.
    """

    own_id: int
    ring: AbstractSet[int]
    down_links: Mapping[int, AbstractSet[int]]
    device_votes: int
    is_unused: Callable[[Host, str], bool]


def successor(host: Host, new: Configuration) -> Host | None:
    """Return the entry for ``host`` in a new configuration, or None if it is not listed.

    Like corosync, match by name first, and then by address.
    """
    by_address = (each for each in new.hosts if not set(each.addresses).isdisjoint(host.addresses))
    return new.host(host.name) or next(by_address, None)


def needs_restart(old: Configuration, new: Configuration) -> list[str]:
    """Return the changed settings that a running corosync accepts, but ignores until a restart."""

    def value(configuration: Configuration, path: str) -> str | None:
        return configuration.value(path) or _DEFAULTS.get(path)

    paths = (*_READ_AT_START, *_APPLIED_AT_START)
    found = [each.partition(".")[2] for each in paths if value(old, each) != value(new, each)]
    for link in sorted(set.intersection(*(_links(each) for each in (old, new)))):
        for key in _LINK_KEYS_READ_AT_START:
            before, after = (each.links.get(link, {}).get(key) for each in (old, new))
            if (before and before.value) != (after and after.value):
                found.append(f"{key} of link {link}")
    for host in old.hosts:
        if (later := successor(host, new)) is not None and later.node_id != host.node_id:
            found.append(f"the nodeid of {host.name}")
    return found


def awaits_restart(configuration: Configuration, running: Mapping[str, str]) -> list[str]:
    """Return the names of settings in ``configuration`` that corosync needs a restart to pick up.

    They are found by comparing the file's values with ``running``, the configuration map (cmap) of
    the running corosync. The list may be incomplete: not every such change shows in the cmap.
    """
    # Settings that were deleted from the file are not detected, because a reload also deletes
    # them from the cmap.
    found = []
    for path in _READ_AT_START:
        wanted = configuration.value(path)
        used = running.get(path, _DEFAULTS.get(path, ""))
        is_comparable = path != "totem.ip_dscp" and not path.startswith("quorum.")
        if wanted and is_comparable and (as_number(wanted) or wanted) != (as_number(used) or used):
            found.append(path.partition(".")[2])
    return found


def _links(configuration: Configuration) -> set[int]:
    return {link for host in configuration.hosts for link in host.links}


def cut_off_hosts(old: Configuration, new: Configuration, view: ClusterView) -> dict[Host, str]:
    """Return the running hosts that a change would disconnect, each with an explanation."""
    found = {}
    for host in old.hosts:
        if host.node_id in view.ring and (why := _cut_off_reason(host, new, view)):
            found[host] = f"{host.name} is running and would be cut off: {why}"
    return found


def _cut_off_reason(host: Host, new: Configuration, view: ClusterView) -> str | None:
    later = successor(host, new)
    if later is None:
        return (
            "it is no longer listed in corosync.conf "
            f"(run pmxcfs-ctl cluster remove {host.name} to remove it safely, or pvecm delnode on "
            "Proxmox VE)"
        )
    if later.node_id != host.node_id:
        return f"it keeps its old nodeid {host.node_id} until corosync is restarted there"
    before, after = host.by_link, later.by_link
    working = before.keys() & after.keys() - view.down_links.get(host.node_id, set())
    if not working and host.node_id != view.own_id:
        return "none of its currently connected links would remain"
    moved = [after[link] for link in sorted(working) if after[link] != before[link]]
    if moved and len(moved) == len(working) and all(view.is_unused(host, each) for each in moved):
        return f"it does not have the address {moved[0]} yet"
    return None


def unused_addresses(old: Configuration, new: Configuration, view: ClusterView) -> Iterator[str]:
    """Yield a warning for each address that ``new`` adds to a node that certainly lacks it.

    Only nodes that are online, according to ``view``, are checked. Other nodes' addresses are
    probed over the network, and there is no warning if the result is unclear.
    """
    for host in old.hosts:
        later = successor(host, new)
        if later is None or host.node_id not in view.ring:
            continue
        for address in later.addresses:
            if address not in host.addresses and view.is_unused(host, address):
                yield f"{host.name} does not have the address {address}"


def quorum_shortfall(
    old: Configuration, new: Configuration, view: ClusterView, lost: AbstractSet[Host]
) -> str | None:
    """Return a message if a change would make the running nodes lose quorum, else None.

    ``lost`` holds the hosts that are running now, but that the change would disconnect.
    """
    present = [host for host in old.hosts if host.node_id in view.ring]
    staying = [later for host in present if host not in lost and (later := successor(host, new))]
    device = new.device_votes if view.device_votes else 0
    votes = sum(host.votes for host in staying) + device
    listed = sum(host.votes for host in new.hosts) + new.device_votes
    # corosync never expects fewer votes than it sees, and during the reload it still sees the hosts
    # that will be cut off.
    seen = votes + sum(host.votes for host in lost)
    expected = max(new.number("quorum.expected_votes") or listed, seen)
    is_two_node = new.number("quorum.two_node") and len(staying) <= 2
    needed = 1 if is_two_node else expected // 2 + 1
    if votes >= needed:
        return None
    return f"the running nodes would have {votes} of {expected} votes, but need {needed} for quorum"


def changes_to_confirm(old: Configuration, new: Configuration) -> Iterator[str]:
    """Yield a warning for each change that is valid, but that an operator should confirm."""
    if old.is_encrypted and not new.is_encrypted:
        yield (
            "without encryption, anyone on the network can join the cluster and become root "
            "on all nodes"
        )
    elif old.encryption[0] != new.encryption[0] == "none":
        yield "without a cipher (crypto_cipher), anyone on the network can read all of /etc/pve"
    for host in old.hosts:
        if (renamed := successor(host, new)) is not None and renamed.name != host.name:
            yield (
                f"{host.name} would be listed as {renamed.name}; the new name must match "
                "the node's host name"
            )
        later = new.host(host.name)
        if later is None:
            continue
        for other in old.hosts:
            if other != host and not set(later.addresses).isdisjoint(other.addresses):
                yield f"{host.name} would get an address that currently belongs to {other.name}"
    device = [
        {
            path: each.value
            for path, each in text.settings.items()
            if path.startswith(_QDEVICE_KEYS_READ_AT_START)
        }
        for text in (old, new)
    ]
    if old.has_device and new.has_device and device[0] != device[1]:
        yield "to apply the QDevice changes, run systemctl restart corosync-qdevice on all nodes"
    keys = [
        (each.is_encrypted, each.value("totem.keyfile"), each.value("totem.key"))
        for each in (old, new)
    ]
    is_in_file = new.value("totem.keyfile") or not new.value("totem.key")
    if keys[0] != keys[1] and new.is_encrypted and is_in_file and len(new.hosts) > 1:
        key = new.value("totem.keyfile") or "/etc/corosync/authkey"
        yield (
            f"every host needs the same key in {key}; a host with a different key will be "
            "disconnected"
        )
