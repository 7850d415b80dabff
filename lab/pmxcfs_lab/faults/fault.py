"""The base of all faults: values that can inject and heal themselves in a lab."""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any, ClassVar, Self

from pmxcfs_lab.lab import Lab
from pmxcfs_lab.plan import Plan

NODE_FIELDS = ("node", "nodes", "one", "groups", "ring", "from_", "to")
"""Fields of faults that hold nodes."""

EVERYBODY = "all"
"""Stands for all nodes in a field of a fault."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault; its fields say where, and how severe it is.

    `catalogue` takes them from people and checks them by their types.
    """

    name: ClassVar[str]
    """The kind, as in the catalogue, in JSON and on the command line."""

    nodes_min: ClassVar[int] = 1
    needs_corosync: ClassVar[bool] = False
    needs_disk: ClassVar[bool] = False
    """What a lab must have."""

    @classmethod
    def lacks(cls, plan: Plan) -> str | None:
        """Return why such a lab cannot have this kind, or None."""
        if len(plan.names) < cls.nodes_min:
            return f"It needs a lab of at least {cls.nodes_min} nodes."
        if cls.needs_corosync and plan.local:
            return "The nodes of this lab stand alone, without corosync."
        if cls.needs_disk and not plan.options.disk:
            return "It needs disks that can fail: start the lab with `--disk`."
        return None

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """Return a random fault of this kind, or None if a seed should not choose it in this lab.

        The same state of `chance` and an equal plan give an equal fault.
        """
        return None

    def touched(self, plan: Plan) -> tuple[str, ...]:
        """Return the nodes whose services may end because of it."""
        return ()

    def available(self, lab: Lab) -> str | None:
        """Return None, or why this lab cannot have it: a sentence for people."""
        named = {name for field in NODE_FIELDS for name in _flat(getattr(self, field, ()))}
        for stranger in sorted(named - {*lab.plan.names, EVERYBODY}):
            return f"There is no {stranger} in this lab."
        return self.lacks(lab.plan)

    def inject(self, lab: Lab) -> None:
        """Make it happen; it lasts until `heal`."""
        raise NotImplementedError

    def heal(self, lab: Lab) -> None:
        """End it, and restart services; does not wait until the cluster has recovered."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class NodeFault(Fault):
    """A fault of one node, after which its services are started."""

    node: str

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """See Fault: a random node, and default values."""
        return cls(chance.choice(plan.names))

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return (self.node,)

    def heal(self, lab: Lab) -> None:
        lab.start(self.node)


def _flat(value: Any) -> Iterator[str]:  # noqa: ANN401  # a node, or tuples of them
    if isinstance(value, str):
        yield value
    else:
        for item in value:
            yield from _flat(item)
