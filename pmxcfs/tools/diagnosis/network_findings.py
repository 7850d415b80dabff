"""Diagnoses the cluster network: why a node is unreachable, and which links are unreliable."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.corosync.statistics import Link
from pmxcfs.tools.diagnosis.conf_findings import HOST_CONF, KEY, LOGS
from pmxcfs.tools.diagnosis.corosync_findings import removal_commands
from pmxcfs.tools.diagnosis.network import RECENT_S, STRUGGLE_S, Network
from pmxcfs.tools.output import format_time, join_words, plural
from pmxcfs.tools.status.cluster_view import quote_argument

ONGOING_S: Final = 10
"""A fault that corosync logs continuously has ended if its last line is older than this."""

UNSTABLE_S: Final = 300
FAILURES_MIN: Final = 4
"""So many failures of one node or link within ``UNSTABLE_S`` are a warning, and later a notice."""

STUCK_S: Final = 3
LOSSY_SECONDS_MIN: Final = 20
"""Retransmissions in so many different seconds within ``UNSTABLE_S`` are more than a burst."""

_RETRANSMIT: Final = r"Retransmit List: (\w+)"
_CHECK_HARDWARE: Final = (
    "check cables and switch ports, and whether backups, migrations or storage saturate the link"
)


def network_faults(status: NodeReport, network: Network) -> Iterator[Advice]:
    """Yield the faults that cut nodes off or stop messages now. Other findings follow from them."""
    down = [link for link in network.links if not link.is_up]
    faults = [
        *_check_interfaces(status, network, down),
        *_check_key(status, network, down),
        *_check_firewalls(status, network),
        *_check_routes(status, network),
    ]
    yield from faults or _check_ignored(status, network)
    yield from [*_check_congestion(network), *_check_partial_connectivity(status, network)] or (
        _check_stuck_messages(status, network)
    )


def network_concerns(status: NodeReport, network: Network) -> Iterator[Advice]:
    """Yield warnings about a network that still works, or works again."""
    yield from _check_stability(status, network, UNSTABLE_S)
    yield from _check_redundancy(status, network)
    yield from _check_mtu(status, network)
    if network.logged(_RETRANSMIT, 3 * ONGOING_S):
        yield from _check_retransmissions(network, LOSSY_SECONDS_MIN)


def network_notices(status: NodeReport, network: Network) -> Iterator[Advice]:
    """Yield trouble that is older or milder than that of ``network_concerns``."""
    for advice in (
        *_check_stability(status, network, RECENT_S),
        *_check_retransmissions(network, LOSSY_SECONDS_MIN // 4),
    ):
        # The evidence alone: it does not justify the verdict before the colon.
        yield Unclassified(
            advice.code, f"earlier, {advice.sentence.partition(': ')[2]}", (), (LOGS,)
        )


def peer_name(status: NodeReport, node_id: int) -> str:
    """Return the name of a node, or else its id."""
    names = (member["name"] for member in status["members"] if member["node_id"] == node_id)
    return next(names, f"node {node_id}")


def _peers(status: NodeReport, links: Iterable[Link]) -> list[str]:
    return list(dict.fromkeys(peer_name(status, link.node_id) for link in links))


def _describe(status: NodeReport, links: Sequence[Link]) -> str:
    """Name links as in "link 1 to node2 and node3"."""
    by_number = defaultdict(list)
    for link in links:
        by_number[link.number].append(link)
    return ", and ".join(
        f"link {number} to {join_words(_peers(status, by_number[number]))}"
        for number in sorted(by_number)
    )


def _pings(network: Network, links: Iterable[Link], options: str = "-c 3") -> list[str]:
    addresses = filter(None, (network.address(link.node_id, link.number) for link in links))
    return [f"ping {options} {quote_argument(address)}" for address in addresses]


def _ask_peers(status: NodeReport, links: Iterable[Link]) -> tuple[str, ...]:
    return tuple(f"ssh {quote_argument(name)} pmxcfs-ctl explain" for name in _peers(status, links))


def _check_interfaces(
    status: NodeReport, network: Network, down: Sequence[Link]
) -> Iterator[Advice]:
    for number in sorted({link.number for link in down}):
        if (interface := network.interface(status["node_id"], number)) and interface.is_down:
            name = interface.name
            yield Unclassified(
                "interface-down",
                f"the interface {name}, which carries corosync's link {number}, is down",
                ("if it shows NO-CARRIER, check its cable and its switch port",),
                (f"ip link show {quote_argument(name)}", f"ip link set {quote_argument(name)} up"),
            )


def _check_key(status: NodeReport, network: Network, down: Sequence[Link]) -> Iterator[Advice]:
    errors = network.logged(
        r"decrypt packet from \[?(\S+?)\]?:\d+ |Digest does not match", ONGOING_S
    )
    senders = {match[1] for _, match in errors if match[1]}  # older versions of knet name none
    links = [link for link in down if network.address(link.node_id, link.number) in senders]
    if not down or not errors or (senders and not links):
        return
    names = _peers(status, links or down)
    peers, restart = [*map(quote_argument, names)], "systemctl restart corosync"
    commands = [f"sha256sum {KEY}", *(f"ssh {peer} sha256sum {KEY}" for peer in peers)]
    if status["quorum"]["quorate"]:
        commands += [f"scp {KEY} {peer}:{KEY} && ssh {peer} {restart}" for peer in peers]
    else:
        commands.append(f"scp {peers[0]}:{KEY} {KEY} && {restart}")
    yield Unclassified(
        "wrong-key",
        f"corosync cannot decrypt the packets of {join_words(names, 'and' if links else 'or')}: "
        "the nodes use different keys",
        (f"if the keys are equal, compare secauth and the crypto settings in {HOST_CONF}",),
        tuple(commands),
    )


def _check_firewalls(status: NodeReport, network: Network) -> Iterator[Advice]:
    if blocks := [block for each in network.blocks.values() for block in each]:
        yield Unclassified(
            "firewall",
            "a firewall rule on this host drops corosync's packets on "
            f"{_describe(status, [*network.blocks])}",
            (
                *dict.fromkeys(block.rule for block in blocks),
                "also correct the firewall's configuration, or its next reload undoes the repair",
            ),
            tuple(dict.fromkeys(block.command for block in blocks)),
        )
    elif links := [link for link in network.one_way if link not in network.misrouted]:
        ports = join_words(sorted({str(network.port(link.number)) for link in links}))
        yield Unclassified(
            "one-way",
            f"{_describe(status, links)} works in one direction only: heartbeats arrive here, but "
            "this node's get no answer",
            (
                f"corosync runs there, so either a firewall drops UDP port {ports} to it, or "
                "another host has its address",
            ),
            _ask_peers(status, links),
        )


def _check_routes(status: NodeReport, network: Network) -> Iterator[Advice]:
    if blocks := network.misrouted.values():
        first, *others = dict.fromkeys(block.rule for block in blocks)
        yield Unclassified(
            "misrouted",
            f"this host misroutes corosync's {_describe(status, [*network.misrouted])}: {first}",
            (*others, "also correct /etc/network/interfaces, or the program that has set this"),
            tuple(dict.fromkeys(block.command for block in blocks)),
        )


def _check_ignored(status: NodeReport, network: Network) -> Iterator[Advice]:
    if not network.ignored or any(link.received_pings for link in network.links):
        return
    names = _peers(status, network.ignored)
    yield Unclassified(
        "ignored",
        f"corosync's packets are ignored by {join_words(names)}: this host was removed from the "
        "cluster, its corosync.conf is outdated, or a firewall drops them",
        ("the network reaches them, but corosync has received nothing since it started",),
        (
            f"ssh {quote_argument(names[0])} cat {HOST_CONF} | diff - {HOST_CONF}",
            *removal_commands(status, names[0]),
            f"ssh {quote_argument(names[0])} pmxcfs-ctl explain",
        ),
    )


def _check_congestion(network: Network) -> Iterator[Advice]:
    for cause, command in network.congestion:
        yield Unclassified(
            "congested",
            f"this host drops corosync's packets before it sends them: {cause}",
            ("pause backups and migrations. Restarting corosync or pmxcfs does not help",),
            ("tc -s qdisc", command),
        )


def _check_partial_connectivity(status: NodeReport, network: Network) -> Iterator[Advice]:
    """Report that corosync forms one membership repeatedly, as some members hear an outsider."""
    formed = network.logged(r"was formed\. Members(.*)", 2 * STRUGGLE_S)
    listed = network.logged(r"Sync members\[\d+\]:(.*)", STRUGGLE_S)
    inside = {int(word) for _, match in listed[-1:] for word in match[1].split()}
    outside = {each["node_id"]: each for each in status["members"] if each["node_id"] not in inside}
    heard = [link for link in network.links if link.is_up and link.node_id in outside]
    count = 1 if heard else 2  # a lost token alone can cause one repetition
    if not (inside and outside) or [each[1].strip() for _, each in formed[-count:]] != [""] * count:
        return
    names = [each["name"] for each in outside.values()]
    outside_votes = sum(each["votes"] for each in outside.values())
    is_majority = 2 * outside_votes < sum(each["votes"] for each in status["members"])
    places = [f"ssh {quote_argument(name)} " for name in names] if is_majority else []
    yield Unclassified(
        "partial-connectivity",
        f"corosync keeps forming the same membership, without {join_words(names)}: probably a node "
        "reaches only some of the others",
        (
            *([f"{_describe(status, heard)} is up"] if heard else []),
            "this can block all nodes, so that HA resets them all. Repair the network at once, or "
            "stop corosync on the nodes outside of the majority: HA then resets only those",
        ),
        (
            *(f"ssh {quote_argument(name)} pmxcfs-ctl explain" for name in names),
            *(
                f"{each}systemctl stop corosync   # unless it is repaired at once"
                for each in places
            ),
        ),
    )


def _check_stuck_messages(status: NodeReport, network: Network) -> Iterator[Advice]:
    """Report that messages do not arrive, although small packets such as the token do."""
    if network.statistics is None or network.statistics.token_age_s > 1:
        return
    resent = network.logged(_RETRANSMIT, ONGOING_S)
    times = [time_s for time_s, match in resent if match[1] == resent[-1][1][1]]
    is_resending = bool(times) and times[0] + STUCK_S <= times[-1] >= network.now_s - STUCK_S
    # The node that lacks a message logs nothing.
    is_waiting = any(wait["who"] == "query" for wait in status["waits"]) and not network.logged(
        r"Token has not|A processor failed|new membership|not scheduled|is down", 2 * ONGOING_S
    )
    if is_resending or is_waiting:
        yield _mtu_advice(
            "corosync's small packets pass, but a message does not reach all nodes: large frames "
            "are probably dropped (MTU)",
            status,
            network,
            [link for link in network.links if link.is_up],
        )


def _check_mtu(status: NodeReport, network: Network) -> Iterator[Advice]:
    overhead_bytes_max = 200  # of IP, UDP, knet and its encryption
    links = [
        link
        for link in network.links
        for _, match in network.logged(_mtu_warning(link))[-1:]
        if link.is_up and link.mtu_bytes < int(match[1]) - overhead_bytes_max
    ]
    if links:
        sentence = f"{_describe(status, links)} drops large frames: the MTU differs along the path"
        yield _mtu_advice(sentence, status, network, links)


def _mtu_warning(link: Link) -> str:
    return rf"reporting MTU: (\d+) bytes for host {link.node_id} link {link.number} "


def _mtu_advice(
    sentence: str, status: NodeReport, network: Network, links: Sequence[Link]
) -> Advice:
    commands = [
        "ip link",
        *(f"ssh {quote_argument(name)} ip link" for name in _peers(status, links)),
    ]
    own_mtus = {}
    for link in links:
        sizes = [int(match[1]) for _, match in network.logged(_mtu_warning(link))]
        if own := network.interface(status["node_id"], link.number):
            own_mtus[link.number] = f"{own.name} (link {link.number}) has MTU {own.mtu_bytes} here"
            sizes.append(own.mtu_bytes)
        headers = 48 if ":" in network.address(link.node_id, link.number) else 28
        size = max(1500, link.mtu_bytes, *sizes) - headers
        commands += _pings(network, [link], f"-c 3 -M do -s {size}")
    details = (
        *own_mtus.values(),
        "where the ping below fails, give the interfaces, bridges and switch ports one MTU",
        "if it fails only at times, the link loses packets. Restarting pmxcfs does not help",
    )
    return Unclassified("mtu", sentence, details, tuple(commands))


def _check_redundancy(status: NodeReport, network: Network) -> Iterator[Advice]:
    """Report dead links to nodes that another link still reaches."""
    reached = {link.node_id for link in network.links if link.is_up}
    reached &= {member["node_id"] for member in status["members"] if member["in_ring"]}
    is_settled = not network.logged("Members joined", STUCK_S)  # links come up one by one
    down = [link for link in network.links if not link.is_up and link.node_id in reached]
    if down and is_settled:
        times = [time_s for link in down if (time_s := network.down_since_s(link))]
        since = f"has been down since {format_time(max(times))}" if times else "is down"
        ports = join_words(sorted({str(network.port(link.number)) for link in down}))
        yield Unclassified(
            "link-down",
            f"corosync's {_describe(status, down)} {since}",
            (
                "another link carries the traffic; if the last one fails, the node is cut off",
                f"check the cable, the switch, the addresses, and that UDP port {ports} is open",
            ),
            ("corosync-cfgtool -n", *_pings(network, down), *_ask_peers(status, down)),
        )


def _check_stability(status: NodeReport, network: Network, within_s: int) -> Iterator[Advice]:
    def repeated(times: list[float]) -> str:
        times = [time_s for time_s in times if time_s >= network.now_s - within_s]
        if len(times) < FAILURES_MIN:
            return ""
        return f"{len(times)} times from {format_time(times[0])} to {format_time(times[-1])[11:]}"

    events = [
        f"this node lost contact with {member['name']} {when}"
        for member in status["members"]
        if (when := repeated(network.dropouts(member["node_id"])))
    ]
    links = {link: when for link in network.links if (when := repeated(network.losses(link)))}
    events += [f"{_describe(status, [link])} went down {when}" for link, when in links.items()]
    if not events:
        return
    subject, hint = "the cluster network is unstable", _CHECK_HARDWARE
    if when := repeated([time_s for time_s, _ in network.logged("was not scheduled")]):
        subject, hint = (
            "this host stalls",
            f"corosync was not scheduled {when}: check load and swap",
        )
    yield Unclassified(
        "unstable",
        f"{subject}: {events[0]}",
        (*events[1:], hint, "if all nodes name the same one, run pmxcfs-ctl explain there"),
        ("ip -s link", *_pings(network, links, "-q -c 100 -i 0.1"), LOGS),
    )


def _check_retransmissions(network: Network, seconds_min: int) -> Iterator[Advice]:
    seconds = {int(time_s) for time_s, _ in network.logged(_RETRANSMIT, UNSTABLE_S)}
    if len(seconds) >= seconds_min:
        yield Unclassified(
            "retransmissions",
            f"the cluster network loses packets: corosync resent messages in "
            f"{plural(len(seconds), 'second')} of the last 5 minutes, until "
            f"{format_time(max(seconds))}",
            (_CHECK_HARDWARE,),
            ("ip -s link", *_pings(network, network.links, "-q -c 100 -i 0.1")),
        )
