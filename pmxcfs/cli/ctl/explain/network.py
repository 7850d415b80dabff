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
from pmxcfs.cli.ctl.client import CorosyncState
from pmxcfs.cli.ctl.cluster_view import conf_of
from pmxcfs.cli.ctl.explain.logs import LogLine, corosync_log
from pmxcfs.conf.parser import Configuration, as_number, settings_of
from pmxcfs.conf.running import run_tool, settings
from pmxcfs.conf.statistics import Link, Statistics, read_statistics
from pmxcfs.conf.this_host import text_in_use
from pmxcfs.history.process_identity import read_proc
from pmxcfs.options import COROSYNC_CONF

START_S_MAX: Final = 15.0
"""The grace period after corosync's start, in which it is still discovering other nodes."""

RECENT_S: Final = 3600
FIRST_PORT: Final = 5405
LISTEN_S: Final = 2.0
"""How long ``explain`` counts heartbeats on a link that is down. Four are due per token timeout."""

_BAN: Final = re.compile(
    r"-A \S+ -[sd] (\S+)/(?:32|128)(?: -p udp)? -j (?:DROP|REJECT).*"
    r"|ip6? [sd]addr (\S+)(?: counter packets \d+ bytes \d+)? (?:drop|reject).*"
)
"""A rule of iptables or nft that blocks one host, as fail2ban's do."""


@dataclass(frozen=True, slots=True)
class Network:
    """The evidence about the cluster network. It is empty if there is none, as without root.

    Attributes:
        one_way: the links that are down, although the peer's heartbeats arrive.
        ignored: the links on which corosync has never received anything, although the peer's host
            answers ARP, and does not report a closed port.
        interfaces: the names of the interfaces, by their addresses with the prefix length.
        changed_addresses: sentences about those that differ from the running corosync's.
        dead_interfaces: the interfaces that are down or have no carrier, by their addresses.
        blocking_rules: the firewall rules that drop corosync's ports, each with the command that
            deletes it.
    """

    now_s: float = 0
    conf: Configuration = field(default_factory=lambda: settings_of(b""))
    statistics: Statistics | None = None
    log: Sequence[LogLine] = ()
    one_way: Sequence[Link] = ()
    ignored: Sequence[Link] = ()
    interfaces: Mapping[str, str] = field(default_factory=dict)
    changed_addresses: Sequence[str] = ()
    dead_interfaces: Mapping[str, str] = field(default_factory=dict)
    blocking_rules: Mapping[str, str] = field(default_factory=dict)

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

    def address(self, node_id: int | None, number: int) -> str:
        """Return a node's address on a link; empty if it has none."""
        for host, node in zip(self.conf.hosts, self.conf.nodes, strict=True):
            if host.node_id == node_id and (setting := node.get(f"ring{number}_addr")):
                return setting.value
        return ""

    def place_of(self, address: str) -> str:
        """Return the arguments of ``ip address add`` for an address, or placeholders."""
        for other, name in self.interfaces.items():
            with suppress(ValueError):
                if ip_address(address) in (subnet := ip_interface(other).network):
                    return shlex.join([f"{address}/{subnet.prefixlen}", "dev", name])
        return f"{shlex.quote(address)}/PREFIX dev INTERFACE"

    def port(self, number: int) -> int:
        """Return the UDP port of a link."""
        setting = self.conf.links.get(number, {}).get("mcastport")
        return (as_number(setting.value) if setting else None) or FIRST_PORT + number


def inspect_network(status: NodeReport, corosync: CorosyncState, *, listens: bool) -> Network:
    """Collect the evidence. With ``listens``, that takes seconds if a link is down."""
    if corosync.state != "works":
        return Network()
    conf, now_s = settings_of(text_in_use(COROSYNC_CONF)), time.time()
    log = corosync_log(conf, now_s - RECENT_S, now_s)
    network = Network(now_s, conf, read_statistics(status["node_id"]), log)
    if status["cluster"] and status["cluster"]["config_version"] != conf.version:
        network = replace(network, changed_addresses=_changed_addresses(network))
    if conf_of(status).get("absent_addresses"):
        network = replace(network, interfaces=_interfaces())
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
    rules = _blocking_rules(
        {network.port(number) for _, number in down}, {network.address(*link) for link in down}
    )
    return replace(
        network, one_way=one_way, dead_interfaces=_dead_interfaces(), blocking_rules=rules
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


def _interfaces(state: str = "") -> dict[str, str]:
    rows = map(str.split, (run_tool("ip", "-brief", "address") or "").splitlines())
    return {
        address: row[0].partition("@")[0]
        for row in rows
        for address in row[2:]
        if row[1].endswith(state)
    }


def _dead_interfaces() -> dict[str, str]:
    return {address.partition("/")[0]: name for address, name in _interfaces("DOWN").items()}


def _blocking_rules(ports: set[int], peers: set[str]) -> dict[str, str]:
    """Find the rules that drop one of these UDP ports or peers. Policies are not evaluated."""

    def blocks(rule: str) -> bool:
        if ban := _BAN.fullmatch(rule):
            return (ban[1] or ban[2]) in peers
        match = re.search(r"udp .*dports? \{? ?([-\d:, ]+).*\b(drop|reject)\b", rule, re.IGNORECASE)
        ranges = re.findall(r"(\d+)(?:[-:](\d+))?", match[1]) if match and "!" not in rule else []
        return any(int(low) <= port <= int(high or low) for low, high in ranges for port in ports)

    rules = {
        line: f"{tool} -D {line.removeprefix('-A ')}"
        for tool in ("iptables", "ip6tables")
        for line in (run_tool(f"{tool}-save") or "").splitlines()
        if blocks(line)
    }
    if rules:  # nft may list the same ones
        return rules
    place = {"table": "", "chain": ""}
    for line in (run_tool("nft", "--handle", "list", "ruleset") or "").splitlines():
        rule, _, handle = line.strip().partition(" # handle ")
        if heading := re.fullmatch(r"(table|chain) (.*) \{", rule):
            place[heading[1]] = heading[2]
        elif blocks(rule):
            rules[rule] = f"nft delete rule {place['table']} {place['chain']} handle {handle}"
    return rules
