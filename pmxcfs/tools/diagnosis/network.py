"""Collects what this host knows about the cluster network, without sending a packet.

corosync's statistics give the present state of each link. Its log gives the times, tells a failed
node from one that left cleanly, and names packets that it could not decrypt.
"""

import re
import shlex
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_interface
from typing import Final

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.conf.parser import Configuration, as_number, settings_of
from pmxcfs.conf.this_host import text_in_use
from pmxcfs.corosync.running import run_tool, settings
from pmxcfs.corosync.statistics import Link, Statistics, read_statistics
from pmxcfs.options import COROSYNC_CONF
from pmxcfs.process.procfs import read_proc
from pmxcfs.tools.client import CorosyncState
from pmxcfs.tools.diagnosis.firewall import Block, Flow, find_blocks
from pmxcfs.tools.diagnosis.logs import LogLine, corosync_log
from pmxcfs.tools.diagnosis.routes import (
    Interface,
    find_congestion,
    find_misrouting,
    read_interfaces,
)

START_S_MAX: Final = 15.0
"""The grace period after corosync's start, in which it is still discovering other nodes."""

RECENT_S: Final = 3600
LAST_LINES: Final = 30
STRUGGLE_S: Final = 20
LINKS_MAX: Final = 8
FIRST_PORT: Final = 5405
LISTEN_S: Final = 2.0
"""How long ``explain`` counts heartbeats on a link that is down. Four are due per token timeout."""


@dataclass(frozen=True, slots=True)
class Network:
    """The evidence about the cluster network. It is empty if there is none, as without root.

    Attributes:
        last_lines: the end of the log of a corosync that is not running.
        one_way: the links that are down, although the peer's heartbeats arrive.
        ignored: the links on which corosync has never received anything, although the peer's host
            answers ARP, and does not report a closed port.
        interfaces: this host's interfaces, by their addresses.
        changed_addresses: sentences about those that differ from the running corosync's.
        blocks: what this host's firewall has against each link that is down.
        misrouted: likewise for its addresses and routes.
        congestion: the overflowing send queues of corosync's interfaces, if it has trouble.
    """

    now_s: float = 0
    conf: Configuration = field(default_factory=lambda: settings_of(b""))
    statistics: Statistics | None = None
    log: Sequence[LogLine] = ()
    last_lines: Sequence[str] = ()
    one_way: Sequence[Link] = ()
    ignored: Sequence[Link] = ()
    interfaces: Mapping[str, Interface] = field(default_factory=dict)
    changed_addresses: Sequence[str] = ()
    blocks: Mapping[Link, Sequence[Block]] = field(default_factory=dict)
    misrouted: Mapping[Link, Block] = field(default_factory=dict)
    congestion: Sequence[Block] = ()

    @property
    def is_struggling(self) -> bool:
        """Whether corosync has just logged lost packets, or yet another membership."""
        pattern = r"Retransmit List|Token has not|A processor failed|was formed\. Members\s*$"
        return bool(self.logged(pattern, STRUGGLE_S))

    @property
    def links(self) -> Sequence[Link]:
        """The links to all peers."""
        return self.statistics.links if self.statistics else ()

    def logged(self, pattern: str, within_s: float = RECENT_S) -> list[tuple[float, re.Match[str]]]:
        """Return the time and the match of each recent log line that has this pattern."""
        search, since_s = re.compile(pattern).search, self.now_s - within_s
        return [
            (line.time_s, match)
            for line in self.log
            if line.time_s >= since_s and (match := search(line.text))
        ]

    def dropouts(self, node_id: int) -> list[float]:
        """Return the times at which a node left the membership without announcing it."""
        return [time_s for time_s, _ in self.logged(rf"leave message\. failed:.* {node_id}\b")]

    def losses(self, link: Link) -> list[float]:
        """Return the times at which a link went down, except after its peer had left."""
        times, is_member = [], True
        peer = rf"(?: \d+)* {link.node_id}\b"
        pattern = rf"Members (joined|left):{peer}|host: {link.node_id} link: {link.number} is down"
        for time_s, match in self.logged(pattern):
            if match[1]:
                is_member = match[1] == "joined"
            elif is_member:
                times.append(time_s)
        return times

    def down_since_s(self, link: Link) -> float | None:
        """Return when a link's current outage began; None if the log only has earlier ones."""
        events = self.logged(rf"host: {link.node_id} link: {link.number} is (up|down)|starting up")
        return events[-1][0] if events and events[-1][1][1] == "down" else None

    def address(self, node_id: int | None, number: int) -> str:
        """Return a node's address on a link; empty if it has none."""
        for host, node in zip(self.conf.hosts, self.conf.nodes, strict=True):
            if host.node_id == node_id and (setting := node.get(f"ring{number}_addr")):
                return setting.value
        return ""

    def interface(self, own_id: int | None, number: int) -> Interface | None:
        """Return the interface that has this node's address on a link."""
        return self.interfaces.get(self.address(own_id, number))

    def place_of(self, address: str) -> str:
        """Return the arguments of ``ip address add`` for an address, or placeholders."""
        for other, (name, prefix_length, *_) in self.interfaces.items():
            with suppress(ValueError):
                if ip_address(address) in ip_interface(f"{other}/{prefix_length}").network:
                    return shlex.join([f"{address}/{prefix_length}", "dev", name])
        return f"{shlex.quote(address)}/PREFIX dev INTERFACE"

    def port(self, number: int) -> int:
        """Return the UDP port of a link."""
        setting = self.conf.links.get(number, {}).get("mcastport")
        return (as_number(setting.value) if setting else None) or FIRST_PORT + number


