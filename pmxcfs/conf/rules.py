"""Says which texts of corosync.conf keep corosync from starting, or a cluster from its quorum.

The result depends on the text alone, so all nodes agree. What corosync accepts and can work with
has no problem: other transports, names instead of addresses, and keys that only newer versions
know. What depends on the host, such as a name to resolve or a file with a key, is not judged.

Source: docs/compatibility.md, "corosync.conf".
"""

import ipaddress
import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import lru_cache

from pmxcfs.conf.text import (
    Configuration,
    ConfProblem,
    Node,
    Setting,
    as_number,
    read,
    visible,
)
from pmxcfs.conf.values import LINKS_MAX, problems_of_values

KNET_NODE_ID_END = 65536

_LINK_KEYS = frozenset(
    {
        *("bindnetaddr", "mcastaddr", "broadcast", "mcastport", "ttl"),
        *("knet_link_priority", "knet_ping_interval", "knet_ping_timeout", "knet_ping_precision"),
        *("knet_pong_count", "knet_transport"),
    }
)
_NODE_KEYS = frozenset({"name", "nodeid", "ring0_addr"})
_RING = re.compile(r"ring([0-9]|[1-9][0-9]+)_addr")

_HOST_NAME = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_.])?", re.ASCII)
_ALMOST_IP = re.compile(r"0x[0-9a-f]+|(.*\.)?[0-9][^.]*", re.IGNORECASE)
"""The last part of a host's name begins with a letter."""

_CRASHES_OUTSIDE = {"totem.netmtu": (100, 2_000_000), "totem.window_size": (1, 16_000)}
"""Corosync crashes beyond about these values, since its buffers have fixed sizes."""

TIMEOUT_MS_MIN = 30
HOLD_MS_MIN = 14


def problems(text: bytes) -> list[ConfProblem]:
    """Return why a cluster could not work with this text, in the order of its lines.

    After a line that is against the grammar, corosync reads no further; neither does this.
    """
    return [*_problems(text)]


@lru_cache(maxsize=8)  # the same texts are judged again whenever somebody looks at the state
def _problems(text: bytes) -> tuple[ConfProblem, ...]:
    configuration = read(text)
    if isinstance(configuration, ConfProblem):
        return (configuration,)
    found = [*problems_of_values(configuration)]
    if not found:  # the next checks need valid values
        found += _of_totem(configuration)
        found += _of_nodes(configuration)
    if not found:
        found += [*_of_links(configuration), *_of_timing(configuration)]
        found += _of_quorum(configuration)
    return tuple(sorted(found, key=lambda problem: problem.line or 0))


def exchange(old: bytes, new: bytes) -> ConfProblem | None:
    """Return a name or address that two nodes have exchanged since an earlier text.

    Each text is valid by itself, but with the new one each of both hosts would take the other's
    place in the list, and be missing after its next start.
    """
    before, after = read(old), read(new)
    if isinstance(before, ConfProblem) or isinstance(after, ConfProblem):
        return None
    old_nodes, new_nodes = _by_id(before), _by_id(after)
    for node_id in old_nodes.keys() & new_nodes.keys():
        for key, setting in new_nodes[node_id].items():
            for other_id in (old_nodes.keys() & new_nodes.keys()) - {node_id}:
                other = old_nodes[other_id].get(key)
                is_identity = key == "name" or _RING.fullmatch(key)
                if is_identity and other is not None and other.value == setting.value:
                    sentence = f"{visible(setting.value)} was the {key} of nodeid {other_id}"
                    remedy = f"leave each node its own `{key}`, or change one node at a time"
                    return ConfProblem(setting.line, sentence, remedy)
    return None


def _by_id(configuration: Configuration) -> dict[int, Node]:
    ids = [
        (as_number(node["nodeid"].value), node) for node in configuration.nodes if "nodeid" in node
    ]
    return {node_id: node for node_id, node in ids if node_id}


# The section totem.


