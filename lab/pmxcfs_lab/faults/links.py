"""Network faults: partitions, packet loss and other impairments of the links between nodes.

The effects of simultaneous faults are combined, and each fault can be healed independently.
"""

from dataclasses import dataclass, field, fields
from random import Random
from typing import Annotated, Self

from msgspec import Meta

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.fault import ALL_NODES, Fault, resolved
from pmxcfs_lab.network.links import ANY_LINK, CUT, Quality, Rule, cuts_between, ports_named
from pmxcfs_lab.plan import Plan

Probability = Annotated[float, Meta(ge=0, le=1)]
Delay = Annotated[float, Meta(ge=0, le=60_000)]

ONLY = {"is_optional": True, "usage": "corosync|PORT"}

RECONNECTED = "the network no longer has its rules, for example because `up` was run"


class LinkFault(Fault):
    """The base class of network faults.

    A network fault is a set of link rules, each of which drops or degrades the traffic from one
    node to another.
    """

    __slots__ = ()
    nodes_min = 2

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        """Return the rules that drop or degrade traffic between nodes to produce this fault.

        Raises LabError if the fault's settings do not fit the cluster that `plan` describes.
        """
        raise NotImplementedError

    def why_impossible(self, plan: Plan) -> str | None:
        if reason := super().why_impossible(plan):
            return reason
        try:
            rules = resolved(self, plan).rules(plan)
        except LabError as error:
            return str(error)
        is_real = any({rule.from_, rule.to} <= set(plan.hosts) for rule in rules)
        return None if is_real else "It would affect no link."

    def available(self, lab: Cluster) -> str | None:
        if reason := super().available(lab):
            return reason
        try:
            return lab.links().lacks(resolved(self, lab.plan).rules(lab.plan)[0].quality)
        except LabError as error:
            return str(error)

    def inject(self, lab: Cluster) -> None:
        lab.links().shape(repr(self), resolved(self, lab.plan).rules(lab.plan))

    def lapse(self, lab: Cluster) -> str | None:
        return None if repr(self) in lab.links().shapes() else RECONNECTED

    def heal(self, lab: Cluster) -> None:
        lab.links().shape(repr(self), ())


@dataclass(frozen=True, slots=True)
class Isolate(LinkFault):
    """One node is cut off from all others, in both directions.

    With `only`, which is corosync or a TCP or UDP port, all other traffic passes.
    """

    name = "isolate"
    node: str
    only: int | str | None = field(default=None, metadata=ONLY)

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        others = tuple(name for name in plan.hosts if name != self.node)
        return cuts_between(((self.node,), others), ports_named(self.only))


