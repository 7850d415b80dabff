"""Applies link rules with the kernel: nftables for packet loss, netem for everything else."""

import fcntl
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.processes import Completed, on_all
from pmxcfs_lab.network.links import Direction, Quality, Rule, table
from pmxcfs_lab.plan import Plan

COMMANDS = """\
nft -f - <<END
table inet lab
delete table inet lab
table inet lab {{
  chain arriving {{
    type filter hook input priority -300;
{drops}
  }}
}}
END
{delays}
"""
LOSS_RESOLUTION = 10_000
"""The range of nftables' random numbers, and thus the resolution of loss rates."""

TRY_NETEM = "tc qdisc add dev lo root netem delay 1ms && tc qdisc del dev lo root"
REORDER_DELAY_MS = 10.0
"""The minimum delay for reordering, which netem does by sending some frames without the delay."""

NO_NFT = "nft is missing: run `apt-get install nftables`, or start the lab with `--switch`."
NO_NETEM = (
    "This kernel has no netem (network emulation), so it can only drop packets. For other "
    "network faults, start the lab with `--switch`."
)


class KernelLinks:
    """Applies link rules with the kernel: nftables for packet loss, netem for everything else.

    Both are configured in the nodes' network namespaces, and disappear with those namespaces. The
    rules are stored in a file under one key per fault, so that each fault can be healed
    independently.
    """

    def __init__(
        self,
        plan: Plan,
        record: Path,
        running: Callable[[], Sequence[str]],
        shell: Callable[[str, str], Completed],
    ) -> None:
        self._running = running
        self._shell = shell
        self._plan = plan
        self._record = record

    def lacks(self, quality: Quality) -> str | None:
        """Return why the kernel cannot apply the impairments in `quality`, or None if it can."""
        check = "command -v nft" if quality.is_loss_only else TRY_NETEM
        found = self._shell(self._any_node(), check)
        if found.exit_status == 0:
            return None
        return NO_NFT if quality.is_loss_only else NO_NETEM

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
        with self._record.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # a flapping link has a process of its own
            wanted = {**self.shapes(), key: tuple(rules)}
            shapes = {name: kept for name, kept in wanted.items() if kept}
            new = self._record.with_suffix(".new")
            new.write_bytes(msgspec.json.encode(shapes))
            new.rename(self._record)
            on_all(self._running(), self.apply)

    def apply(self, node: str) -> None:
        """Configure nftables and netem on one node so that all active network faults affect it."""
        script = commands(self._plan, table(self.shapes()), node)
        done = self._shell(node, script)
        if done.exit_status != 0:
            reason = done.stderr.decode().strip()
            raise LabError(
                f"{node}: the nftables or netem fault rules could not be applied: {reason}"
            )

    def _any_node(self) -> str:
        return next(iter(self._running()), self._plan.names[0])


def commands(plan: Plan, qualities: Mapping[Direction, Quality], node: str) -> str:
    """Return the shell script that applies the network impairments in `qualities` on one node.

    Packet loss is applied to incoming traffic with nftables. All other impairments are applied to
    outgoing traffic with netem.
    """
    drops, delays = [], []
    for from_, to, link in sorted(qualities):
        loss = qualities[from_, to, link].loss
        if to == node and loss > 0:
            share = (
                ""
                if loss >= 1
                else f"numgen random mod {LOSS_RESOLUTION} < {round(loss * LOSS_RESOLUTION)} "
            )
            drops.append(f"    ip saddr {plan.address(from_, link)} {share}drop;")
    for link in range(plan.options.links):
        device = f"dev eth{link}"
        delays.append(f"tc qdisc del {device} root 2>/dev/null || true")
        impaired = [
            (to, qualities[from_, to, on])
            for from_, to, on in sorted(qualities)
            if (from_, on) == (node, link) and not qualities[from_, to, on].is_loss_only
        ]
        if impaired:
            bands = f"prio bands 16 priomap{' 0' * 16}"
            delays.append(f"tc qdisc add {device} root handle 1: {bands}")
        for band, (to, quality) in enumerate(impaired, start=2):
            match = f"protocol ip u32 match ip dst {plan.address(to, link)}"
            delays += [
                f"tc qdisc add {device} parent 1:{band} netem {_netem_arguments(quality)}",
                f"tc filter add {device} parent 1: {match} flowid 1:{band}",
            ]
    return COMMANDS.format(drops="\n".join(drops), delays="\n".join(delays))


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