def _of_totem(configuration: Configuration) -> Iterator[ConfProblem]:
    totem = next((each for each in configuration.text.sections if each.path == "totem"), None)
    if totem is None:
        yield ConfProblem(
            None, "there is no section totem", "write `totem {`, `version: 2` and `}`"
        )
        return
    version = configuration.settings.get("totem.version")
    if configuration.number("totem.version") != 2:
        line = version.line if version else _misspelt("version", totem.settings) or totem.line
        yield ConfProblem(line, "totem has no version 2", "write `version: 2` in totem { }")
    for key, (least, most) in _CRASHES_OUTSIDE.items():
        number, setting = configuration.number(key), configuration.settings.get(key)
        if setting is not None and number and not least <= number <= most:
            sentence = f"corosync crashes with {setting.key}: {number}"
            yield ConfProblem(
                setting.line, sentence, f"write {least} to {most}, or delete this line"
            )
    cipher, digest = _encryption(configuration)
    if cipher != "none" and digest == "none":
        found = configuration.settings.get("totem.crypto_cipher")
        line = found.line if found else totem.line
        yield ConfProblem(
            line, "a crypto_cipher needs a crypto_hash", "write `crypto_hash: sha256`"
        )
    if _transport(configuration) != "knet" and (cipher, digest) != ("none", "none"):
        line = configuration.settings["totem.transport"].line
        sentence = "only the transport knet can encrypt"
        yield ConfProblem(
            line, sentence, "write `transport: knet`, or no crypto_cipher and crypto_hash"
        )


def _encryption(configuration: Configuration) -> tuple[str, str]:
    """Return the cipher and the hash."""
    is_secure = configuration.value("totem.secauth") == "on"
    return (
        configuration.value("totem.crypto_cipher") or ("aes256" if is_secure else "none"),
        configuration.value("totem.crypto_hash") or ("sha256" if is_secure else "none"),
    )


def is_encrypted(configuration: Configuration) -> bool:
    """Whether corosync needs a key."""
    return _encryption(configuration) != ("none", "none")


def _transport(configuration: Configuration) -> str:
    return configuration.value("totem.transport") or "knet"


def _misspelt(key: str, settings: Sequence[Setting]) -> int | None:
    """Return the line of a key that was probably meant to be this one."""
    lines = {setting.key.lower(): setting.line for setting in reversed(settings)}
    near = get_close_matches(key, lines, n=1, cutoff=0.75)
    return lines[near[0]] if near else None


# The list of nodes.


def _of_nodes(configuration: Configuration) -> Iterator[ConfProblem]:
    nodes = configuration.nodes
    if not nodes:
        remedy = "write nodelist { } with a node { } for each host: name, nodeid and ring0_addr"
        yield ConfProblem(None, "there is no list of nodes", remedy)
        return
    lists = [[*each.values()] for each in configuration.node_lists]
    if _plain(nodes) not in map(_plain, lists):
        line = min(each.line for each in lists[-1][0].values()) if lists[-1] else None
        sentence = "a second nodelist replaces the first nodes of the one before"
        yield ConfProblem(line, sentence, "write all nodes into one nodelist { }")
        return
    yield from _of_misplaced(configuration)
    for node in nodes:
        yield from _of_node(node, configuration, nodes)
    yield from _of_doubles(nodes)


def _of_misplaced(configuration: Configuration) -> Iterator[ConfProblem]:
    """Report nodes that corosync takes for something else, or for a part of another."""
    for section in configuration.text.everything():
        parent, _, name = section.path.rpartition(".")
        keys = {setting.key for setting in section.settings}
        if section.path == "nodelist.node" and not section.items:
            yield ConfProblem(section.line, "this node is empty", "delete it")
        elif name == "node" and parent != "nodelist" and keys & _NODE_KEYS:
            sentence = (
                f"this node is in section {visible(parent)}" if parent else "this node is alone"
            )
            yield ConfProblem(
                section.line, sentence, "write it into nodelist { }, and `}` before it"
            )
        elif parent == "nodelist" and name != "node" and keys & _NODE_KEYS:
            sentence = f"corosync ignores `{visible(name)}` in the list of nodes"
            yield ConfProblem(section.line, sentence, "write `node {`")


def _plain(nodes: Sequence[Node]) -> list[dict[str, str]]:
    return [{key: setting.value for key, setting in node.items()} for node in nodes]


