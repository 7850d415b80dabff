"""Diagnoses the cluster network: why a node is unreachable, and which links are unreliable."""

import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address, ip_interface
from typing import Final

from pmxcfs.core.advice import Advice, Condition, Recipe
from pmxcfs.core.corosync.statistics import Link
from pmxcfs.core.corosync_conf.parser import ip_of
from pmxcfs.core.terminal.output import format_time, join_words, plural, quote_argument
from pmxcfs.tools.explain.facts import (
    COROSYNC_LOGS,
    HOST_CONF,
    PEERS_MAX,
    RECENT_S,
    Facts,
    Network,
)
from pmxcfs.tools.explain.firewall import LISTINGS, Flow, dropping_rules

ONGOING_S: Final = 10
"""A fault that corosync logs continuously has ended if its last line is older than this."""

STRUGGLE_S: Final = 40
UNSTABLE_S: Final = 300
FAILURES_MIN: Final = 4
"""So many failures of one node or link within ``UNSTABLE_S`` are a warning, and later a notice."""

STUCK_S: Final = 3
LOSSY_SECONDS_MIN: Final = 20
"""Retransmissions in so many different seconds within ``UNSTABLE_S`` are more than a burst."""

_RETRANSMIT: Final = r"Retransmit List: (\w+)"
_SHAPERS: Final = ("tbf", "htb", "hfsc", "cake", "netem")
_CHECK_HARDWARE: Final = (
    "check cables and switch ports, and whether backups, migrations or storage saturate the link"
)


def link_evidence(facts: Facts) -> list[str]:
    """Return what is known about the links, for a finding whose cause is unknown."""
    links = facts.network.links or facts.suspect_links
    interfaces = {link.number: each for link in links if (each := facts.interface(link))}
    lines = [
        f"{each.name} (link {n}) has MTU {each.mtu_bytes} here" for n, each in interfaces.items()
    ]
    return [*lines, *silence_evidence(facts)]


def silence_evidence(facts: Facts) -> list[str]:
    """Return what is known about links that are down. No MTU is too small for their heartbeats."""
    silent = [link for link in facts.network.links if not link.received_pings + link.received_pongs]
    lines = [*_gateways(facts), *resolved_names(facts)]
    if silent:
        lines.append(f"nothing has arrived on {_describe(facts, silent)} since corosync started")
    return lines


def resolved_names(facts: Facts) -> list[str]:
    """Say which addresses the names of unreachable peers have."""
    network = facts.network
    names = (network.address(link.node_id, link.number) for link in facts.suspect_links)
    return [
        f"{name} resolves to {join_words(network.resolved[name])} here"
        for name in names
        if network.resolved.get(name)
    ][:PEERS_MAX]


def _gateways(facts: Facts) -> list[str]:
    return [
        f"packets to {peer} are routed through the gateway {route.gateway} on {route.interface}"
        for peer, route in facts.network.routes.items()
        if route.gateway
    ][:PEERS_MAX]


def link_checks(facts: Facts, links: Sequence[Link]) -> tuple[str, ...]:
    """Return pings that show whether the smallest and the largest frames pass some links."""
    return (*_pings(facts, links, "-c 3"), *_large_pings(facts, links))


def _large_pings(facts: Facts, links: Sequence[Link]) -> Iterator[str]:
    for link in links[:PEERS_MAX]:
        if (own := facts.interface(link)) and (link.is_up or own.mtu_bytes > 1500):
            headers = 48 if ":" in facts.ends(link)[1] else 28
            yield from _pings(facts, [link], f"-c 3 -M do -s {own.mtu_bytes - headers}")


def _peers(facts: Facts, links: Iterable[Link]) -> list[str]:
    return list(dict.fromkeys(facts.name_of(link.node_id) for link in links))


def _describe(facts: Facts, links: Sequence[Link]) -> str:
    """Name links as in "link 1 to node2 and node3"."""
    return ", and ".join(
        f"link {number} to {join_words(_peers(facts, (e for e in links if e.number == number)))}"
        for number in sorted({link.number for link in links})
    )


