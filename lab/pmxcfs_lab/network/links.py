"""Network impairments between nodes, such as packet loss and delay, expressed as rules.

Either the kernel or the lab's own switch (`switch`) applies the rules. The effects of
several rules for the same direction of a link are combined.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from typing import Any, Protocol

import msgspec

from pmxcfs_lab.errors import LabError, did_you_mean
from pmxcfs_lab.node import control
from pmxcfs_lab.plan import LINKS_MAX, PORT_NAMES, Groups, port_number

Direction = tuple[str, str, int]
"""One direction of a link: sending node, receiving node, link number."""


@dataclass(frozen=True, slots=True)
class Quality:
    """The impairments of one direction of a link. By default there are none."""

    loss: float = 0.0  # fraction of frames that are dropped; 1 cuts the link
    delay_ms: float = 0.0  # delay added to every frame
    jitter_ms: float = 0.0  # maximum random delay added on top of that
    duplicate: float = 0.0  # fraction of frames that are delivered twice
    reorder: float = 0.0  # fraction of frames that are overtaken by later ones
    corrupt: float = 0.0  # fraction of frames with one flipped bit, which checksums detect
    rate_kbit: float = 0.0  # bandwidth in kbit/s, 0 for unlimited; a long backlog is dropped

    @property
    def is_loss_only(self) -> bool:
        """Whether there is no impairment other than packet loss."""
        return self == Quality(loss=self.loss)


CUT = Quality(loss=1.0)


ANY_LINK = -1

KNET_PORT, QNETD_PORT = 5405, 5403
COROSYNC_PORTS = (QNETD_PORT, *range(KNET_PORT, KNET_PORT + LINKS_MAX))
"""corosync's ports: that of the QDevice server, and one for each link."""


@dataclass(frozen=True, slots=True)
class Rule:
    """A link rule: impairments, such as loss or delay, of traffic from one node to another.

    The rule applies to one of the lab's networks (`link`), or by default to all of them.
    """

    from_: str
    to: str
    quality: Quality
    link: int = ANY_LINK
    port: int = 0  # if not 0, the rule only cuts the TCP and UDP traffic from and to this port


def combine(qualities: Iterable[Quality]) -> Quality:
    """Return the combined effect of several impairments that are applied in sequence."""
    whole = Quality()
    for one in qualities:
        rates = [rate for rate in (whole.rate_kbit, one.rate_kbit) if rate > 0]
        whole = Quality(
            loss=_combined_probability(whole.loss, one.loss),
            delay_ms=whole.delay_ms + one.delay_ms,
            jitter_ms=whole.jitter_ms + one.jitter_ms,
            duplicate=_combined_probability(whole.duplicate, one.duplicate),
            reorder=_combined_probability(whole.reorder, one.reorder),
            corrupt=_combined_probability(whole.corrupt, one.corrupt),
            rate_kbit=min(rates, default=0.0),
        )
    return whole


def _combined_probability(one: float, other: float) -> float:
    return 1 - (1 - one) * (1 - other)


def table(shapes: Mapping[str, Sequence[Rule]]) -> dict[Direction, Quality]:
    """Return the total impairment (loss, delay, ...) for each (sender, receiver, network).

    `shapes` holds the traffic rules of each active network fault. Rules for the same direction are
    combined. Directions without any rule are omitted, and so are rules for one port.
    """
    by_direction: dict[Direction, list[Quality]] = {}
    for rule in (rule for rules in shapes.values() for rule in rules if not rule.port):
        for link in range(LINKS_MAX) if rule.link == ANY_LINK else (rule.link,):
            by_direction.setdefault((rule.from_, rule.to, link), []).append(rule.quality)
    return {direction: combine(qualities) for direction, qualities in by_direction.items()}


def cut_ports(shapes: Mapping[str, Sequence[Rule]]) -> dict[tuple[str, str], set[int]]:
    """Return the ports that are cut for each (sender, receiver), on all networks."""
    ports: dict[tuple[str, str], set[int]] = {}
    for rule in (rule for rules in shapes.values() for rule in rules if rule.port):
        ports.setdefault((rule.from_, rule.to), set()).add(rule.port)
    return ports


def ports_named(only: str | int | None) -> tuple[int, ...]:
    """Return the ports that "corosync", "ssh", "api" or a number stands for, or 0 for None."""
    if only is None:
        return (0,)
    if only == "corosync":
        return COROSYNC_PORTS
    try:
        return (port_number(only),)
    except LabError:
        guess = did_you_mean(str(only), ["corosync", *PORT_NAMES])
        raise LabError(f'`only` takes corosync, ssh, api or a port, not "{only}".{guess}') from None


