"""Collects what this host knows about the cluster network, without sending a probe.

corosync's statistics give the present state of each link. Its log gives the times, tells a failed
node from one that left cleanly, and names packets that it could not decrypt.
"""

import json
import os
import time
from collections import defaultdict
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from pmxcfs.core.corosync.running import run_tool, settings
from pmxcfs.core.corosync.statistics import read_statistics
from pmxcfs.core.corosync_conf.parser import Configuration, Host, host_of, ip_of, settings_of
from pmxcfs.core.corosync_conf.this_host import text_in_use
from pmxcfs.core.corosync_conf.value_rules import LINKS_MAX
from pmxcfs.core.options import COROSYNC_CONF
from pmxcfs.tools.explain.facts import RECENT_S, Facts, Interface, Network, Route
from pmxcfs.tools.explain.firewall import LISTINGS
from pmxcfs.tools.explain.network_findings import ONGOING_S
from pmxcfs.tools.system.logs import corosync_log
from pmxcfs.tools.system.ping_check import ping_senders
from pmxcfs.tools.system.state_names import BEFORE_RESTORE_PREFIX

SAMPLE_S: Final = 1.0
LISTEN_S: Final = 2.0
"""How long ``explain`` counts heartbeats on a link that is down. Four are due per token timeout."""


def inspect_network(facts: Facts, *, listens: bool) -> Network:
    """Collect the evidence. With ``listens``, that takes seconds if a link is down."""
    status, corosync = facts.status, facts.corosync
    conf = settings_of(text_in_use(COROSYNC_CONF))
    now_s = time.time()
    network = Network(now_s, conf.hosts, [conf.port(number) for number in range(LINKS_MAX)])
    if corosync.state == "unknown" or corosync.is_stopped:
        return network
    network = replace(network, log=corosync_log(conf, now_s - RECENT_S, now_s))
    if corosync.state == "dead":
        return replace(network, resolved=_resolve_names(conf))
    if corosync.state == "works":
        network = replace(network, statistics=read_statistics(status["node_id"]))
    if network.statistics and facts.conf_versions[2] != conf.version:
        network = replace(network, running_hosts=_running_hosts())
    # The daemon's waits would be out of date afterwards.
    if listens and not status["waits"] and not all(link.is_up for link in network.links):
        time.sleep(LISTEN_S)
        later = read_statistics(status["node_id"])
        network = replace(network, earlier_links=network.links, statistics=later)
    if listens and os.geteuid() == 0 and facts.is_writable and not status["waits"]:
        heard = _listen_for_former_nodes(facts, conf)
    else:
        heard = set()
    foreign = _unlisted({*heard, *rejected_senders(network)}, network)
    network = replace(network, foreign_senders=foreign)
    if heard and _may_be_restored(facts, conf):
        network = replace(network, unlisted_senders=[each for each in foreign if each in heard])
    if replace(facts, network=network).suspect_links or not facts.is_writable:
        network = replace(network, resolved=_resolve_names(conf))
    facts = replace(facts, network=network)
    flows = [facts.ends(link) for link in facts.suspect_links]
    if flows:
        listings = {command[0]: run_tool(*command) or "" for command in LISTINGS}
        network = replace(network, firewalls=listings)
    with suppress(TimeoutError):  # which is no evidence of anything
        interfaces = _interfaces()
        network = replace(network, interfaces=interfaces)
        usable = [(own, peer) for own, peer in flows if own in interfaces and ip_of(peer)]
        network = replace(network, routes={peer: _route(own, peer) for own, peer in usable})
        is_slow = status["waits"] or any(each["answers"] is False for each in status["members"])
        if is_slow or not facts.is_writable or network.logged("Retransmit List|Token has not", 20):
            own = (network.ip(status["node_id"], number) for number in range(LINKS_MAX))
            names = {interfaces[each].name for each in own if each in interfaces}
            network = replace(network, full_queues=_full_queues(names))
    return network


def _may_be_restored(facts: Facts, conf: Configuration) -> bool:
    """Whether this node may have been restored without the other nodes of its old cluster."""
    state_dir = Path(facts.status["database"]["path"]).parent
    return len(conf.hosts) == 1 or any(state_dir.glob(f"{BEFORE_RESTORE_PREFIX}*"))