def _pings(facts: Facts, links: Iterable[Link], options: str = "-q -c 100 -i 0.1") -> list[str]:
    addresses = [*filter(None, (facts.ends(link)[1] for link in links))]
    return [f"ping {options} {quote_argument(each)}" for each in addresses[:PEERS_MAX]]


def _ports(facts: Facts, links: Iterable[Link]) -> str:
    return join_words(sorted({str(facts.network.ports[link.number]) for link in links}))


def unusable_names(facts: Facts) -> Iterator[Advice]:
    """Report the names in corosync.conf that keep corosync from starting, or from being reached."""
    network = facts.network
    if facts.status["quorum"]["quorate"] and facts.corosync.state != "dead":
        return
    problems = []
    for name, addresses in network.resolved.items():
        if not addresses:
            if facts.corosync.state == "dead":  # a running one has kept the address
                problems.append(f"{name} does not resolve")
        elif len(network.hosts) > 1 and all(ip_address(each).is_loopback for each in addresses):
            problems.append(f"{name} resolves to {addresses[0]}, which no other node can reach")
    if problems:
        sentence = f"corosync.conf uses host names as addresses, and on this host {problems[0]}"
        advice = Advice("ring-name", sentence, tuple(problems[1:]), ("cat /etc/hosts",))
        yield advice.leading_to(Recipe.CORRECT_NAME, seen={Condition.NAME_IS_WRONG: True})


def interface_down(facts: Facts) -> Iterator[Advice]:
    """Report that the interface of a link is switched off, or has no carrier."""
    for number, own in {link.number: facts.interface(link) for link in facts.suspect_links}.items():
        if own is None or not own.is_down:
            continue
        sentence = f"the interface {own.name}, which carries corosync's link {number}, is down"
        if "UP" in own.flags:
            hint = "it has no carrier: check its cable, its switch port, and any bond or bridge"
            yield Advice("interface-down", sentence, (hint,), ("ip -brief link",))
        else:
            fix = f"ip link set dev {shlex.quote(own.name)} up"
            yield Advice(
                "interface-down",
                sentence,
                ("the interface is administratively down on this host",),
                fix=fix,
            )


def wrong_key(facts: Facts) -> Iterator[Advice]:
    """Report peers whose packets corosync cannot decrypt."""
    pattern = r"decrypt packet from \[?(\S+?)\]?:\d+ |Digest does not match"
    errors = facts.network.logged(pattern, ONGOING_S)
    down = facts.suspect_links
    senders = {match[1] for _, match in errors if match[1]}  # older versions of knet name none
    senders |= {name for name, ips in facts.network.resolved.items() if senders & {*ips}}
    links = [link for link in down if facts.ends(link)[1] in senders]
    if not down or not errors or (senders and not links):
        return
    names = join_words(_peers(facts, links or down), "and" if links else "or")
    is_quorate = facts.status["quorum"]["quorate"]
    odd = names if is_quorate else "this node, if the others have quorum"
    advice = Advice(
        "wrong-key",
        f"corosync cannot decrypt the packets of {names}: the nodes use different keys",
        (f"the key, or the crypto settings in {HOST_CONF}, must be corrected on {odd}",),
    )
    seen = {Condition.PEER_IS_RIGHT: facts.is_majority(link.node_id for link in links)}
    yield advice if is_quorate else advice.leading_to(Recipe.COPY_COROSYNC_FILES, seen=seen)


def firewall(facts: Facts) -> Iterator[Advice]:
    """Report the rules of this host's firewall that are certain to drop a link's packets."""
    network = facts.network
    if not network.firewalls:
        return
    rules = {}
    for link in facts.suspect_links:
        own = facts.interface(link)
        flow = Flow(*facts.ends(link), network.ports[link.number], own.name if own else "")
        if dropping := dropping_rules(network.firewalls, flow):
            rules[link] = dropping
    if rules:
        tools, texts = zip(*(each for listed in rules.values() for each in listed), strict=True)
        yield Advice(
            "firewall",
            "a firewall rule on this host drops corosync's packets on "
            f"{_describe(facts, [*rules])}",
            (
                *dict.fromkeys(texts),
                f"in the firewall's configuration, accept UDP port {_ports(facts, rules)} between "
                "the nodes",
            ),
            tuple(" ".join(command) for command in LISTINGS if command[0] in tools),
        )


