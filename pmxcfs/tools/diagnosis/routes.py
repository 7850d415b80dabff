"""Reads this host's interfaces, and finds the addresses, routes and queues that hinder a link.

The functions raise TimeoutError if ``ip`` does not answer, which is no evidence of anything.
"""

import json
import shlex
import time
from collections.abc import Collection, Mapping
from ipaddress import ip_interface
from typing import Any, NamedTuple

from pmxcfs.conf.parser import ip_of
from pmxcfs.corosync.running import run_tool
from pmxcfs.tools.diagnosis.firewall import Block, Flow

SAMPLE_S = 1.0
_SHAPERS = ("tbf", "htb", "hfsc", "cake", "netem")


class Interface(NamedTuple):
    """The interface that has one of this host's addresses.

    Attributes:
        has_neighbours: false for a loopback or dummy, whose packets leave through other interfaces.
    """

    name: str
    prefix_length: int
    mtu_bytes: int
    is_down: bool
    has_neighbours: bool


def read_interfaces(*filters: str) -> dict[str, Interface]:
    """Return the interfaces by their addresses."""
    return {
        address["local"]: Interface(
            each["ifname"],
            address["prefixlen"],
            each["mtu"],
            is_down=each["operstate"].endswith("DOWN"),
            has_neighbours={"LOOPBACK", "NOARP"}.isdisjoint(each["flags"]),
        )
        for each in _ip("address", "show", *filters)
        for address in each.get("addr_info", ())
    }


def find_misrouting(flow: Flow, interfaces: Mapping[str, Interface]) -> Block | None:
    """Return why the kernel does not send a flow's packets to the peer, if that is so."""
    own, peer = interfaces.get(flow.own_address), ip_of(flow.peer_address)
    if own is None or own.is_down or peer is None:
        return None
    if twin := interfaces.get(str(peer)):
        command = f"ip address del {peer}/{twin.prefix_length} dev {shlex.quote(twin.name)}"
        return Block(f"the peer's address {peer} is also on this host's {twin.name}", command)
    family, address = f"-{peer.version}", ip_interface(f"{flow.own_address}/{own.prefix_length}")
    routes = _ip(family, "route", "get", "fibmatch", str(peer), "from", flow.own_address)
    if not routes:
        for route in _ip(family, "route", "show", "table", "all", "match", str(peer)):
            if route.get("type") in ("blackhole", "unreachable", "prohibit"):
                return _stray(family, route)
    route = routes[0] if routes else {}
    if not own.has_neighbours or "nexthops" in route:
        return None
    # In a mesh without a switch, several interfaces have the same address.
    is_direct = "dev" in route and flow.own_address in read_interfaces("dev", route["dev"])
    if peer not in address.network:
        place = f"dev {shlex.quote(own.name)}"
        netmask = Block(
            f"the peer is outside of {address} on {own.name}: the netmask is wrong, or a route is "
            "missing",
            f"ip route add {peer} {place}   # if both are on one network",
        )
        return None if is_direct else netmask
    if not route or (route["dst"] == "default" and "table" not in route):
        command = f"ip route add {address.network} dev {shlex.quote(own.name)}"
        return Block(f"the route to {address.network} is missing", command)
    return None if is_direct and "gateway" not in route else _stray(family, route)


def _stray(family: str, route: Mapping[str, Any]) -> Block:
    words = [*filter(None, [route.get("type")]), route["dst"]]
    for key, word in (("gateway", "via"), ("dev", "dev"), ("table", "table")):
        words += [word, route[key]] if key in route else []
    return Block(
        f'the route "{" ".join(words)}" takes its packets',
        f"ip {family} route del {shlex.join(words)}   # if that route is a mistake",
    )


def find_congestion(names: Collection[str]) -> list[Block]:
    """Return the send queues of these interfaces that overflow at present."""

    def sample() -> dict[str, dict[str, Any]]:
        queues = (each for each in _ip("-s", "qdisc", tool="tc") if each["dev"] in names)
        return {each["dev"]: each for each in queues if each.get("root") and each.get("drops")}

    if not (earlier := sample()):
        return []
    time.sleep(SAMPLE_S)
    blocks = []
    for name, queue in sample().items():
        before, place = earlier.get(name, queue), f"dev {shlex.quote(name)}"
        if queue["drops"] == before["drops"] and not (queue["backlog"] and before["backlog"]):
            continue
        if queue["kind"] in _SHAPERS:
            command = f"tc qdisc del {place} root   # if that limit is a mistake"
            blocks.append(Block(f"a rate limit (tc {queue['kind']}) chokes {name}", command))
        else:
            blocks.append(Block(f"other traffic saturates {name}", f"ip -s link show {place}"))
    return blocks


def _ip(*arguments: str, tool: str = "ip") -> list[dict[str, Any]]:
    if (output := run_tool(tool, "-json", *arguments)) is None:
        raise TimeoutError
    try:
        return list(json.loads(output))
    except ValueError:  # it has failed, as it does if there is no route
        return []
