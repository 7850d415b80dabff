"""The rules that find fatal problems in a corosync.conf, for corosync 3.1.7 to 3.1.10.

A problem is fatal if corosync does not start on a listed host, if a listed host can never reach the
others, or if all of them together have no quorum. The result depends on the file's content alone,
so all nodes agree. No name is resolved, and no other file is read.

Source: docs/compatibility.md, "Validation of corosync.conf".
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from difflib import get_close_matches
from functools import lru_cache
from itertools import chain, count, islice

from pmxcfs.core.corosync_conf.parser import (
    Configuration,
    ConfProblem,
    Host,
    Node,
    Setting,
    addresses_of,
    as_number,
    excerpt,
    ip_of,
    read,
    without_inherited,
)
from pmxcfs.core.corosync_conf.timeouts import timeouts_of
from pmxcfs.core.corosync_conf.value_rules import LINKS_MAX, value_problems

KNET_NODE_ID_END = 65536
NODES_MAX = 384
KEY_BYTES_MIN = 128
PROBLEMS_MAX = 100
"""The most problems to collect per validation stage, so that a huge file is refused quickly."""

_LINK_KEYS = frozenset(
    {
        *("bindnetaddr", "mcastaddr", "broadcast", "mcastport", "ttl"),
        *("knet_link_priority", "knet_ping_interval", "knet_ping_timeout", "knet_ping_precision"),
        *("knet_pong_count", "knet_transport"),
    }
)

_INVALID_HOST_NAME = re.compile(r"[0-9.]*|.*[\s,;:/#\[\]\"'].*")
"""Matches a mistyped IP address, or one with a prefix length, a port, quotes or a comment."""

_FATAL_RANGES = {
    "totem.netmtu": (range(1, 91), range(2_000_000, 2**32)),
    "totem.window_size": (range(17_000, 2**31),),
}
"""Values with which corosync crashes or forms no ring, since its buffers have fixed sizes."""

TIMEOUT_MS_MIN = 30
HOLD_MS_MIN = 14


def problems(text: bytes, in_use: bytes = b"") -> list[ConfProblem]:
    """Return the fatal problems of a corosync.conf, sorted by line number.

    Args:
        text: the content to validate. Parsing stops at the first syntax error.
        in_use: the host's current configuration. Its problems are not reported, since the cluster
            evidently runs despite them, and other lines must remain editable.
    """
    known = [*chain(*_problems_by_stage(in_use))] if in_use else []
    new = (without_inherited(stage, text, known, in_use) for stage in _problems_by_stage(text))
    return next(filter(None, new), [])


@lru_cache(maxsize=4)
def _problems_by_stage(text: bytes) -> list[list[ConfProblem]]:
    """Return the problems of a corosync.conf, in one group for each stage of the validation.

    They are grouped because a problem from a later stage may be only a consequence of one from an
    earlier stage.
    """
    found = read(text)
    if isinstance(found, ConfProblem):
        return [[found]]
    if len(found.nodes) > NODES_MAX:
        sentence = f"there are {len(found.nodes)} nodes"
        return [[ConfProblem(None, sentence, f"list at most {NODES_MAX}, corosync's limit")]]
    stages = (
        value_problems(found),
        chain(_check_totem(found), _check_nodes(found)),
        chain(_check_links(found), _check_timing(found), _check_quorum(found)),
    )
    return [[*islice(stage, PROBLEMS_MAX)] for stage in stages]


# The totem section.


def _check_totem(configuration: Configuration) -> Iterator[ConfProblem]:
    totem = next((each for each in configuration.root.sections if each.path == "totem"), None)
    if totem is None:
        yield ConfProblem(
            None, "there is no totem section", "write `totem {`, `version: 2` and `}`"
        )
        return
    if configuration.number("totem.version") != 2:
        line = configuration.line("totem.version") or _misspelling_line("version", totem.settings)
        sentence = "the version in totem { } is not 2"
        yield ConfProblem(line or totem.line, sentence, "write `version: 2` in totem { }")
    for path, ranges in _FATAL_RANGES.items():
        if any(configuration.number(path) in each for each in ranges):
            setting = configuration.settings[path]
            sentence = f"corosync crashes or hangs with {setting.key}: {excerpt(setting.value)}"
            yield ConfProblem(setting.line, sentence, "delete this line")
    key = configuration.settings.get("totem.key")
    is_key_used = configuration.is_encrypted and "totem.keyfile" not in configuration.settings
    if key and is_key_used and len(key.value.encode(errors="surrogateescape")) < KEY_BYTES_MIN - 1:
        sentence = f"the encryption key has fewer than {KEY_BYTES_MIN - 1} characters"
        yield ConfProblem(
            key.line, sentence, "delete this line, and create a key file with corosync-keygen"
        )
    cipher, digest = configuration.encryption
    if cipher != "none" and digest == "none":
        line = configuration.line("totem.crypto_cipher") or totem.line
        yield ConfProblem(
            line, "a crypto_cipher needs a crypto_hash", "write `crypto_hash: sha256`"
        )
    if configuration.transport != "knet" and configuration.is_encrypted:
        line = configuration.settings["totem.transport"].line
        sentence = "only the knet transport supports encryption"
        yield ConfProblem(
            line, sentence, "write `transport: knet`, or remove crypto_cipher and crypto_hash"
        )


def _misspelling_line(key: str, settings: Sequence[Setting]) -> int | None:
    """Return the line number of a likely misspelling of ``key``, if there is one."""
    lines = {setting.key.lower(): setting.line for setting in reversed(settings)}
    near = get_close_matches(key, lines, n=1, cutoff=0.75)
    return lines[near[0]] if near else None


# The node list.


def _check_nodes(configuration: Configuration) -> Iterator[ConfProblem]:
    nodes = configuration.nodes
    if not nodes:
        remedy = (
            "add a nodelist { } with one node { } per host, each with name, nodeid and ring0_addr"
        )
        yield ConfProblem(None, "there is no nodelist", remedy)
        return
    kept = {each for host in configuration.hosts for each in host.addresses}
    for node in (node for listed in configuration.node_lists for node in listed.values()):
        own = [*addresses_of(node).values()]
        if (
            own
            and "name" in node
            and not configuration.host(node["name"].value)
            and own[0].value not in kept
        ):
            sentence = f"a second nodelist replaces {_label(node)}"
            yield ConfProblem(own[0].line, sentence, "put all nodes in a single nodelist { }")
    for node, host in zip(nodes, configuration.hosts, strict=True):
        yield from _check_node(node, host, configuration)
    yield from _check_duplicates(configuration)


def _check_node(node: Node, host: Host, configuration: Configuration) -> Iterator[ConfProblem]:
    line = min(each.line for each in node.values())
    label = _label(node)
    addresses = addresses_of(node)
    has_network = "bindnetaddr" in configuration.links.get(0, {})
    if not addresses and not (configuration.transport == "udp" and has_network):
        line = _misspelling_line("ring0_addr", [*node.values()]) or line
        yield ConfProblem(
            line, f"{label} has no address", "write `ring0_addr: ADDRESS` in that node's section"
        )
    for link, address in addresses.items():
        if link >= LINKS_MAX:
            sentence = (
                f"there can be at most {LINKS_MAX} links, from ring0_addr to "
                f"ring{LINKS_MAX - 1}_addr"
            )
            yield ConfProblem(address.line, sentence, "use a lower number")
        yield from _check_address(address, configuration)
    is_knet = configuration.transport == "knet"
    if not host.node_id and (is_knet or 6 in map(_ip_version, host.addresses)):
        written = (
            node["nodeid"].line
            if "nodeid" in node
            else _misspelling_line("nodeid", [*node.values()])
        )
        remedy = f"write `nodeid: {_free_id(configuration)}` in that node's section"
        yield ConfProblem(written or line, f"{label} has no nodeid", remedy)
    elif is_knet and host.node_id >= KNET_NODE_ID_END:
        sentence = f"nodeid {host.node_id} is higher than the maximum of {KNET_NODE_ID_END - 1}"
        remedy = f"write `nodeid: {_free_id(configuration)}`"
        yield ConfProblem(node["nodeid"].line, sentence, remedy)


def _free_id(configuration: Configuration) -> int:
    ids = {host.node_id for host in configuration.hosts}
    return next(number for number in count(1) if number not in ids)


def _label(node: Node) -> str:
    """Return the name of a node for use in a message."""
    known = node.get("name") or node.get("ring0_addr") or node.get("nodeid")
    return "a node" if known is None else f"node {excerpt(known.value)}"


def _ip_version(address: str) -> int | None:
    """Return the IP version (4 or 6) of a literal address, or None for a host name."""
    literal = ip_of(address)
    return None if literal is None else literal.version


def _check_address(setting: Setting, configuration: Configuration) -> Iterator[ConfProblem]:
    """Report a node's ringN_addr if it is malformed, or has the wrong IP version.

    With several nodes, also report loopback, multicast and unspecified (0.0.0.0) addresses.
    """
    value = excerpt(setting.value)
    address = ip_of(setting.value)
    default = "ipv4" if configuration.transport == "udp" else ""
    family = configuration.value("totem.ip_version") or default
    remedy = f"write `{setting.key}: ADDRESS`, with the host's own address"
    if address is None:
        if _INVALID_HOST_NAME.fullmatch(setting.value):
            sentence = f"`{value}` is neither an IP address nor a host name"
            yield ConfProblem(setting.line, sentence, remedy)
    elif address.is_loopback or address.is_unspecified or address.is_multicast:
        if len(configuration.hosts) > 1:
            yield ConfProblem(setting.line, f"other nodes cannot reach {value}", remedy)
    elif family in ("ipv4", "ipv6") and family != f"ipv{address.version}":
        sentence = f"{value} is an IPv{address.version} address, but ip_version is {family}"
        if not _has_family(configuration.hosts, setting.key, int(family[-1])):
            remedy = "write `ip_version: ipv4-6` in totem { }, which allows both IPv4 and IPv6"
        yield ConfProblem(setting.line, sentence, remedy)


def _has_family(hosts: Sequence[Host], key: str, version: int) -> bool:
    """Whether some host has an address of this IP version in ``key``, such as ring0_addr."""
    link = int(key.removeprefix("ring").removesuffix("_addr"))
    return any(_ip_version(host.by_link.get(link, "")) == version for host in hosts)


def _check_duplicates(configuration: Configuration) -> Iterator[ConfProblem]:
    """Report duplicate node ids and addresses."""
    owners: dict[tuple[str, object], Node] = {}
    for node, host in zip(configuration.nodes, configuration.hosts, strict=True):
        own: dict[tuple[str, object], Setting] = {
            ("address", ip_of(each.value) or each.value.lower()): each
            for each in addresses_of(node).values()
        }
        if host.node_id:
            own["nodeid", host.node_id] = node["nodeid"]
        for what, setting in own.items():
            other = owners.setdefault(what, node)
            if other is not node:
                sentence = f"{what[0]} {excerpt(setting.value)} is also used by {_label(other)}"
                unused = _free_id(configuration) if what[0] == "nodeid" else "ADDRESS"
                yield ConfProblem(setting.line, sentence, f"write `{setting.key}: {unused}`")


# Links between the nodes.


def _check_links(configuration: Configuration) -> Iterator[ConfProblem]:
    nodes, transport = configuration.nodes, configuration.transport
    links = {link for node in nodes for link in addresses_of(node) if link < LINKS_MAX}
    for node in nodes:
        line = min(each.line for each in node.values())
        if transport != "udp":
            for link in sorted(links - set(addresses_of(node))):
                sentence = f"{_label(node)} has no ring{link}_addr, but other nodes have one"
                yield ConfProblem(
                    line, sentence, f"write `ring{link}_addr: ADDRESS` in that node's section"
                )
        if len(links) > 1 and "name" not in node:
            sentence = f"{_label(node)} has no name, but names are required with multiple links"
            yield ConfProblem(line, sentence, "write `name: HOST` in that node's section")
    for link in sorted(links):
        yield from _check_families([addresses_of(node).get(link) for node in nodes])
    if transport != "knet" and len(links) > 1:
        line = min(
            addresses_of(node)[link].line for node in nodes for link in addresses_of(node) if link
        )
        yield ConfProblem(
            line, f"the {transport} transport can only use one link", "write `transport: knet`"
        )
    if transport == "udp" and not (
        configuration.value("totem.cluster_name")
        or {"mcastaddr", "broadcast"} & configuration.links.get(0, {}).keys()
    ):
        line = configuration.settings["totem.transport"].line
        yield ConfProblem(
            line,
            "the udp transport needs a cluster_name",
            "write `cluster_name: NAME` in totem { }",
        )
    for link, settings in configuration.links.items():
        known = [each for key, each in settings.items() if key in _LINK_KEYS]
        if transport == "udp":
            known = [each for each in known if each.key == "bindnetaddr"]
        if known and links and link not in links:
            sentence = f"interface {{ }} configures link {link}, but no node has a ring{link}_addr"
            yield ConfProblem(known[0].line, sentence, "delete that interface { }")
        yield from _check_link(settings, transport)


def _check_families(addresses: Sequence[Setting | None]) -> Iterator[ConfProblem]:
    """Report a link with both IPv4 and IPv6 addresses."""
    known = [(each, ip_of(each.value)) for each in addresses if each is not None]
    versions = [(each, ip.version) for each, ip in known if ip is not None]
    for setting, version in versions[1:]:
        if version != versions[0][1]:
            sentence = f"{setting.value} is IPv{version}, but {versions[0][0].value} is not"
            yield ConfProblem(
                setting.line, sentence, "use the same IP version for all addresses of a link"
            )


def _check_link(settings: Mapping[str, Setting], transport: str) -> Iterator[ConfProblem]:
    ttl, priority = settings.get("ttl"), settings.get("knet_link_priority")
    if ttl is not None and transport != "udp" and as_number(ttl.value) != 1:
        yield ConfProblem(
            ttl.line, f"the {transport} transport does not support ttl", "delete this line"
        )
    if priority is not None and transport != "knet" and as_number(priority.value) != 1:
        yield ConfProblem(
            priority.line,
            f"the {transport} transport does not support link priorities",
            "delete this line",
        )


# Timeouts of the totem protocol, all in milliseconds.


def _check_timing(configuration: Configuration) -> Iterator[ConfProblem]:
    times_ms = timeouts_of(configuration)
    minimums_ms = {"hold": HOLD_MS_MIN, "consensus": max(TIMEOUT_MS_MIN, times_ms["join"])}
    for key, value_ms in times_ms.items():
        least_ms = minimums_ms.get(key, TIMEOUT_MS_MIN)
        if value_ms < least_ms:
            own = configuration.line(f"totem.{key}")
            sentence = f"{key} is {value_ms} ms, but corosync needs at least {least_ms} ms"
            remedy = (
                f"write `{key}: {least_ms}` or more"
                if own and key != "token"
                else "increase `token`, which is in milliseconds"
            )
            yield ConfProblem(own or configuration.line("totem.token"), sentence, remedy)
            return  # the remaining timeouts may be derived from this one
    if configuration.number("totem.token_warning") > 100:
        line = configuration.line("totem.token_warning")
        yield ConfProblem(line, "token_warning is a percentage", "use a number from 0 to 100")


# Quorum and votes.


def _check_quorum(configuration: Configuration) -> Iterator[ConfProblem]:
    def is_on(key: str) -> bool:
        return bool(configuration.number(f"quorum.{key}"))

    def line(key: str) -> int | None:
        return configuration.line(f"quorum.{key}")

    if "quorum.provider" not in configuration.settings:
        quorum = [each for each in configuration.root.sections if each.path == "quorum"]
        where = (
            _misspelling_line("provider", quorum[0].settings) or quorum[0].line if quorum else None
        )
        remedy = "write `provider: corosync_votequorum` in quorum { }"
        yield ConfProblem(
            where, "there is no quorum provider, so no node would be writable", remedy
        )
        return
    votes = [host.votes for host in configuration.hosts]
    expected = configuration.number("quorum.expected_votes")
    if configuration.has_device:
        for key in ("two_node", "last_man_standing", "auto_tie_breaker", "allow_downscale"):
            if is_on(key):
                yield ConfProblem(
                    line(key), f"{key} cannot be combined with a quorum device", "delete this line"
                )
        device = configuration.settings.get("quorum.device.votes")
        device_votes = configuration.number("quorum.device.votes")
        if device is None and (expected or sum(votes) != len(votes)):
            sentence = (
                "the quorum device needs `votes` to be set explicitly, because this file sets "
                "expected_votes or custom quorum_votes"
            )
            yield ConfProblem(line("device.model"), sentence, "write `votes: 1` in device { }")
        elif device is not None and device_votes and expected and expected - device_votes < 2:
            sentence = (
                "the quorum device has too many votes: expected_votes must be at least 2 higher "
                "than the device's votes"
            )
            yield ConfProblem(device.line, sentence, "delete the line `expected_votes`")
    elif (
        sum(votes) % 2
        and all(map(is_on, ("auto_tie_breaker", "last_man_standing")))
        and not any(map(is_on, ("wait_for_all", "two_node")))
    ):
        sentence = "auto_tie_breaker and last_man_standing conflict if the total vote count is odd"
        yield ConfProblem(line("last_man_standing"), sentence, "delete this line")
    if votes and not any(votes) and not configuration.device_votes:
        where = configuration.nodes[0]["quorum_votes"].line
        yield ConfProblem(where, "no node has a vote", "write `quorum_votes: 1`")
    if not any(map(is_on, ("auto_tie_breaker", "allow_downscale", "expected_votes_tracking"))):
        yield from _check_expected_votes(configuration, sum(votes), expected)


def _check_expected_votes(
    configuration: Configuration, votes: int, expected: int
) -> Iterator[ConfProblem]:
    """Report an expected_votes so high that even all nodes together have no quorum.

    The caller has already read two numbers from ``configuration``: ``votes``, the sum of the nodes'
    votes, and ``expected``, the value of expected_votes.
    """
    setting = configuration.settings.get("quorum.expected_votes")
    votes += configuration.number("quorum.device.votes")
    needs_all = configuration.number("quorum.wait_for_all", configuration.number("quorum.two_node"))
    if setting is None or expected <= votes:
        return
    needed = 1 if configuration.number("quorum.two_node") else (expected + 2) // 2
    if needs_all or needed > votes:
        sentence = f"all nodes together have {votes} votes, too few for expected_votes: {expected}"
        yield ConfProblem(
            setting.line,
            sentence,
            "delete this line, so that corosync computes expected_votes from the nodes' votes",
        )