def misrouted(facts: Facts) -> Iterator[Advice]:
    """Report that the kernel does not send the packets of a link to its peer."""
    if reasons := {link: text for link in facts.suspect_links if (text := _detour(facts, link))}:
        first, *others = dict.fromkeys(reasons.values())
        yield Advice(
            "misrouted",
            f"this host misroutes corosync's {_describe(facts, [*reasons])}: {first}",
            (
                *others,
                "correct /etc/network/interfaces, or the program that configured this route or "
                "address",
            ),
            ("ip -brief address", "ip route"),
        )


def _detour(facts: Facts, link: Link) -> str:
    address, peer = facts.ends(link)
    own = facts.interface(link)
    route = facts.network.routes.get(peer)
    peer_ip = ip_of(peer)
    if own is None or own.is_down or route is None or peer_ip is None:
        return ""
    if twin := facts.network.interfaces.get(peer):
        return f"the peer's address {peer} is also on this host's {twin.name}"
    # With an address on a loopback or dummy, a routing daemon withdraws the route of a dead peer.
    if route.is_direct or {"LOOPBACK", "NOARP"} & {*own.flags}:
        return ""
    subnet = ip_interface(f"{address}/{own.prefix_length}")
    if not route.interface:
        return f"it has no usable route to {peer} from {subnet}"
    way = route.gateway or route.interface
    return f"it sends to {peer} through {way}, not {own.name}" if peer_ip in subnet.network else ""


def one_way(facts: Facts) -> Iterator[Advice]:
    """Report links that are down, although the peer's heartbeats arrive."""
    earlier = {(link.node_id, link.number): link for link in facts.network.earlier_links}
    links = [
        link
        for link in facts.network.links
        if (before := earlier.get((link.node_id, link.number))) and not (link.is_up or before.is_up)
        if link.received_pings > before.received_pings
        and link.received_pongs == before.received_pongs
    ]
    if links:
        yield Advice(
            "one-way",
            f"{_describe(facts, links)} works in one direction only: heartbeats arrive here, but "
            "this node's heartbeats get no answer",
            (
                "corosync is running on the peer, but packets to its UDP port "
                f"{_ports(facts, links)} are lost",
                *_gateways(facts),
            ),
            facts.on(_peers(facts, links), "pmxcfs-ctl explain"),
        )


def congested(facts: Facts) -> Iterator[Advice]:
    """Report that the send queue of a link's interface overflows."""
    for name, kind in facts.network.full_queues.items():
        cause = f"a rate limit (tc {kind}) throttles" if kind in _SHAPERS else "traffic saturates"
        yield Advice(
            "congested",
            f"this host drops corosync's packets before it sends them: {cause} {name}",
            ("pause backups and migrations. Restarting corosync or pmxcfs does not help",),
            ("tc -s qdisc",),
        )


