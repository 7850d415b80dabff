"""The base classes of faults: immutable values with methods to inject and heal them."""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any, ClassVar, Self

from pmxcfs_lab.lab import Lab
from pmxcfs_lab.plan import Plan

NODE_FIELDS = ("node", "nodes", "one", "groups", "ring", "from_", "to")
"""The names of the fault fields that contain node names."""

ALL_NODES = "all"
"""The field value that selects all nodes."""


@dataclass(frozen=True, slots=True)
class Fault:
    """The base class of all faults that can be injected into a test cluster.

    The dataclass fields are the fault's settings, such as the affected node or a loss rate. The
    module `catalogue` parses them from user input, and validates them by their type annotations.
    """

    name: ClassVar[str]
    """The name of this kind of fault in the catalogue, in JSON and on the command line."""

    nodes_min: ClassVar[int] = 1
    needs_corosync: ClassVar[bool] = False
    needs_disk: ClassVar[bool] = False
    needs_root_disk: ClassVar[bool] = False
    """The requirements that a lab must meet for this kind of fault."""

    heals_last: ClassVar[bool] = False
    """Whether `heal` waits for all nodes to synchronise, which other faults can prevent."""

    @classmethod
    def lacks(cls, plan: Plan) -> str | None:
        """Return why this kind of fault is impossible in the cluster `plan` describes, or None."""
        if len(plan.names) < cls.nodes_min:
            return f"This fault needs a lab of at least {cls.nodes_min} nodes."
        if cls.needs_corosync and plan.local:
            return "The nodes of this lab run standalone, without corosync."
        if cls.needs_disk and not plan.options.disk:
            return "This fault needs simulated disks: start the lab with `--disk`."
        if cls.needs_root_disk and not plan.options.root_disk:
            return "This fault needs machines: start the lab with `--image debian --root-disk`."
        return None

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """Return a fault of this kind with random settings, for the cluster `plan` describes.

        Return None if this kind is never chosen at random for such a cluster. The same `plan` and
        the same state of the random generator `chance` always give the same fault.
        """
        return None

    def touched(self, plan: Plan) -> tuple[str, ...]:
        """Return the nodes whose services may exit because of this fault."""
        return ()

    def available(self, lab: Lab) -> str | None:
        """Return the reason why this fault cannot be injected in `lab`, or None if it can.

        Despite the method's name, the result is not a boolean: None means "available".
        """
        named = {name for field in NODE_FIELDS for name in _flatten(getattr(self, field, ()))}
        for unknown in sorted(named - {*lab.plan.names, ALL_NODES}):
            return f"There is no {unknown} in this lab."
        return self.lacks(lab.plan)

    def inject(self, lab: Lab) -> None:
        """Inject this fault into the lab. The fault lasts until `heal` is called."""
        raise NotImplementedError

    def lapse(self, lab: Lab) -> str | None:
        """Return what shows that something on a node has ended this fault, or None."""
        return None

    def heal(self, lab: Lab) -> None:
        """End the fault, and restart any daemons that it has stopped.

        This does not wait for the cluster to recover, unless `heals_last` is set.
        """
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class NodeFault(Fault):
    """A fault that affects one node. By default, healing starts the node's services."""

    node: str

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """Return this fault for a random node, with default values for the other fields."""
        return cls(chance.choice(plan.names))

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return (self.node,)

    def heal(self, lab: Lab) -> None:
        lab.start(self.node)


def _flatten(value: Any) -> Iterator[str]:  # noqa: ANN401  # a node name, or nested tuples
    if isinstance(value, str):
        yield value
    else:
        for item in value:
            yield from _flatten(item)