def _of_node(
    node: Node, configuration: Configuration, nodes: Sequence[Node]
) -> Iterator[ConfProblem]:
    line, called = min(each.line for each in node.values()), _called(node)
    addresses = addresses_of(node)
    if not addresses:
        line = _misspelt("ring0_addr", [*node.values()]) or line
        yield ConfProblem(
            line, f"{called} has no address", "write `ring0_addr: ADDRESS` in its node { }"
        )
    for link, address in addresses.items():
        if link >= LINKS_MAX:
            sentence = (
                f"there can be {LINKS_MAX} links, from ring0_addr to ring{LINKS_MAX - 1}_addr"
            )
            yield ConfProblem(address.line, sentence, "take a lower number")
        yield from _of_address(address, configuration, is_alone=len(nodes) == 1)
    node_id = as_number(node["nodeid"].value) if "nodeid" in node else 0
    is_knet = _transport(configuration) == "knet"
    if not node_id and (is_knet or any(_is_ipv6(each.value) for each in addresses.values())):
        line = (
            node["nodeid"].line
            if "nodeid" in node
            else _misspelt("nodeid", [*node.values()]) or line
        )
        yield ConfProblem(
            line, f"{called} has no nodeid", f"write `nodeid: {_free_id(nodes)}` in its node {{ }}"
        )
    elif is_knet and node_id and node_id >= KNET_NODE_ID_END:
        sentence = f"nodeid {node_id} is higher than {KNET_NODE_ID_END - 1}"
        yield ConfProblem(node["nodeid"].line, sentence, f"write `nodeid: {_free_id(nodes)}`")


def _free_id(nodes: Sequence[Node]) -> int:
    ids = {as_number(each["nodeid"].value) for each in nodes if "nodeid" in each}
    return next(number for number in range(1, len(nodes) + 2) if number not in ids)


def _called(node: Node) -> str:
    """Return how to call a node in a sentence."""
    known = node.get("name") or node.get("ring0_addr") or node.get("nodeid")
    return "a node" if known is None else f"node {visible(known.value)}"


def addresses_of(node: Node) -> dict[int, Setting]:
    """Return a node's addresses by the number of their link."""
    found = ((_RING.fullmatch(key), setting) for key, setting in node.items())
    return {int(match[1]): setting for match, setting in found if match is not None}


