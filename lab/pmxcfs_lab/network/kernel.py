"""Applies link rules with the kernel: nftables for packet loss, netem for everything else.

`BridgeLinks` does so between the nodes, where nothing on a node can undo it. `NodeLinks` is for
networks that the lab does not own. It works inside the nodes, and so has to check its rules.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType

import msgspec

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.locking import locked
from pmxcfs_lab.host.processes import Completed, on_all
from pmxcfs_lab.network.links import Direction, Quality, Rule, cut_ports, table
from pmxcfs_lab.plan import Plan

PortCuts = Mapping[tuple[str, str], Collection[int]]
"""The result of `cut_ports`."""

NO_CUTS: PortCuts = MappingProxyType({})

FILTER = """\
nft -f - <<END
table {family} lab
delete table {family} lab
table {family} lab {{
  chain faults {{
    type filter hook {hook} priority -300;
{drops}
  }}
}}
END
"""

TRY_BRIDGE_FILTER = FILTER.format(family="bridge", hook="forward", drops='iifname "none" drop;')
"""A script that fails if the kernel cannot filter on bridges."""

SHOW_RULES = "nft list table inet lab || true; tc qdisc show | grep netem || true"

LOSS_RESOLUTION = 10_000
"""The range of nftables' random numbers, and thus the resolution of loss rates."""

BANDS = 16
"""The most queues that an interface can have. One of them is for unimpaired traffic."""

TRY_NETEM = "tc qdisc add dev lo root netem delay 1ms && tc qdisc del dev lo root"
REORDER_DELAY_MS = 10.0
"""The minimum delay for reordering, which netem does by sending some frames without the delay."""

NO_NFT = "nft is missing: run `apt-get install nftables`, or start the lab with `--switch`."
NO_NETEM = (
    "This kernel has no netem (network emulation), so it can only drop packets. For other "
    "network faults, start the lab with `--switch`."
)


class KernelLinks(ABC):
    """Stores the rules in `folder` under one key per fault, so that each can be healed alone."""

    def __init__(self, plan: Plan, folder: Path) -> None:
        self._plan = plan
        self._record = folder / "links.json"

    def lacks(self, quality: Quality) -> str | None:
        """Return why the kernel cannot apply the impairments in `quality`, or None if it can."""
        check, reason = (
            ("command -v nft", NO_NFT) if quality.is_loss_only else (TRY_NETEM, NO_NETEM)
        )
        return None if self._try(check).exit_status == 0 else reason

    def shapes(self) -> dict[str, tuple[Rule, ...]]:
        """Return the active traffic rules (loss, delay, ...), keyed by the fault that set them."""
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=dict[str, tuple[Rule, ...]])
        except FileNotFoundError:
            return {}

    def shape(self, key: str, rules: Sequence[Rule]) -> None:
        """Set the traffic rules (loss, delay, ...) of the network fault named `key`.

        They replace that fault's earlier rules, so empty `rules` end the fault.
        """
        with locked(self._record):
            before = self.shapes()
            wanted = {**before, key: tuple(rules)}
            shapes = {name: kept for name, kept in wanted.items() if kept}
            _require_bands(table(shapes))
            try:
                self._replace(shapes)
            except LabError:
                if rules:  # refused rules would make each later change fail as well
                    self._replace(before)
                raise

    def refresh(self) -> None:
        """Apply the active rules again, after nodes were created."""
        with locked(self._record):
            if shapes := self.shapes():
                self._apply(table(shapes), cut_ports(shapes))

    @abstractmethod
    def _try(self, script: str) -> Completed:
        """Run a script in a place where rules are applied."""

    @abstractmethod
    def _apply(self, qualities: Mapping[Direction, Quality], cuts: PortCuts) -> None:
        """Replace all impairments in the kernel."""

    def _replace(self, shapes: Mapping[str, Sequence[Rule]]) -> None:
        new = self._record.with_suffix(".new")
        new.write_bytes(msgspec.json.encode(shapes))
        new.rename(self._record)
        self._apply(table(shapes), cut_ports(shapes))