def inspect_network(status: NodeReport, corosync: CorosyncState, *, listens: bool) -> Network:
    """Collect the evidence. With ``listens``, that takes seconds if a link is down."""
    if corosync.state == "unknown" or corosync.is_stopped:
        return Network()
    conf, now_s = settings_of(text_in_use(COROSYNC_CONF)), time.time()
    log = corosync_log(conf, now_s - RECENT_S, now_s)
    if corosync.state == "dead":
        return Network(last_lines=[line.text for line in log[-LAST_LINES:]])
    statistics = read_statistics(status["node_id"]) if corosync.state == "works" else None
    network = Network(now_s, conf, statistics, log)
    with suppress(TimeoutError):
        network = replace(network, interfaces=read_interfaces())
        is_slow = status["waits"] or any(each["answers"] is False for each in status["members"])
        if corosync.state == "hangs" or is_slow or network.is_struggling:
            own = (network.interface(status["node_id"], number) for number in range(LINKS_MAX))
            network = replace(
                network, congestion=find_congestion({each.name for each in own if each})
            )
    if statistics is None and not status["writable"]:
        # corosync answers nothing while it forms a membership, so any link may be down.
        peers = (host.node_id for host in conf.hosts if host.node_id != status["node_id"])
        links = [Link(peer, number) for peer in peers if peer for number in range(LINKS_MAX)]
        return _with_local_obstacles(network, status["node_id"], links)
    if status["cluster"] and status["cluster"]["config_version"] != conf.version:
        network = replace(network, changed_addresses=_changed_addresses(network))
    down = {(link.node_id, link.number): link for link in network.links if not link.is_up}
    if not down:
        return network
    if listens and not status["waits"]:  # those would be out of date afterwards
        refusals = _refusals()
        time.sleep(LISTEN_S)
        network = replace(network, statistics=read_statistics(status["node_id"]))
        if refusals == _refusals() and (corosync.age_s or 0) >= START_S_MAX:
            network = replace(network, ignored=_ignored_links(network))
    one_way = [
        link
        for link in network.links
        if (before := down.get((link.node_id, link.number))) and not link.is_up
        if link.received_pings > before.received_pings
        and link.received_pongs == before.received_pongs
    ]
    return _with_local_obstacles(
        replace(network, one_way=one_way), status["node_id"], network.links
    )


def _refusals() -> list[bytes]:
    """Return the counts of ICMP "destination unreachable", as from a host without corosync."""
    counters = read_proc("/proc/net/snmp") + read_proc("/proc/net/snmp6")
    return re.findall(rb"^(?:Icmp:(?: \d+){3}|Icmp6InDestUnreachs)\s+(\d+)", counters, re.MULTILINE)


def _ignored_links(network: Network) -> list[Link]:
    neighbours = run_tool("ip", "neighbour") or ""
    alive = re.findall(r"^(\S+) .* (?:REACHABLE|DELAY)", neighbours, re.MULTILINE)
    return [
        link
        for link in network.links
        if not link.received_pings + link.received_pongs
        if network.address(link.node_id, link.number) in alive
    ]


def _changed_addresses(network: Network) -> list[str]:
    used = settings("nodelist.")
    return [
        f"{used.get(f'{name[1]}.name', 'a node')} from {old} to {new}"
        for key, old in used.items()
        if (name := re.fullmatch(r"(.*)\.ring(\d)_addr", key))
        if (new := network.address(as_number(used.get(f"{name[1]}.nodeid", "")), int(name[2])))
        if new != old
    ]


def _with_local_obstacles(
    network: Network, own_id: int | None, suspects: Sequence[Link]
) -> Network:
    links = {}
    for link in suspects:
        own, peer = (network.address(node_id, link.number) for node_id in (own_id, link.node_id))
        name = network.interfaces[own].name if own in network.interfaces else ""
        if peer and not link.is_up:
            links[Flow(own, peer, network.port(link.number), name)] = link
    blocks = {links[flow]: each for flow, each in find_blocks([*links]).items()}
    misrouted = {}
    with suppress(TimeoutError):
        for flow, link in links.items():
            if block := find_misrouting(flow, network.interfaces):
                misrouted[link] = block
    return replace(network, blocks=blocks, misrouted=misrouted)