def lost_messages(facts: Facts) -> Iterator[Advice]:
    """Report that corosync gets no message through, or cannot keep a membership."""
    network = facts.network
    links = [link for link in network.links if link.is_up] or facts.suspect_links
    resent = network.logged(_RETRANSMIT, ONGOING_S)
    times = [time_s for time_s, match in resent if match[1] == resent[-1][1][1]]
    is_stuck = bool(times) and times[0] + STUCK_S <= times[-1] >= network.now_s - STUCK_S
    if network.full_queues or facts.corosync.state == "dead":
        return
    urgency = "this can block all nodes, and HA would then reset all of them: act immediately"
    if outside := _left_out(facts):
        is_majority = facts.is_majority({host.node_id for host in network.hosts} - outside)
        names = join_words([*map(facts.name_of, sorted(outside))])
        who = f"without {names}" if is_majority else "which is a minority: suspect this node first"
        yield Advice(
            "partial-connectivity",
            f"corosync keeps forming the same membership, {who}",
            (
                "this happens if a node reaches only some of the other nodes, or loses many "
                "packets",
                urgency,
            ),
        ).leading_to(Recipe.NO_STABLE_RING, seen={Condition.ONE_IS_LEFT_OUT: is_majority})
    elif losses := _signs_of_loss(facts):
        every = network.links or links
        yield Advice(
            "packet-loss",
            "the cluster network loses packets, so corosync cannot keep a stable membership",
            (f"within {STRUGGLE_S} s, {join_words(losses)}", *link_evidence(facts), urgency),
            (*_pings(facts, every), *_large_pings(facts, every)),
            choices=(Recipe.NO_STABLE_RING,),
        )
    elif is_stuck and network.statistics and network.statistics.token_age_s <= 1:
        yield Advice(
            "mtu",
            "corosync's small packets arrive, but it keeps retransmitting one message without "
            "success: compare the MTU of all nodes and switches",
            (*link_evidence(facts), "restarting corosync or pmxcfs does not help"),
            (*link_checks(facts, links), *facts.on(_peers(facts, links), "ip link")),
        )


def _signs_of_loss(facts: Facts) -> list[str]:
    """Return the evidence of heavy packet loss. A plain outage costs one token per membership."""
    logged = partial(facts.network.logged, within_s=STRUGGLE_S)
    late = logged("Token has not been received")
    if len(late) <= max(2, len(logged("A new membership"))) or logged("was not scheduled"):
        return []
    messages = {match[1] for _, match in logged(_RETRANSMIT)}
    returns = Counter(int(match[1]) for _, match in logged(r"host: (\d+) link: \d+ is up"))
    signs = []
    if len(messages) >= FAILURES_MIN:
        signs.append(f"{len(messages)} messages were retransmitted")
    signs += [f"a link to {facts.name_of(n)} failed {c} times" for n, c in returns.items() if c > 1]
    is_ongoing = late[-1][0] >= facts.network.now_s - STRUGGLE_S / 2
    return [f"the token was late {len(late)} times", *signs] if signs and is_ongoing else []


def _left_out(facts: Facts) -> set[int]:
    """Return the nodes outside of a membership that corosync has formed again unchanged."""
    formed = facts.network.logged(r"was formed\. Members(.*)", STRUGGLE_S)
    listed = facts.network.logged(r"Sync members\[\d+\]:(.*)", STRUGGLE_S / 2)
    inside = {int(word) for _, match in listed[-1:] for word in match[1].split()}
    outside = {member["node_id"] for member in facts.peers} - inside
    is_heard = any(link.is_up and link.node_id in outside for link in facts.network.links)
    count = 1 if is_heard else 2  # a lost token alone can cause one repetition
    is_repeated = len(formed) >= count and not any(match[1].strip() for _, match in formed[-count:])
    return outside if inside and is_repeated else set()


def mtu_differs(facts: Facts) -> Iterator[Advice]:
    """Report links on which corosync has found that large frames do not pass."""
    overhead_bytes_max = 200  # of IP, UDP, knet and its encryption
    warning = r"reporting MTU: (\d+) bytes for host {0.node_id} link {0.number} "
    links = [
        link
        for link in facts.network.links
        for _, match in facts.network.logged(warning.format(link))[-1:]
        if link.is_up and link.mtu_bytes < int(match[1]) - overhead_bytes_max
    ]
    if links:
        yield Advice(
            "mtu",
            f"{_describe(facts, links)} drops large frames: the MTU differs along the path",
            (*link_evidence(facts), "set the same MTU on all interfaces, bridges and switch ports"),
            (*link_checks(facts, links), *facts.on(_peers(facts, links), "ip link")),
        )