class BridgeLinks(KernelLinks):
    """Applies rules to the ports of the lab's bridges. `shell` runs a script in their namespace."""

    def __init__(self, plan: Plan, folder: Path, shell: Callable[[str], Completed]) -> None:
        super().__init__(plan, folder)
        self._shell = shell

    def lapsed(self) -> list[str]:
        """Return no node, as none can reach the bridges' rules."""
        return []

    def _try(self, script: str) -> Completed:
        return self._shell(script)

    def _apply(self, qualities: Mapping[Direction, Quality], cuts: PortCuts) -> None:
        _output(self._shell(bridge_commands(self._plan, qualities, cuts)), "the lab's bridges")


class NodeLinks(KernelLinks):
    """Applies rules inside each running node. `shell` runs a script in a node's network."""

    def __init__(
        self,
        plan: Plan,
        folder: Path,
        running: Callable[[], Sequence[str]],
        shell: Callable[[str, str], Completed],
    ) -> None:
        super().__init__(plan, folder)
        self._running = running
        self._shell = shell

    def lapsed(self) -> list[str]:
        """Return the nodes that no longer have the rules which they were given."""

        def has_lapsed(node: str) -> bool:
            try:
                applied = self._applied(node).read_bytes()
                is_needed = b"drop" in applied or b"netem" in applied
                return is_needed and self._shell(node, SHOW_RULES).stdout != applied
            except (FileNotFoundError, LabError):  # the status shows a node that does not answer
                return False

        if not self.shapes():
            return []
        with locked(self._record):
            return [node for node, has in on_all(self._running(), has_lapsed).items() if has]

    def _try(self, script: str) -> Completed:
        return self._shell(next(iter(self._running()), self._plan.names[0]), script)

    def _apply(self, qualities: Mapping[Direction, Quality], cuts: PortCuts) -> None:
        def apply(node: str) -> None:
            script = f"{node_commands(self._plan, qualities, node, cuts)}\n{SHOW_RULES}"
            self._applied(node).write_bytes(_output(self._shell(node, script), node))

        on_all(self._running(), apply)

    def _applied(self, node: str) -> Path:
        return self._record.with_name(f"{node}.rules")


def port_prefix(node_id: int, link: int) -> str:
    """Return how the name of a node's port on a bridge must begin."""
    return f"n{node_id}l{link}p"


def bridge_commands(
    plan: Plan, qualities: Mapping[Direction, Quality], cuts: PortCuts = NO_CUTS
) -> str:
    """Return the script that impairs frames as they leave a bridge for their receiver.

    Loss goes by port, so it also hits addresses that a node adds. ARP passes: otherwise a cut in
    one direction would soon stop both.
    """
    drops = []
    delays = []
    for link in range(plan.options.links):
        ports = {node.name: port_prefix(node.node_id, link) for node in plan.machines}
        for to, port in ports.items():
            senders = {
                name: qualities[name, to, link] for name in ports if (name, to, link) in qualities
            }
            drops += [
                f'iifname "{ports[name]}*" oifname "{port}*" ether type != arp {_drop(quality)}'
                for name, quality in senders.items()
                if quality.loss
            ]
            drops += [
                f'iifname "{ports[name]}*" oifname "{port}*" {drop}'
                for name in ports
                for drop in _port_drops(cuts.get((name, to), ()))
            ]
            matches = {f"src {plan.address(name, link)}": each for name, each in senders.items()}
            if lines := _delays("$port", matches):
                delays += [
                    f"for port in $(grep -o '{port}[0-9]*' /proc/net/dev); do",
                    *lines,
                    "done",
                ]
    reset = "for port in $(tc qdisc show | grep '^qdisc prio' | cut -d' ' -f5); do"
    filters = FILTER.format(family="bridge", hook="forward", drops="\n".join(drops))
    return "\n".join([filters, reset, _no_delays("$port"), "done", *delays])


