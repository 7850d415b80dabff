"""Scenario definitions: the traffic, faults and validators of a run.

Source: docs/lab.md, "Runs".
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from random import Random
from typing import get_args

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults import catalogue
from pmxcfs_lab.faults.databases import Damage
from pmxcfs_lab.faults.fault import Fault, resolved
from pmxcfs_lab.faults.services import Daemons, Kill, Stop
from pmxcfs_lab.plan import Options, Plan
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.runs.checks import Check, load_file
from pmxcfs_lab.runs.traffic import (
    EVERYDAY,
    Claims,
    Guests,
    Locks,
    Reads,
    Renewals,
    Traffic,
    Updates,
    deposits,
)

QUIET_AT_THE_START_S = 3.0
QUIET_AT_THE_END_S = 15.0
"""The fault-free time at the end of a run with random faults; at most a quarter of the run."""

LONGER = "Make the run longer, or `lasts_s` and `pause_s` shorter."

Programs = Mapping[str, Sequence[str]]
"""The names of the user's programs, by node."""

Scheduled = tuple[float, float, Fault]
"""A fault's start and end, in seconds since the start of the run, and the fault."""


def _require_seconds(owner: str, **values: object) -> None:
    for name, value in values.items():
        if not isinstance(value, int | float) or not 0 <= value < inf:
            raise LabError(f"{owner}: {name} must be a number of seconds, not {value!r}.")


def _require_tuple(owner: str, name: str, value: object, kind: type) -> None:
    if not isinstance(value, tuple | list):
        what = f"a tuple of {kind.__name__}, not one {type(value).__name__}"
        raise LabError(
            f"{owner}: {name} must be {what}. A tuple with one element needs a comma: (x,)."
        )
    for item in value:
        if not isinstance(item, kind):
            raise LabError(f"{owner}: {item!r} in {name} is not a {kind.__name__} object.")


@dataclass(frozen=True, slots=True)
class During:
    """A fault that is injected at a fixed time, for a fixed duration."""

    at_s: float  # when the fault begins, in seconds since the start of the run
    for_s: float  # how long the fault lasts
    fault: Fault | str  # a `Fault`, or arguments of `pmxcfs-lab fault`: "isolate node=3"

    def __post_init__(self) -> None:
        _require_seconds("During", at_s=self.at_s, for_s=self.for_s)
        if not isinstance(self.fault, Fault | str):
            raise LabError(f'During: {self.fault!r} is not a fault, such as "isolate node=3".')

    def resolved(self) -> tuple[float, float, Fault]:
        """Return (start time, end time, fault). A fault given as text is parsed first.

        Raise LabError if the fault is invalid.
        """
        fault = catalogue.from_line(self.fault) if isinstance(self.fault, str) else self.fault
        return self.at_s, self.at_s + self.for_s, fault