@dataclass(frozen=True, slots=True)
class Halves(LinkFault):
    """A network partition into two halves. With an odd node count, one half has the majority."""

    name = "halves"
    one: tuple[str, ...]  # the smaller side; the remaining nodes form the other side

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(tuple(sorted(chance.sample(plan.names, len(plan.names) // 2))))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if len(self.one) != len(plan.names) // 2:
            raise LabError(
                f"The field `one` must list half of the nodes ({len(plan.names) // 2}), "
                "which form one side of the partition."
            )
        return cuts_between((self.one, _others(plan, *self.one)))


@dataclass(frozen=True, slots=True)
class Partition(LinkFault):
    """A network partition into several sides.

    With `only`, which is corosync or a TCP or UDP port, all other traffic passes.
    """

    name = "partition"
    groups: tuple[tuple[str, ...], ...]  # the remaining nodes form one more side
    only: int | str | None = field(default=None, metadata=ONLY)

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        sides = chance.randint(2, len(plan.names))
        names = chance.sample(plan.names, len(plan.names))
        return cls(tuple(tuple(sorted(names[number::sides])) for number in range(sides)))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        named = [name for group in self.groups for name in group]
        if len(set(named)) < len(named):
            raise LabError("A node cannot be on two sides of a partition.")
        return cuts_between((*self.groups, _others(plan, *named)), ports_named(self.only))


@dataclass(frozen=True, slots=True)
class Bridge(LinkFault):
    """A partial partition: two sides cannot reach each other, but both reach one bridge node."""

    name = "bridge"
    nodes_min = 3
    node: str  # the bridge node
    one: tuple[str, ...]  # one side; the remaining nodes form the other side

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        node, *others = chance.sample(plan.names, len(plan.names))
        return cls(node, tuple(sorted(others[: len(others) // 2])))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if self.node in self.one:
            raise LabError(
                "A side of the partition cannot include the bridge node, which stays connected to "
                "both sides. Remove that node from the field `one`."
            )
        return cuts_between((self.one, _others(plan, self.node, *self.one)))


@dataclass(frozen=True, slots=True)
class MajorityRing(LinkFault):
    """A partial partition in which every node hears a different majority of the nodes.

    `ring` lists all nodes, as if they stood in a circle. Each node only receives traffic from its
    nearest neighbours. For example, in the ring A B C D E, node C hears B and D, and node A hears E
    and B.
    """

    name = "majority_ring"
    nodes_min = 3
    ring: tuple[str, ...]

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(tuple(chance.sample(plan.names, len(plan.names))))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if sorted(self.ring) != sorted(plan.names):
            raise LabError("The field `ring` must list every node of the lab exactly once.")
        count = len(self.ring)
        # Just enough for a majority, in this order: 1 back, 1 ahead, 2 back, 2 ahead, and so on.
        heard = [step for near in range(1, count) for step in (near, count - near)][: count // 2]
        return tuple(
            Rule(sender, node, CUT)
            for place, node in enumerate(self.ring)
            for before, sender in enumerate(self.ring)
            if sender != node and (place - before) % count not in heard
        )


@dataclass(frozen=True, slots=True)
class OneWayLoss(LinkFault):
    """Packet loss from one node to another. The opposite direction is not affected."""

    name = "one_way_loss"
    from_: str  # the sending node, or "all"
    to: str  # the receiving node, or "all"
    loss: Annotated[float, Meta(gt=0, le=1)] = 1.0  # the fraction of frames that are dropped

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        from_, to = chance.sample(plan.names, 2)
        return cls(from_, to, chance.choice((1.0, 1.0, 0.5, 0.2)))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        return LinkQuality(self.from_, self.to, loss=self.loss).rules(plan)


@dataclass(frozen=True, slots=True)
class Mute(LinkFault):
    """A node can receive but not send, as with a bad switch port or firewall rule."""

    name = "mute"
    node: str

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        return OneWayLoss(self.node, ALL_NODES).rules(plan)


@dataclass(frozen=True, slots=True)
class LinkQuality(LinkFault):
    """Frames are dropped, delayed, duplicated, reordered or corrupted.

    Corruption needs a lab with `--switch`.
    """

    name = "link_quality"
    from_: str = ALL_NODES
    to: str = ALL_NODES
    link: int = ANY_LINK
    loss: Probability = 0.0
    delay_ms: Delay = 0.0
    jitter_ms: Delay = 0.0
    duplicate: Probability = 0.0
    reorder: Probability = 0.0
    corrupt: Probability = 0.0
    rate_kbit: Annotated[float, Meta(ge=0)] = 0.0

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """Return a fault with one to three random impairments, such as packet loss or delay.

        Return None if the lab was created without its userspace Ethernet switch (`up --switch`).
        """
        if not plan.options.switch:
            return None
        endpoint = chance.choice((ALL_NODES, *plan.names))
        from_, to = chance.choice(((endpoint, ALL_NODES), (ALL_NODES, endpoint)))
        # Most of these values are mild enough for corosync to tolerate.
        impairments = {
            "loss": chance.choice((0.01, 0.05, 0.2)),
            "delay_ms": chance.choice((1.0, 10.0, 50.0)),
            "jitter_ms": chance.choice((1.0, 10.0, 50.0)),
            "duplicate": chance.choice((0.05, 0.3)),
            "reorder": chance.choice((0.05, 0.3)),
            "corrupt": chance.choice((0.01, 0.05)),
            "rate_kbit": chance.choice((1000.0, 10_000.0)),
        }
        chosen = chance.sample(sorted(impairments), chance.randint(1, 3))
        return cls(from_, to, ANY_LINK, **{key: impairments[key] for key in chosen})

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if not ANY_LINK <= self.link < plan.options.links:
            raise LabError(
                f"There is no link {self.link} in this lab (corosync links are numbered from 0)."
            )
        quality = Quality(**{key.name: getattr(self, key.name) for key in fields(Quality)})
        if quality == Quality():
            raise LabError("Specify at least one impairment, for example loss=0.1.")
        if self.from_ == self.to != ALL_NODES:
            raise LabError("The fields `from_` and `to` must name different nodes.")
        return tuple(
            Rule(sender, receiver, quality, self.link)
            for sender in (plan.names if self.from_ == ALL_NODES else (self.from_,))
            for receiver in (plan.names if self.to == ALL_NODES else (self.to,))
            if sender != receiver
        )


def _others(plan: Plan, *names: str) -> tuple[str, ...]:
    return tuple(name for name in plan.names if name not in names)