def node_commands(
    plan: Plan, qualities: Mapping[Direction, Quality], node: str, cuts: PortCuts = NO_CUTS
) -> str:
    """Return the script that makes a node drop incoming packets, and delay outgoing ones."""
    drops = [
        f"ip saddr {plan.address(from_, link)} {_drop(quality)}"
        for (from_, to, link), quality in qualities.items()
        if to == node and quality.loss
    ]
    drops += [
        f"ip saddr {plan.address(from_, link)} {drop}"
        for from_ in plan.hosts
        for link in range(plan.options.links)
        for drop in _port_drops(cuts.get((from_, node), ()))
    ]
    lines = [FILTER.format(family="inet", hook="input", drops="\n".join(drops))]
    for link in range(plan.options.links):
        matches = {
            f"dst {plan.address(to, link)}": quality
            for (from_, to, on), quality in qualities.items()
            if (from_, on) == (node, link)
        }
        # The interface's name varies: eth0 of a virtual machine is Vagrant's own network.
        lines.append(f"device=$(ip -o address show to {plan.address(node, link)} | cut -d' ' -f2)")
        lines += [_no_delays("$device"), *_delays("$device", matches)]
    return "\n".join(lines)


def _require_bands(qualities: Mapping[Direction, Quality]) -> None:
    """Raise LabError if one interface would need more netem queues than it can have."""
    ways = [way for way, quality in qualities.items() if not quality.is_loss_only]
    senders = Counter((to, link) for _, to, link in ways)
    if max(senders.values(), default=0) >= BANDS:
        raise LabError(
            f"The kernel can delay the packets of at most {BANDS - 1} nodes to one node.",
            "Start the lab with `--switch`.",
        )


def _output(done: Completed, where: str) -> bytes:
    if done.exit_status != 0:
        reason = done.stderr.decode().strip()
        raise LabError(f"{where}: the nftables or netem fault rules could not be applied: {reason}")
    return done.stdout


def _drop(quality: Quality) -> str:
    if quality.loss >= 1:
        return "drop;"
    return f"numgen random mod {LOSS_RESOLUTION} < {round(quality.loss * LOSS_RESOLUTION)} drop;"


def _port_drops(ports: Collection[int]) -> list[str]:
    return [
        f"{protocol} {end} {port} drop;"
        for port in sorted(ports)
        for protocol in ("tcp", "udp")
        for end in ("sport", "dport")
    ]


def _no_delays(device: str) -> str:
    return f"tc qdisc del dev {device} root 2>/dev/null || true"


def _delays(device: str, matches: Mapping[str, Quality]) -> list[str]:
    """Return the commands that impair what a device sends, by matches such as "dst ADDRESS"."""
    impaired = [(match, each) for match, each in matches.items() if not each.is_loss_only]
    lines = [f"tc qdisc add dev {device} root handle 1: prio bands {BANDS} priomap{' 0' * 16}"]
    for band, (match, quality) in enumerate(impaired, start=2):
        selector = f"protocol ip u32 match ip {match}"
        lines += [
            f"tc qdisc add dev {device} parent 1:{band:x} netem {_netem_arguments(quality)}",
            f"tc filter add dev {device} parent 1: {selector} flowid 1:{band:x}",
        ]
    return lines if impaired else []


def _netem_arguments(quality: Quality) -> str:
    delay_ms = quality.delay_ms + quality.jitter_ms / 2  # netem's jitter is plus or minus
    if quality.reorder:
        delay_ms = max(delay_ms, REORDER_DELAY_MS)
    words = [f"delay {delay_ms}ms {quality.jitter_ms / 2}ms"]
    for name in ("reorder", "duplicate", "corrupt"):
        if share := getattr(quality, name):
            words.append(f"{name} {100 * share}%")
    if quality.rate_kbit:
        words.append(f"rate {quality.rate_kbit}kbit")
    return " ".join(words)