@dataclass(frozen=True, slots=True)
class Chaos:
    """A sequence of random faults, determined by the seed."""

    kinds: tuple[str, ...] = ()  # the fault kinds to choose from; all if empty
    lasts_s: tuple[float, float] = (3.0, 12.0)  # minimum and maximum duration of a fault
    pause_s: tuple[float, float] = (5.0, 15.0)  # minimum and maximum time between faults
    overlap: float = 0.0  # probability that a fault begins before the previous one has healed
    restarts: int = 0  # how many daemons are restarted during the first half of each fault

    def __post_init__(self) -> None:
        _require_tuple("Chaos", "kinds", self.kinds, str)
        for name, span in (("lasts_s", self.lasts_s), ("pause_s", self.pause_s)):
            if not isinstance(span, tuple | list) or len(span) != 2:
                raise LabError(f"Chaos: {name} must be a minimum and a maximum, such as (3, 12).")
            for limit in span:
                _require_seconds("Chaos", **{name: limit})
        if not any(self.lasts_s):
            raise LabError("Chaos: lasts_s must be more than 0.")

    def require_possible(self, plan: Plan) -> None:
        """Raise LabError if one of `kinds` would never be chosen in this lab."""
        for kind in map(catalogue.kind_named, self.kinds):
            reason = kind.lacks(plan)
            if reason or kind.draw(Random(0), plan) is None:
                reason = (
                    reason
                    or "It is never chosen at random in such a lab: schedule it at a fixed time."
                )
                raise LabError(f"The run cannot have {kind.name}: {reason}")

    def require_time(self, seconds: float) -> None:
        """Raise LabError if no seed has a fault in a run of this length."""
        if QUIET_AT_THE_START_S + min(self.pause_s) / 2 + min(self.lasts_s) > _last_s(seconds):
            raise LabError(f"No random fault fits into {seconds:g} s.", LONGER)

    def schedule(
        self, chance: Random, plan: Plan, seconds: float, programs: Programs | None = None
    ) -> tuple[During, ...]:
        """Choose the random faults of a run. Equal arguments give an equal schedule."""
        found: list[During] = []
        at_s = QUIET_AT_THE_START_S + chance.uniform(*self.pause_s) / 2
        while True:
            fault = catalogue.draw(chance, plan, self.kinds or None, programs)
            for_s, pause_s = chance.uniform(*self.lasts_s), chance.uniform(*self.pause_s)
            if at_s + for_s > _last_s(seconds):
                return tuple(found)
            found.append(During(round(at_s, 3), round(for_s, 3), fault))
            for turn in range(self.restarts):
                slot_s = for_s / 2 / self.restarts
                begin_s = at_s + slot_s * (turn + chance.uniform(0.2, 0.6))
                restart = _draw_restart(chance, plan, fault)
                found.append(During(round(begin_s, 3), round(slot_s / 4, 3), restart))
            at_s += for_s * chance.random() if chance.random() < self.overlap else for_s + pause_s


def _last_s(seconds: float) -> float:
    """Return when the last random fault of a run must have ended."""
    return seconds - min(QUIET_AT_THE_END_S, seconds / 4)


def require_no_repetition(span: Scheduled, others: Iterable[Scheduled]) -> None:
    """Raise LabError if a lasting fault overlaps itself. The first healing would end both."""
    begin_s, end_s, fault = span
    for from_s, to_s, other in others:
        if other == fault and fault.is_lasting() and from_s < end_s and begin_s < to_s:
            words = catalogue.to_words(fault)
            raise LabError(f"The fault {words} is active already, from {from_s:g} to {to_s:g} s.")


def _draw_restart(chance: Random, plan: Plan, during: Fault) -> Fault:
    """Return a stop or kill to pair with a fault. Healing it starts the daemon again."""
    sick = during.touched(plan)
    # A daemon cannot start without its disk: pmxcfs needs the state directory, corosync the root.
    nodes = [name for name in plan.names if not (during.needs_root_disk and name in sick)]
    node = chance.choice(nodes or plan.names)
    service: Daemons = "corosync" if node in sick else chance.choice(get_args(Daemons))
    return chance.choice((Stop, Kill))(node, service)