def ip_of(value: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return a literal address; None for a name, which only a host can resolve."""
    try:
        return ipaddress.ip_address(value)
    except ValueError:
        return None


def _is_ipv6(value: str) -> bool:
    return isinstance(ip_of(value), ipaddress.IPv6Address)


def _of_address(
    setting: Setting, configuration: Configuration, *, is_alone: bool
) -> Iterator[ConfProblem]:
    """Check an address by itself."""
    value, address = setting.value, ip_of(setting.value)
    transport = _transport(configuration)
    family = configuration.value("totem.ip_version") or ("ipv4" if transport == "udp" else "")
    remedy = f"write `{setting.key}: ADDRESS`, with the host's own address"
    if address is None:
        if not _HOST_NAME.fullmatch(value) or _ALMOST_IP.fullmatch(value):
            yield ConfProblem(
                setting.line, f"`{visible(value)}` is no address and no host name", remedy
            )
    elif address.is_unspecified or address.is_multicast or value == "255.255.255.255":
        yield ConfProblem(setting.line, f"{value} is no host's address", remedy)
    elif address.is_loopback and not is_alone:
        yield ConfProblem(setting.line, f"other nodes cannot reach {value}", remedy)
    elif family in ("ipv4", "ipv6") and family != f"ipv{address.version}":
        sentence = f"{value} is no {family} address, which totem {{ }} demands"
        yield ConfProblem(
            setting.line, sentence, f"write `ip_version: ipv{address.version}` in totem"
        )


def _of_doubles(nodes: Sequence[Node]) -> Iterator[ConfProblem]:
    """Report what two nodes have in common, but must not."""
    owners: dict[tuple[str, object], Node] = {}
    for node in nodes:
        own: dict[tuple[str, object], Setting] = {}
        for link_address in addresses_of(node).values():
            value = link_address.value
            own["address", ip_of(value) or value.lower()] = link_address
        for key in ("nodeid", "name"):
            if key in node and node[key].value not in ("", "0"):
                value = node[key].value
                own[key, as_number(value) if key == "nodeid" else value] = node[key]
        for what, setting in own.items():
            if what in owners:
                other = _called(owners[what])
                sentence = f"{what[0]} {visible(setting.value)} is also that of {other}"
                if owners[what].get("name") == node.get("name") or what[0] == "name":
                    sentence = f"two nodes have the {what[0]} {visible(setting.value)}"
                own_value = f": {_free_id(nodes)}`" if what[0] == "nodeid" else ": ...` of its own"
                remedy = f"write `{setting.key}{own_value}"
                yield ConfProblem(setting.line, sentence, remedy)
            owners.setdefault(what, node)


# Links between the nodes.


def _of_links(configuration: Configuration) -> Iterator[ConfProblem]:
    nodes, transport = configuration.nodes, _transport(configuration)
    links = {link for node in nodes for link in addresses_of(node)}
    for node in nodes:
        for link in sorted(links - set(addresses_of(node))):
            line = min(each.line for each in node.values())
            sentence = f"{_called(node)} has no ring{link}_addr, and other nodes have one"
            yield ConfProblem(line, sentence, f"write `ring{link}_addr: ADDRESS` in its node {{ }}")
        if len(links) > 1 and "name" not in node:
            line = min(each.line for each in node.values())
            sentence = f"{_called(node)} has no name, which it needs with more than one link"
            yield ConfProblem(line, sentence, "write `name: HOST` in its node { }")
    for link in sorted(links):
        yield from _of_families([addresses_of(node).get(link) for node in nodes])
        yield from _of_host_names(nodes, link)
    if transport != "knet" and len(links) > 1:
        line = min(
            addresses_of(node)[link].line for node in nodes for link in addresses_of(node) if link
        )
        yield ConfProblem(line, f"{transport} can only use one link", "write `transport: knet`")
    if transport == "udp" and not (
        configuration.value("totem.cluster_name")
        or {"mcastaddr", "broadcast"} & configuration.links.get(0, {}).keys()
    ):
        line = configuration.settings["totem.transport"].line
        yield ConfProblem(
            line, "udp needs a cluster_name", "write `cluster_name: NAME` in totem { }"
        )
    for link, settings in configuration.links.items():
        known = [each for key, each in settings.items() if key in _LINK_KEYS]
        if transport == "udp":
            known = [each for each in known if each.key == "bindnetaddr"]
        if known and link not in links:
            sentence = f"interface {{ }} is about link {link}, but no node has a ring{link}_addr"
            yield ConfProblem(known[0].line, sentence, "delete that interface { }")
        yield from _of_link(settings, transport)


def _of_families(addresses: Sequence[Setting | None]) -> Iterator[ConfProblem]:
    """Report a link with both IPv4 and IPv6 addresses."""
    known = [(each, ip_of(each.value)) for each in addresses if each is not None]
    versions = [(each, ip.version) for each, ip in known if ip is not None]
    for setting, version in versions[1:]:
        if version != versions[0][1]:
            sentence = f"{setting.value} is IPv{version}, and {versions[0][0].value} is not"
            yield ConfProblem(setting.line, sentence, "write addresses of one kind for a link")


def _of_host_names(nodes: Sequence[Node], link: int) -> Iterator[ConfProblem]:
    """Report an address that is neither a number, as the others on this link, nor a known name."""
    of_nodes = [(node, addresses_of(node)[link]) for node in nodes if link in addresses_of(node)]
    names = {node["name"].value.lower() for node in nodes if "name" in node}
    if all(ip_of(setting.value) is None for _, setting in of_nodes):
        return
    for node, setting in of_nodes:
        value, own = setting.value.lower(), node["name"].value.lower() if "name" in node else ""
        if ip_of(value) is None and not (own and value.startswith(own.partition(".")[0])):
            sentence = f"{visible(setting.value)} is not the address of {_called(node)}"
            if value in names:
                sentence = f"{visible(setting.value)} is another node"
            remedy = f"write `{setting.key}: ADDRESS`, as for the other nodes"
            yield ConfProblem(setting.line, sentence, remedy)


def _of_link(settings: Mapping[str, Setting], transport: str) -> Iterator[ConfProblem]:
    ttl, priority = settings.get("ttl"), settings.get("knet_link_priority")
    if ttl is not None and transport != "udp" and as_number(ttl.value) != 1:
        yield ConfProblem(ttl.line, f"{transport} has no ttl", "delete this line")
    if priority is not None and transport != "knet" and as_number(priority.value) != 1:
        yield ConfProblem(priority.line, f"{transport} has no link priority", "delete this line")


# Times of the totem protocol, all in milliseconds.


def _of_timing(configuration: Configuration) -> Iterator[ConfProblem]:
    def time_ms(key: str, default_ms: float) -> int:
        return configuration.number(f"totem.{key}") or int(default_ms)

    members = sum(0 in addresses_of(node) for node in configuration.nodes)
    token_ms = time_ms("token", 3000)
    if members > 2:
        token_ms += (members - 2) * configuration.number("totem.token_coefficient", 650)
    retransmits = time_ms("token_retransmits_before_loss_const", 4)
    retransmit_ms = time_ms("token_retransmit", token_ms / (retransmits + 0.2))
    join_ms = time_ms("join", 50)
    consensus_ms = time_ms("consensus", 1.2 * token_ms)
    for key, value_ms, least_ms in (
        ("token", token_ms, TIMEOUT_MS_MIN),
        ("token_retransmit", retransmit_ms, TIMEOUT_MS_MIN),
        ("hold", time_ms("hold", retransmit_ms * 0.8 - 10), HOLD_MS_MIN),
        ("join", join_ms, TIMEOUT_MS_MIN),
        ("consensus", consensus_ms, max(TIMEOUT_MS_MIN, join_ms)),
        ("merge", time_ms("merge", 200), TIMEOUT_MS_MIN),
        ("downcheck", time_ms("downcheck", 1000), TIMEOUT_MS_MIN),
        ("max_network_delay", time_ms("max_network_delay", 50), TIMEOUT_MS_MIN),
    ):
        if value_ms < least_ms:
            own = configuration.settings.get(f"totem.{key}")
            line = own or configuration.settings.get("totem.token")
            sentence = f"{key} is {value_ms} ms, and corosync needs {least_ms} ms"
            remedy = f"write `{key}: {least_ms}` or more" if own else "write a longer `token`"
            yield ConfProblem(line.line if line else None, sentence, remedy)
            return  # the others depend on it
    warning = configuration.settings.get("totem.token_warning")
    if warning is not None and configuration.number("totem.token_warning") > 100:
        yield ConfProblem(warning.line, "token_warning is a percentage", "write 0 to 100")


# Votes.


def _of_quorum(configuration: Configuration) -> Iterator[ConfProblem]:
    def is_on(key: str) -> bool:
        return bool(configuration.number(f"quorum.{key}"))

    def line(key: str) -> int | None:
        found = configuration.settings.get(f"quorum.{key}")
        return found.line if found else None

    if "quorum.provider" not in configuration.settings:
        quorum = [each for each in configuration.text.sections if each.path == "quorum"]
        where = _misspelt("provider", quorum[0].settings) or quorum[0].line if quorum else None
        remedy = "write `provider: corosync_votequorum` in quorum { }"
        yield ConfProblem(
            where, "there is no quorum provider, so no node would be writable", remedy
        )
        return
    votes = [
        as_number(node["quorum_votes"].value) or 0 if "quorum_votes" in node else 1
        for node in configuration.nodes
    ]
    expected = configuration.number("quorum.expected_votes")
    if configuration.value("quorum.device.model"):
        for key in ("two_node", "last_man_standing", "auto_tie_breaker", "allow_downscale"):
            if is_on(key):
                yield ConfProblem(
                    line(key), f"{key} and a device exclude each other", "delete this line"
                )
        device = configuration.settings.get("quorum.device.votes")
        device_votes = configuration.number("quorum.device.votes")
        if device is None and (expected or sum(votes) != len(votes)):
            sentence = "the device needs votes, as nodes or expected_votes have their own"
            yield ConfProblem(line("device.model"), sentence, "write `votes: 1` in device { }")
        elif device is not None and device_votes and expected and expected - device_votes < 2:
            sentence = "the device has too many votes for these expected_votes"
            yield ConfProblem(device.line, sentence, "delete the line `expected_votes`")
    elif (
        sum(votes) % 2
        and all(map(is_on, ("auto_tie_breaker", "last_man_standing")))
        and not any(map(is_on, ("wait_for_all", "two_node")))
    ):
        sentence = "auto_tie_breaker and last_man_standing exclude each other with odd votes"
        yield ConfProblem(line("last_man_standing"), sentence, "delete this line")
    if not sum(votes):
        where = next(node["quorum_votes"].line for node in configuration.nodes)
        yield ConfProblem(where, "no node has a vote", "write `quorum_votes: 1`")
    yield from _of_expected_votes(configuration, sum(votes), expected)


def _of_expected_votes(
    configuration: Configuration, votes: int, expected: int
) -> Iterator[ConfProblem]:
    """Report numbers with which all nodes together have no quorum."""
    setting = configuration.settings.get("quorum.expected_votes")
    votes += configuration.number("quorum.device.votes")
    needs_all = configuration.number("quorum.wait_for_all", configuration.number("quorum.two_node"))
    if setting is None or expected <= votes:
        return
    if needs_all or (expected + 2) // 2 > votes:
        sentence = f"all nodes together have {votes} votes, too few for expected_votes: {expected}"
        yield ConfProblem(setting.line, sentence, "delete this line: corosync counts the nodes")
