"""Finds the rules and policies of iptables and nftables that drop corosync's packets.

Only conditions on protocol, port, address and interface are evaluated. A rule with any other may or
may not match. It is never blamed, and if it could accept the packet, neither is a policy behind it.
"""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from itertools import product
from typing import Final, NamedTuple

from pmxcfs.corosync.running import run_tool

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
    r'^-A \S+|-m (udp|multiport|comment)|(--comment|comment|log prefix) (".*?"|\S+)'
    r"|counter packets \d+ bytes \d+"
)
_VERDICT: Final = re.compile(
    r"(?<!\S)(?:(-[jg]|jump|goto) (\S+)|(accept|drop|reject|return|queue|vmap)\b).*"
)
_DROPS: Final = ("drop", "reject")


class Flow(NamedTuple):
    """The UDP packets of one link. Both ends use the same port."""

    own_address: str
    peer_address: str
    port: int
    interface: str


class Block(NamedTuple):
    """A rule, policy or route that stops packets, and the command that lets them pass."""

    rule: str
    command: str


@dataclass(slots=True)
class _Table:
    """A table of iptables or nftables.

    Attributes:
        chains: the rules of each chain, each with the command that deletes it.
        hooks: the chains at which packets begin, each with "input" or "output", and its policy.
    """

    tool: str
    family: str
    name: str
    chains: dict[str, list[Block]] = field(default_factory=lambda: defaultdict(list))
    hooks: dict[str, tuple[str, str]] = field(default_factory=dict)


def find_blocks(flows: Sequence[Flow]) -> dict[Flow, list[Block]]:
    """Return what blocks each of the flows that this host's firewall drops."""
    blocks = defaultdict(list)
    for tables in (_iptables(), _nftables()):
        for table, flow in product(tables, flows):
            if table.family in ("inet", _family(flow)):
                for block in _blocks_in(table, flow):
                    blocks[flow].append(block)
        if blocks:  # nft may list the same rules
            break
    return dict(blocks)


def _family(flow: Flow) -> str:
    return "ip6" if ":" in flow.peer_address else "ip"


def _iptables() -> Iterator[_Table]:
    for family in ("ip", "ip6"):
        listing = run_tool(f"{family}tables-save") or ""
        for name, text in re.findall(r"(?ms)^\*(\w+)$(.*?)^COMMIT", listing):
            table = _Table(f"{family}tables" + f" -t {name}" * (name != "filter"), family, name)
            for chain, policy in re.findall(r"(?m)^:(PREROUTING|INPUT|OUTPUT) (\w+)", text):
                table.hooks[chain] = ("output" if chain == "OUTPUT" else "input", policy.lower())
            for rule, chain in re.findall(r"(?m)^-A ((\S+).*)", text):
                table.chains[chain].append(Block(f"-A {rule}", f"{table.tool} -D {rule}"))
            yield table


def _nftables() -> Iterator[_Table]:
    listing = run_tool("nft", "--handle", "list", "ruleset") or ""
    for family, name, chains in re.findall(r"(?ms)^table (\S+) (\S+) \{(.*?)^\}", listing):
        table = _Table("nft", family, name)
        for chain, text in re.findall(r"(?ms)^\tchain (\S+) \{(.*?)^\t\}", chains):
            hook = re.search(r"hook (prerouting|input|output) .*policy (\w+)", text)
            if hook and "flags dormant" not in chains:
                table.hooks[chain] = ("output" if hook[1] == "output" else "input", hook[2])
            table.chains[chain] = [
                Block(rule, f"nft delete rule {family} {name} {chain} handle {handle}")
                for rule, handle in re.findall(r"\t\t(.*) # handle (\d+)", text)
            ]
        yield table


def _blocks_in(table: _Table, flow: Flow) -> Iterator[Block]:
    for chain, (hook, policy) in table.hooks.items():
        default = Block(f"the chain {chain} has the policy {policy}", "")
        may_pass = False
        for rule, verdict, is_specific in (
            *_walk(table, chain, flow, hook),
            (default, policy, False),
        ):
            if verdict == "accept":
                break
            if verdict not in _DROPS:
                may_pass = True
            elif is_specific:
                yield rule
            else:
                if not may_pass:  # deleting this one would open the host to everything
                    sentence = f"{rule.rule}, and no rule accepts UDP port {flow.port}"
                    yield Block(sentence, _accept_command(table, chain, flow, hook))
                break


def _walk(table: _Table, chain: str, flow: Flow, hook: str) -> Iterator[tuple[Block, str, bool]]:
    """Yield the rules that decide about a flow, their verdicts, and whether they have conditions.

    The verdict is "unknown" if the packet may get around the rules that follow.
    """
    for rule in table.chains[chain]:
        text = _NO_CONDITION.sub("", rule.rule)
        if not (action := _VERDICT.search(text)):
            continue
        conditions, verdict = text[: action.start()].strip(), (action[2] or action[3]).lower()
        if (matches := _matches(conditions, flow, hook)) is False or verdict in ("log", "nflog"):
            continue
        if not matches:
            if verdict not in _DROPS:
                yield rule, "unknown", True
        elif action[2] in table.chains:
            yield from _walk(table, action[2], flow, hook)
        elif verdict != "return":
            yield rule, verdict, bool(conditions)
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


def _accept_command(table: _Table, chain: str, flow: Flow, hook: str) -> str:
    side, peer = "s" if hook == "input" else "d", shlex.quote(flow.peer_address)
    if table.tool != "nft":
        return f"{table.tool} -I {chain} -{side} {peer} -p udp --dport {flow.port} -j ACCEPT"
    rule = f"{_family(flow)} {side}addr {peer} udp dport {flow.port} accept"
    return f"nft insert rule {table.family} {table.name} {chain} {rule}"