def _listen_for_former_nodes(facts: Facts, conf: Configuration) -> set[str]:
    """Return all senders of corosync's packets. It does not log strangers that have its key."""
    own = conf.host(facts.status["node"])
    has_changed = (conf.version or 0) > 1  # or else no node has ever been removed
    if own is None or not (has_changed or _may_be_restored(facts, conf)):
        return set()
    return {*(ping_senders(conf, own, LISTEN_S, stops_early=False) or ())}


def rejected_senders(network: Network) -> set[str]:
    """Return the addresses whose packets corosync has just logged as unreadable or rejected."""
    pattern = r"(?:decrypt packet|Packet rejected) from \[?([0-9a-f.:]+)\S*:\d+(?: |$)"
    return {match[1] for _, match in network.logged(pattern, ONGOING_S)}


def _unlisted(senders: Collection[str], network: Network) -> list[str]:
    """Return the senders that are no node; none if the address of a node is unknown."""
    if not senders:
        return []
    names = {each for host in (*network.hosts, *network.running_hosts) for each in host.addresses}
    listed = set()
    for name in names:
        addresses = [name] if ip_of(name) else _resolve(name)
        if not addresses:
            return []
        listed |= {ip_of(each) for each in addresses}
    return sorted(each for each in senders if listed and ip_of(each) not in listed)


def _resolve_names(conf: Configuration) -> dict[str, list[str]]:
    """Look up the names in the node list. One whose lookup hangs is left out."""
    names = [each for host in conf.hosts for each in host.addresses if not ip_of(each)]
    with ThreadPoolExecutor(len(names) or 1) as pool:
        answers = zip(names, pool.map(_resolve, names), strict=True)
    return {name: addresses for name, addresses in answers if addresses is not None}


def _resolve(name: str) -> list[str] | None:
    """Look a name up in a child process; None if DNS hangs."""
    # By default getent omits the IP versions for which no interface has an address.
    if (listed := run_tool("getent", "--no-addrconfig", "ahosts", "--", name)) is None:
        return None
    return sorted({line.partition(" ")[0] for line in listed.splitlines()})


def _running_hosts() -> list[Host]:
    nodes: dict[str, dict[str, str]] = defaultdict(dict)
    for key, text in settings("nodelist.node.").items():
        node, _, name = key.rpartition(".")
        nodes[node][name] = text
    return [*map(host_of, nodes.values())]


def _interfaces(*filters: str) -> dict[str, Interface]:
    return {
        address["local"]: Interface(
            each["ifname"],
            address["prefixlen"],
            each["mtu"],
            each["operstate"].endswith("DOWN"),
            each["flags"],
        )
        for each in _listed("ip", "address", "show", *filters)
        for address in each.get("addr_info", ())
    }


def _route(own: str, peer: str) -> Route:
    route = next(iter(_listed("ip", "route", "get", peer, "from", own)), {})
    name, gateway = route.get("dev", ""), route.get("gateway", "")
    # In a mesh without a switch, several interfaces have the same address.
    return Route(name, gateway, bool(name) and not gateway and own in _interfaces("dev", name))


def _full_queues(names: Collection[str]) -> dict[str, str]:
    def sample() -> dict[str, dict[str, Any]]:
        queues = (each for each in _listed("tc", "-s", "qdisc") if each["dev"] in names)
        return {each["dev"]: each for each in queues if each.get("root") and each.get("drops")}

    if not (earlier := sample()):
        return {}
    time.sleep(SAMPLE_S)
    return {
        name: queue["kind"]
        for name, queue in sample().items()
        if (before := earlier.get(name))
        if queue["drops"] > before["drops"] or (queue["backlog"] and before["backlog"])
    }


def _listed(tool: str, *arguments: str) -> list[dict[str, Any]]:
    if (output := run_tool(tool, "-json", *arguments)) is None:
        raise TimeoutError
    try:
        return list(json.loads(output))
    except ValueError:  # it has failed, as it does if there is no route
        return []
