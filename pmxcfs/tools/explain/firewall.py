"""Finds the rules and policies of iptables and nftables that drop corosync's packets.

Only conditions on protocol, port, address and interface are evaluated. A rule with any other may or
may not match. It is never blamed, and if it could accept the packet, neither is anything behind it.
Nor is a rule whose counter shows that it has dropped nothing.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

LISTINGS: Final = (("iptables-save", "-c"), ("ip6tables-save", "-c"), ("nft", "list", "ruleset"))

_FIELDS: Final = {
    "protocol": "-p|ip protocol|ip6 nexthdr|meta l4proto",
    "port": "--[sd]ports?|(?:udp|th) [sd]port",
    "source": "-s|ip6? saddr",
    "destination": "-d|ip6? daddr",
    "interface": "-[io]|[io]if(?:name)?",
    "other_protocol": r"(?:tcp|icmp|icmpv6) \w+",
}
_CONDITION: Final = re.compile(
    r"(?<!\S)(?P<not>! )?(?:"
    + "|".join(f"(?P<{name}>{pattern})" for name, pattern in _FIELDS.items())
    + r") (?P<unequal>!= )?(?P<values>\{.*?\}|\S+)"
)
_NO_CONDITION: Final = re.compile(
    r'^\[\d+:\d+\] -A \S+|-m (udp|multiport|comment)|(--comment|comment|log prefix) (".*?"|\S+)'
    r"|counter packets \d+ bytes \d+"
)
_VERDICT: Final = re.compile(
    r"(?<!\S)(?:(-[jg]|jump|goto) (\S+)|(accept|drop|reject|return|queue|vmap)\b).*"
)
_UNUSED: Final = re.compile(r"^\[0:0\]|counter packets 0 ")
_DROPS: Final = ("drop", "reject")


class Flow(NamedTuple):
    """The UDP packets of one link. Both ends use the same port."""

    own_address: str
    peer_address: str
    port: int
    interface: str


@dataclass(slots=True)
class _Table:
    """A table of iptables or nftables.

    Attributes:
        chains: the rules of each chain.
        hooks: the chains at which packets begin, each with "input" or "output", and its policy.
    """

    tool: str
    family: str
    chains: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    hooks: dict[str, tuple[str, str]] = field(default_factory=dict)


def dropping_rules(listings: Mapping[str, str], flow: Flow) -> list[tuple[str, str]]:
    """Return the program and the text of each rule that drops a flow, given their ``LISTINGS``."""
    families = ("inet", "ip6" if ":" in flow.peer_address else "ip")
    for tables in (_iptables(listings), _nftables(listings)):  # nft may list the same rules
        if rules := [
            (table.tool, rule)
            for table in tables
            if table.family in families
            for rule in _drops_in(table, flow)
        ]:
            return rules
    return []


def _iptables(listings: Mapping[str, str]) -> Iterator[_Table]:
    for family in ("ip", "ip6"):
        tool = f"{family}tables-save"
        for text in re.findall(r"(?ms)^\*\w+$(.*?)^COMMIT", listings.get(tool, "")):
            table = _Table(tool, family)
            for chain, policy in re.findall(r"(?m)^:(PREROUTING|INPUT|OUTPUT) (\w+)", text):
                table.hooks[chain] = ("output" if chain == "OUTPUT" else "input", policy.lower())
            for rule, chain in re.findall(r"(?m)^(\S+ -A (\S+).*)", text):
                table.chains[chain].append(rule)
            yield table


def _nftables(listings: Mapping[str, str]) -> Iterator[_Table]:
    for family, chains in re.findall(r"(?ms)^table (\S+) \S+ \{(.*?)^\}", listings.get("nft", "")):
        table = _Table("nft", family)
        for chain, text in re.findall(r"(?ms)^\tchain (\S+) \{(.*?)^\t\}", chains):
            hook = re.search(r"hook (prerouting|input|output) .*policy (\w+)", text)
            if hook and "flags dormant" not in chains:
                table.hooks[chain] = ("output" if hook[1] == "output" else "input", hook[2])
            table.chains[chain] = re.findall(r"(?m)^\t\t(?!type )(.*)", text)
        yield table


def _drops_in(table: _Table, flow: Flow) -> Iterator[str]:
    """Yield the rule that decides about a flow at each hook, if it is known and drops it."""
    for chain, (hook, policy) in table.hooks.items():
        default = f"the chain {chain} has the policy {policy}", policy
        rule, verdict = next(_walk(table, chain, flow, hook), default)
        if verdict in _DROPS and not _UNUSED.search(rule):
            yield rule


def _walk(table: _Table, chain: str, flow: Flow, hook: str) -> Iterator[tuple[str, str]]:
    """Yield the rules that decide about a flow, and their verdicts.

    The verdict is "unknown" if the packet may get around the rules that follow.
    """
    for rule in table.chains[chain]:
        text = _NO_CONDITION.sub("", rule)
        if not (action := _VERDICT.search(text)):
            continue
        conditions = text[: action.start()].strip()
        verdict = (action[2] or action[3]).lower()
        if (matches := _matches(conditions, flow, hook)) is False or verdict in ("log", "nflog"):
            continue
        if not matches:
            if verdict not in _DROPS:
                yield rule, "unknown"
        elif action[2] in table.chains:
            yield from _walk(table, action[2], flow, hook)
        elif verdict != "return":
            yield rule, verdict
        if matches and (verdict == "return" or action[1] in ("-g", "goto")):
            return


def _matches(conditions: str, flow: Flow, hook: str) -> bool | None:
    """Whether a flow meets a rule's conditions; None if that is unknown."""
    if " . " in conditions:  # a concatenation of fields
        return None
    is_known = not _CONDITION.sub("", conditions).strip()
    for condition in _CONDITION.finditer(conditions):
        name = next(filter(condition.group, _FIELDS))
        if name == "other_protocol":
            return False
        values = re.findall(r'[^\s{},"]+', condition["values"])
        try:
            has_value = any(_has(flow, hook, name, value) for value in values)
        except ValueError:  # such as a named set, or a host name in corosync.conf
            is_known = False
            continue
        if has_value == bool(condition["not"] or condition["unequal"]):
            return False
    return is_known or None


def _has(flow: Flow, hook: str, name: str, value: str) -> bool:
    if value.startswith("@") or (name == "interface" and not flow.interface):
        raise ValueError(value)
    if name == "protocol":
        return value in ("udp", "17")
    if name == "port":
        bounds = re.split("[-:]", value)
        return int(bounds[0]) <= flow.port <= int(bounds[-1])
    if name == "interface":
        return fnmatchcase(flow.interface, value.replace("+", "*"))
    is_peer = (name == "source") == (hook == "input")
    return ip_address(flow.peer_address if is_peer else flow.own_address) in ip_network(value)