def cuts_between(groups: Groups, ports: Sequence[int] = (0,)) -> tuple[Rule, ...]:
    """Return the rules that drop all traffic between nodes of different groups, or some ports."""
    return tuple(
        Rule(one, other, CUT, port=port)
        for port in ports
        for group in groups
        for one in group
        for elsewhere in groups
        if elsewhere is not group
        for other in elsewhere
    )


def cut_pairs(
    names: Sequence[str], rules: Iterable[Rule], link_count: int
) -> list[tuple[str, str]]:
    """Return the pairs of nodes between which corosync has no link in both directions."""
    shapes = {"": list(rules)}
    cuts = {way for way, quality in table(shapes).items() if quality.loss >= 1}
    cuts |= {
        (*pair, port - KNET_PORT) for pair, ports in cut_ports(shapes).items() for port in ports
    }
    return [
        (one, other)
        for one, other in combinations(names, 2)
        if all(cuts & {(one, other, link), (other, one, link)} for link in range(link_count))
    ]


def sides(names: Sequence[str], rules: Iterable[Rule], link_count: int = 1) -> Groups:
    """Return the sides of the network partition that these rules create.

    Nodes are on one side if a link between them works in both directions, or a chain of such links.
    """
    cut = cut_pairs(names, rules, link_count)
    side_of = {name: {name} for name in names}
    for one, other in set(combinations(names, 2)).difference(cut):
        side = side_of[one] | side_of[other]
        side_of |= dict.fromkeys(side, side)
    return tuple(dict.fromkeys(tuple(to for to in names if to in side_of[name]) for name in names))


class Links(Protocol):
    """Applies the rules of network faults to a lab's network."""

    def lacks(self, quality: Quality) -> str | None:
        """Return why these impairments cannot be applied, or None if they can."""

    def shapes(self) -> dict[str, tuple[Rule, ...]]:
        """Return the active rules, keyed by the fault that set them."""

    def shape(self, key: str, rules: Sequence[Rule]) -> None:
        """Replace the rules of the fault named `key`. Empty `rules` end the fault."""

    def refresh(self) -> None:
        """Make the active rules apply to nodes that were just created."""

    def lapsed(self) -> list[str]:
        """Return the nodes on which something has removed or changed the active rules."""


def ethernet_address(link: int, node_id: int) -> bytes:
    """Return the MAC address of a node's interface on the lab's own switch."""
    return b"\x02LAB" + bytes((link, node_id))


class SwitchControl:
    """A client that tells the lab's userspace Ethernet switch which traffic to drop or delay."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def lacks(self, quality: Quality) -> str | None:
        """Return None, which means "supported": the switch can apply every kind of impairment."""
        return None

    def shapes(self) -> dict[str, tuple[Rule, ...]]:
        """Return the active traffic rules (loss, delay, ...), keyed by the fault that set them."""
        return msgspec.convert(self.ask("shapes"), dict[str, tuple[Rule, ...]])

    def shape(self, key: str, rules: Sequence[Rule]) -> None:
        """Set the traffic rules (loss, delay, ...) of the network fault named `key`.

        They replace that fault's earlier rules, so empty `rules` end the fault.
        """
        self.ask("shape", key=key, rules=rules)

    def refresh(self) -> None:
        """Do nothing, as the switch finds its rules by the names of the nodes."""

    def lapsed(self) -> list[str]:
        """Return no node, as none can reach the switch's rules."""
        return []

    def capture(self, path: Path | None) -> None:
        """Start capturing all frames to a pcap file, or stop capturing if `path` is None."""
        self.ask("capture", path=None if path is None else str(path))

    def now(self) -> Mapping[str, float]:
        """Return the clock and the traffic counters of the lab's Ethernet switch.

        - "virtual_t": the seconds since the switch started, or last loaded a fault schedule
        - "frame": a timestamp that jumps to the next multiple of 1000 every 10 ms, and advances by
          1 per Ethernet frame in between
        - "sent": how many Ethernet frames the nodes have sent
        - "lost": how many Ethernet frames were dropped by faults
        """
        counts: Mapping[str, float] = self.ask("now")
        return counts

    def ask(self, verb: str, **arguments: Any) -> Any:  # noqa: ANN401  # any JSON value
        """Send the control request `verb` to the lab's Ethernet switch; return the response."""
        return control.request(self._path, "the lab's switch", {"verb": verb, **arguments})
