"""Faults of the links between nodes.

Several at the same time add up, and each can be healed by itself.
"""

from dataclasses import dataclass, fields
from random import Random
from typing import Annotated, Self

from msgspec import Meta

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.fault import EVERYBODY, Fault
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.links import ANY_LINK, CUT, Quality, Rule, cuts_between
from pmxcfs_lab.plan import Plan

Share = Annotated[float, Meta(ge=0, le=1)]
Delay = Annotated[float, Meta(ge=0, le=60_000)]


class LinkFault(Fault):
    """What all faults of links have in common."""

    __slots__ = ()
    nodes_min = 2

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        """Return the quality of the links; LabError if this lab does not support it."""
        raise NotImplementedError

    def available(self, lab: Lab) -> str | None:
        if reason := super().available(lab):
            return reason
        try:
            return lab.links().lacks(self.rules(lab.plan)[0].quality)
        except LabError as error:
            return str(error)

    def inject(self, lab: Lab) -> None:
        lab.links().shape(repr(self), self.rules(lab.plan))

    def heal(self, lab: Lab) -> None:
        lab.links().shape(repr(self), ())


@dataclass(frozen=True, slots=True)
class Isolate(LinkFault):
    """One node reaches nobody, and nobody reaches it."""

    name = "isolate"
    node: str

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        others = tuple(name for name in plan.hosts if name != self.node)
        return cuts_between(((self.node,), others))


@dataclass(frozen=True, slots=True)
class Halves(LinkFault):
    """The nodes fall into two sides as equal as can be: of 3 or 5, one side keeps the majority."""

    name = "halves"
    one: tuple[str, ...]  # the smaller side; all other nodes are the other one

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(tuple(sorted(chance.sample(plan.names, len(plan.names) // 2))))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if len(self.one) != len(plan.names) // 2:
            raise LabError(f"{', '.join(self.one) or 'No node'} is not half of this lab.")
        return cuts_between((self.one, _others(plan, *self.one)))


@dataclass(frozen=True, slots=True)
class Partition(LinkFault):
    """The nodes fall into several sides."""

    name = "partition"
    groups: tuple[tuple[str, ...], ...]  # nodes that are not named are one side more

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        sides = chance.randint(2, len(plan.names))
        names = chance.sample(plan.names, len(plan.names))
        return cls(tuple(tuple(sorted(names[number::sides])) for number in range(sides)))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        named = [name for group in self.groups for name in group]
        if len(set(named)) < len(named):
            raise LabError("A node cannot be on two sides.")
        return cuts_between((*self.groups, _others(plan, *named)))


@dataclass(frozen=True, slots=True)
class Bridge(LinkFault):
    """Two sides that do not reach each other, and one node that both reach."""

    name = "bridge"
    nodes_min = 3
    node: str  # the one in the middle
    one: tuple[str, ...]  # one side; all other nodes are the other one

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        node, *others = chance.sample(plan.names, len(plan.names))
        return cls(node, tuple(sorted(others[: len(others) // 2])))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if self.node in self.one:
            raise LabError("The node in the middle cannot be on a side.")
        return cuts_between((self.one, _others(plan, self.node, *self.one)))


@dataclass(frozen=True, slots=True)
class MajorityRing(LinkFault):
    """Every node reaches a majority, but no two nodes reach the same one.

    `ring` is all nodes; each hears the nearest ones, the one before it first, then the one behind.
    """

    name = "majority_ring"
    nodes_min = 3
    ring: tuple[str, ...]

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(tuple(chance.sample(plan.names, len(plan.names))))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if sorted(self.ring) != sorted(plan.names):
            raise LabError("A ring must contain every node of the lab once.")
        count = len(self.ring)
        heard = [step for near in range(1, count) for step in (near, count - near)][: count // 2]
        return tuple(
            Rule(sender, node, CUT)
            for place, node in enumerate(self.ring)
            for before, sender in enumerate(self.ring)
            if sender != node and (place - before) % count not in heard
        )


@dataclass(frozen=True, slots=True)
class OneWayLoss(LinkFault):
    """What one node sends to another gets lost; the other direction works."""

    name = "one_way_loss"
    from_: str  # whose frames are lost, or "all"
    to: str  # on the way to whom, or "all"
    loss: Annotated[float, Meta(gt=0, le=1)] = 1.0  # share of them

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        from_, to = chance.sample(plan.names, 2)
        return cls(from_, to, chance.choice((1.0, 1.0, 0.5, 0.2)))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        return LinkQuality(self.from_, self.to, loss=self.loss).rules(plan)


@dataclass(frozen=True, slots=True)
class Mute(LinkFault):
    """All that one node sends is lost, as with a bad port or firewall rule. It still hears."""

    name = "mute"
    node: str

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names))

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        return OneWayLoss(self.node, EVERYBODY).rules(plan)


@dataclass(frozen=True, slots=True)
class LinkQuality(LinkFault):
    """Frames on some links are lost, late, doubled, reordered or damaged; see `links.Quality`."""

    name = "link_quality"
    from_: str = EVERYBODY
    to: str = EVERYBODY
    link: int = ANY_LINK
    loss: Share = 0.0
    delay_ms: Delay = 0.0
    jitter_ms: Delay = 0.0
    duplicate: Share = 0.0
    reorder: Share = 0.0
    corrupt: Share = 0.0
    rate_kbit: Annotated[float, Meta(ge=0)] = 0.0

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """See Fault: mild enough that corosync copes with most of it."""
        if not plan.options.switch:
            return None
        whom = chance.choice((EVERYBODY, *plan.names))
        from_, to = chance.choice(((whom, EVERYBODY), (EVERYBODY, whom)))
        some = {
            "loss": chance.choice((0.01, 0.05, 0.2)),
            "delay_ms": chance.choice((1.0, 10.0, 50.0)),
            "jitter_ms": chance.choice((1.0, 10.0, 50.0)),
            "duplicate": chance.choice((0.05, 0.3)),
            "reorder": chance.choice((0.05, 0.3)),
            "corrupt": chance.choice((0.01, 0.05)),
            "rate_kbit": chance.choice((1000.0, 10_000.0)),
        }
        chosen = chance.sample(sorted(some), chance.randint(1, 3))
        return cls(from_, to, ANY_LINK, **{key: some[key] for key in chosen})

    def rules(self, plan: Plan) -> tuple[Rule, ...]:
        if not ANY_LINK <= self.link < plan.options.links:
            raise LabError(f"There is no link {self.link} in this lab.")
        quality = Quality(**{field.name: getattr(self, field.name) for field in fields(Quality)})
        if quality == Quality():
            raise LabError("Say what is wrong with the link, for example loss=0.1.")
        if self.from_ == self.to != EVERYBODY:
            raise LabError("from_ and to must be different nodes.")
        return tuple(
            Rule(sender, receiver, quality, self.link)
            for sender in (plan.names if self.from_ == EVERYBODY else (self.from_,))
            for receiver in (plan.names if self.to == EVERYBODY else (self.to,))
            if sender != receiver
        )


def _others(plan: Plan, *names: str) -> tuple[str, ...]:
    return tuple(name for name in plan.names if name not in names)