@dataclass(frozen=True, slots=True)
class Scenario:
    """The definition of a run: its traffic, faults, cluster and invariants."""

    name: str  # the name by which `--scenario` selects it
    about: str  # one sentence: what happens, and what must hold
    traffic: tuple[Traffic, ...] = EVERYDAY  # the workloads of the clients
    faults: tuple[During, ...] | Chaos = ()  # at fixed times, or chosen by the seed
    nodes: int = 3  # the default number of nodes
    seconds: float = 60.0  # the default duration of the traffic
    validators: tuple[str, ...] = ()  # invariants that must hold; all if empty
    disk: bool = False  # put the databases on a disk that can fail, if the provider supports it
    qdevice: bool = False  # the cluster has a quorum device
    root_disk: bool = False  # give each node a root disk, if the run has an image
    checks: tuple[Check, ...] = ()  # your own invariants

    def __post_init__(self) -> None:
        _require_seconds("Scenario", seconds=self.seconds)
        _require_tuple("Scenario", "traffic", self.traffic, Traffic)
        _require_tuple("Scenario", "validators", self.validators, str)
        if not isinstance(self.faults, Chaos):
            _require_tuple("Scenario", "faults", self.faults, During)
        _require_tuple("Scenario", "checks", self.checks, Check)
        names = [check.name for check in self.checks]
        if twice := [name for name in names if names.count(name) > 1]:
            raise LabError(f'Two checks are named "{twice[0]}".')
        if not isinstance(self.nodes, int):
            raise LabError(f"Scenario: nodes must be the number of nodes, not {self.nodes!r}.")
        for kind in self.traffic:
            _require_seconds(type(kind).__name__, every_s=kind.every_s)

    def with_checks(self, checks: Iterable[Check]) -> "Scenario":
        """Return this scenario with more of your invariants."""
        return replace(self, checks=(*self.checks, *checks))

    def equip(self, options: Options, capabilities: Collection[Capability]) -> Options:
        """Add what the run needs to a lab's options, as far as the provider has it."""
        return replace(
            options,
            switch=options.switch or Capability.NETWORKS in capabilities,
            disk=options.disk or (self.disk and Capability.DISKS in capabilities),
            qdevice=options.qdevice or self.qdevice,
            root_disk=options.root_disk
            or (self.root_disk and Capability.ROOT_DISKS in capabilities),
        )

    def schedule(
        self, seed: int, plan: Plan, seconds: float, programs: Programs | None = None
    ) -> Sequence[tuple[float, float, Fault]]:
        """Return the run's faults as (start, end, fault), in chronological order.

        Equal arguments give an equal schedule. Random faults also hit `programs`.
        """
        faults = self.faults
        if isinstance(faults, Chaos):
            faults = faults.schedule(Random(f"{seed}/faults"), plan, seconds, programs)
        spans = sorted((during.resolved() for during in faults), key=lambda span: span[:2])
        return [(begin_s, end_s, resolved(fault, plan)) for begin_s, end_s, fault in spans]


def _four_times(words: str, every_s: float = 9, for_s: float = 6) -> tuple[During, ...]:
    return tuple(During(3 + every_s * turn, for_s, words.format(turn=turn)) for turn in range(4))


CHAOS = Scenario(
    "chaos",
    "Random faults, chosen by the seed, while clients run the default workloads.",
    faults=Chaos(),
    seconds=300,
    disk=True,
)

BRISK = Scenario(
    "brisk",
    "A quick run with a few short, random faults.",
    faults=Chaos(
        kinds=("isolate", "halves", "kill", "stop", "hang"), lasts_s=(3, 6), pause_s=(3, 5)
    ),
    seconds=36,
)

STALE_WINNERS = {
    "forced_quorum": "Node 2 is partitioned from the others, and an operator forces quorum on it.",
    "late_daemons": "pmxcfs stops on node 2, then on the others, and restarts only on node 2.",
    "missing_daemon": "Node 2 was partitioned, then gains quorum with a node whose pmxcfs is down.",
    "empty_disk": "Node 2 was down, then gains quorum with a node that has lost its disk.",
    "quorum_device": "Two nodes and a quorum device: node 2 was down, then runs without node 1.",
    "hung_peers": "While node 2 writes, the other nodes' daemons hang. They are then killed.",
    "power_of_others": "Node 2 shuts down; a power failure wipes its last changes from the others.",
    "power_of_all": "All nodes lose power. Node 2 has saved the most changes, but boots last.",
}
"""The description of each variant (`way`) of `stale_winner`, a fault where an old tree wins."""