def link_down(facts: Facts) -> Iterator[Advice]:
    """Report dead links to nodes that another link still reaches."""
    network = facts.network
    reached = {link.node_id for link in network.links if link.is_up}
    reached &= {member["node_id"] for member in facts.peers if member["in_ring"]}
    down = [link for link in network.links if not link.is_up and link.node_id in reached]
    if not down or network.logged("Members joined", STUCK_S):  # links come up one by one
        return
    event = "host: {0.node_id} link: {0.number} is (up|down)|starting up"
    last = (each for link in down for each in network.logged(event.format(link))[-1:])
    times = [time_s for time_s, match in last if match[1] == "down"]
    since = f"has been down since {format_time(max(times))}" if times else "is down"
    yield Advice(
        "link-down",
        f"corosync's {_describe(facts, down)} {since}",
        (
            "another link carries the traffic; if the last one fails, the node is cut off",
            *silence_evidence(facts),
            f"check the cable, the switch, the addresses, and UDP port {_ports(facts, down)}",
        ),
        (*link_checks(facts, down), *facts.on(_peers(facts, down), "pmxcfs-ctl explain")),
    )


def unstable(facts: Facts) -> Iterator[Advice]:
    """Report nodes and links that have failed repeatedly within the last minutes."""
    if not (events := _failures(facts, UNSTABLE_S)):
        return
    subject = "the cluster network is unstable"
    hint = _CHECK_HARDWARE
    stalls = [time_s for time_s, _ in facts.network.logged("was not scheduled")]
    if when := _repeated(facts.network, stalls, UNSTABLE_S):
        subject = "this host stalls"
        hint = f"corosync was not scheduled {when}: check the CPU load and swap usage"
    yield Advice(
        "unstable",
        f"{subject}: {events[0]}",
        (*events[1:], hint, "if all nodes report the same peer, check that peer"),
        ("ip -s link", *_pings(facts, facts.network.links), COROSYNC_LOGS),
    )


def _failures(facts: Facts, within_s: int) -> list[str]:
    network = facts.network
    times = {
        f"this node lost contact with {member['name']}": network.dropouts(member["node_id"])
        for member in facts.peers
    }
    for link in network.links:
        times[f"{_describe(facts, [link])} went down"] = _losses(network, link)
    events = ((what, _repeated(network, each, within_s)) for what, each in times.items())
    return [f"{what} {when}" for what, when in events if when]


def _losses(network: Network, link: Link) -> list[float]:
    """Return the times at which a link went down, except after its peer had left."""
    times = []
    is_member = True
    peer = rf"(?: \d+)* {link.node_id}\b"
    pattern = rf"Members (joined|left):{peer}|host: {link.node_id} link: {link.number} is down"
    for time_s, match in network.logged(pattern):
        if match[1]:
            is_member = match[1] == "joined"
        elif is_member:
            times.append(time_s)
    return times


def _repeated(network: Network, times: list[float], within_s: int) -> str:
    times = [time_s for time_s in times if time_s >= network.now_s - within_s]
    if len(times) < FAILURES_MIN:
        return ""
    return f"{len(times)} times from {format_time(times[0])} to {format_time(times[-1])[11:]}"


def retransmissions(facts: Facts) -> Iterator[Advice]:
    """Report that corosync has been resending messages for a while, and still does."""
    network = facts.network
    if network.logged(_RETRANSMIT, 3 * ONGOING_S) and (text := _resent(network, LOSSY_SECONDS_MIN)):
        sentence = f"the cluster network loses packets: {text}"
        checks = ("ip -s link", *_pings(facts, network.links))
        yield Advice("retransmissions", sentence, (_CHECK_HARDWARE,), checks)


def _resent(network: Network, seconds_min: int) -> str:
    seconds = {int(time_s) for time_s, _ in network.logged(_RETRANSMIT, UNSTABLE_S)}
    if len(seconds) < seconds_min:
        return ""
    count = plural(len(seconds), "second")
    until = format_time(max(seconds))
    return f"corosync retransmitted messages in {count} of the last 5 minutes, until {until}"


def earlier_trouble(facts: Facts) -> Iterator[Advice]:
    """Report trouble that is older or milder than a concern."""
    if events := _failures(facts, RECENT_S):
        yield Advice("unstable", f"earlier, {events[0]}", (), (COROSYNC_LOGS,))
    if text := _resent(facts.network, LOSSY_SECONDS_MIN // 4):
        yield Advice("retransmissions", f"earlier, {text}", (), (COROSYNC_LOGS,))