SCENARIOS: tuple[Scenario, ...] = (
    CHAOS,
    BRISK,
    Scenario(
        "calm",
        "No faults: the default workloads, and a lock whose holder crashes.",
        traffic=(*EVERYDAY, Locks(name="crash", names=("held",), abandoned="abandoned")),
        seconds=200,
    ),
    Scenario(
        "corosync-killed-under-load",
        "All nodes write fast while corosync is killed on one node, then on another. The "
        "affected node's mount becomes read-only at once, and recovers by itself.",
        traffic=(*EVERYDAY, Updates(name="load", every_s=0.02, files=1)),
        faults=(
            During(6, 8, "kill node=2 service=corosync"),
            During(24, 8, "kill node=1 service=corosync"),
        ),
    ),
    Scenario(
        "hanging-peer",
        "One daemon hangs while another restarts. All others must still answer in time.",
        faults=(During(6, 70, "hang node=3"), During(9, 4, "kill node=2 service=pmxcfs")),
        seconds=95,
    ),
    Scenario(
        "stale-node-with-edits",
        "Node 3 leaves, its files are edited with `pmxcfs -l`, and it rejoins. The other nodes' "
        "files replace node 3's, and the edits must be in a kept tree.",
        faults=(During(6, 14, "edit_alone node=3 files=5"),),
        seconds=40,
    ),
    Scenario(
        "ghost-member",
        "Node 1 returns with an old corosync.conf. Its corosync joins and exits at once. No node "
        "may wait forever for node 1's dead pmxcfs, which corosync still lists as a member.",
        traffic=(Updates(every_s=3.0), Reads()),
        faults=(During(6, 40, "old_configuration node=1"),),
        seconds=75,
    ),
    Scenario(
        "power-cut",
        "All nodes lose power at once, twice, and lose all data that was not on disk. Everything "
        "that was fsynced must survive on all nodes.",
        traffic=(*EVERYDAY, Updates(name="kept", every_s=0.3, files=0, lines=5, sync_one_in=1)),
        faults=(
            During(12, 5, "power_off nodes=1,2,3 seed=1"),
            During(40, 5, "power_off nodes=1,2,3 seed=2 keep=0.5"),
        ),
        seconds=70,
        disk=True,
    ),
    Scenario(
        "slow-node",
        "Node 1 has a slow network, and its corosync restarts every 25 s while nodes 2 and 3 write "
        "(corosync issue 660). Node 1 must not stay read-only.",
        traffic=(*EVERYDAY, Updates(name="steady", every_s=0.2, on=("node2", "node3"))),
        faults=(
            During(5, 140, "link_quality from_=all to=node1 rate_kbit=2000"),
            During(5, 140, "link_quality from_=node1 to=all rate_kbit=2000"),
            *(During(10 + 25 * turn, 5, "restart_storm node=1 times=1") for turn in range(5)),
        ),
        seconds=170,
    ),
    Scenario(
        "both-halves",
        "Quorum is forced on both halves of a cluster, and clients write on both. After "
        "`pmxcfs-ctl merge`, no change may be missing.",
        traffic=(Updates(every_s=0.4), deposits(every_s=0.4)),
        faults=(During(8, 15, "forced_quorum groups=1"),),
        seconds=60,
        validators=("merging", "equality", "bounds", "crashes"),
    ),
    Scenario(
        "all-restart",
        "pmxcfs is restarted on all nodes at once, four times, while each node creates files. "
        "No file may be lost, and no node may keep a tree.",
        traffic=(deposits(every_s=0.1),),
        faults=_four_times("restart_all seed={turn}"),
        seconds=42,
    ),
    Scenario(
        "all-restart-with-locks",
        "pmxcfs is restarted on all nodes at once while clients take locks. No lock may have two "
        "holders.",
        traffic=(Updates(), Claims()),
        faults=_four_times("restart_all seed={turn}"),
        seconds=42,
    ),
    *(
        Scenario(
            f"mute-node-with-{what}",
            f"A node's outgoing packets are dropped four times while it races another node for "
            f"{what}. No lock or VMID may be granted twice.",
            traffic=(
                Claims(on=("node3",), of_guests=what == "guests"),
                Claims(name="rival", on=("node1",), every_s=1.0, of_guests=what == "guests"),
            ),
            faults=_four_times("mute node=3", every_s=13, for_s=8),
            seconds=56,
        )
        for what in ("locks", "guests")
    ),
    Scenario(
        "mute-node-in-a-burst",
        "Node 1's outgoing packets are dropped while eight programs write on that node. The other "
        "nodes make few changes. The discarded changes must be kept, and reported by all nodes.",
        traffic=(
            *(Updates(name=f"burst{n}", every_s=0.001, lines=1, on=("node1",)) for n in range(8)),
            Updates(name="rare", every_s=4.0, files=0, sync_one_in=1, on=("node2",)),
        ),
        faults=(During(3, 8, "mute node=1"), During(18, 8, "mute node=1")),
        seconds=32,
    ),
    *(
        Scenario(
            f"stale-{way.replace('_', '-')}",
            f"{story} Node 2's outdated files then replace those of the other nodes. The replaced "
            "files must be in kept trees that all nodes report.",
            traffic=(Updates(name="deposits", every_s=0.3, files=0, lines=5, sync_one_in=syncs),),
            faults=(During(3, 1, f"stale_winner node=2 way={way}"),),
            nodes=2 if way == "quorum_device" else 3,
            seconds=10,
            disk=way.startswith("power"),
            qdevice=way == "quorum_device",
        )
        for way, story in STALE_WINNERS.items()
        for syncs in [0 if way.startswith("power") else 3]  # fsync would make the changes durable
    ),
    Scenario(
        "upheaval",
        "Random faults: all daemons restart, a node's outgoing packets are dropped, or a node's "
        "outdated files replace those of the other nodes.",
        faults=Chaos(("restart_all", "mute", "stale_winner"), lasts_s=(30, 35), pause_s=(10, 15)),
        seconds=300,
        disk=True,
    ),
    Scenario(
        "sick-node",
        "Random faults: a disk is stalled, slow or full, or a link flaps, and daemons restart "
        "meanwhile. Healthy nodes must keep renewing their locks.",
        faults=Chaos(
            ("disk_stall", "slow_syncs", "disk_full", "flap", "root_freeze", "cold_cache"),
            lasts_s=(40, 50),
            restarts=2,
        ),
        seconds=300,
        disk=True,
        root_disk=True,
    ),
    Scenario(
        "stalled-disk",
        "Node 3's disk stalls for 70 s, and node 2's daemon restarts. All nodes must keep "
        "renewing their locks.",
        traffic=(Renewals(), Updates(sync_one_in=0), Reads()),
        faults=(During(5, 70, "disk_stall node=3"), During(9, 2, "stop node=2 service=pmxcfs")),
        seconds=85,
        disk=True,
    ),
    Scenario(
        "busy-writer",
        "Node 1 rewrites large and small files without a pause. The others must keep renewing "
        "their locks, also if `--binary` gives them the C daemon.",
        traffic=(
            Renewals(),
            Updates(name="big", every_s=0.001, lines=40_000, sync_one_in=0, on=("node1",)),
            Updates(name="small", every_s=0.001, sync_one_in=0, on=("node1",)),
        ),
        seconds=75,
    ),
    Scenario(
        "flapping-link",
        "Two of five nodes are cut off for 13 s, five times. They must rejoin promptly each time.",
        traffic=(Renewals(), Updates(), Reads()),
        faults=(During(5, 120, "flap one=4,5"),),
        nodes=5,
        seconds=160,
    ),
    Scenario(
        "database-recovery",
        "One database after the other is damaged or lost, and its node recovers from its peers. "
        "No change may be lost.",
        traffic=(Updates(), deposits(), Reads(), Locks(), Guests(), Renewals()),
        faults=tuple(
            During(4 + 14 * turn, 4, f"damaged_database node={1 + turn % 3} how={how}")
            for turn, how in enumerate(get_args(Damage))
        ),
        seconds=80,
    ),
    Scenario(
        "no-majority",
        "All nodes are isolated from each other. No node may accept changes, and no earlier change "
        "may be lost.",
        faults=(During(8, 15, "partition groups=1/2/3"),),
        seconds=45,
    ),
)

BY_NAME: Mapping[str, Scenario] = {scenario.name: scenario for scenario in SCENARIOS}


def find_scenario(text: str) -> Scenario:
    """Return the built-in scenario of that name, or the `scenario` that a Python file defines."""
    if text in BY_NAME:
        return BY_NAME[text]
    if not text.endswith(".py") and "/" not in text:
        raise LabError(f'There is no scenario "{text}".', f"Known: {', '.join(BY_NAME)}.")
    made = load_file(text).get("scenario")
    if not isinstance(made, Scenario):
        raise LabError(f"{text} defines no scenario.", "It must set `scenario = Scenario(...)`.")
    return made
