"""The base classes of faults: immutable values with methods to inject and heal them."""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from random import Random
from typing import Any, ClassVar, Self, TypeVar

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.cluster.daemons import has_simulated_disk
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host import container
from pmxcfs_lab.plan import Plan, reference, references
from pmxcfs_lab.provider import Capability, Provider

NODE_FIELDS = ("node", "nodes", "one", "groups", "ring", "from_", "to")
"""The names of the fault fields that contain node names."""

ALL_NODES = "all"
"""The field value that selects all nodes."""

AnyFault = TypeVar("AnyFault", bound="Fault")

OWN_KINDS: list[type["Fault"]] = []
"""The fault classes that other projects have defined in this process, the oldest first."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a class is defined, so that another process can load it."""

    file: str | None
    module: str
    qualname: str


@dataclass(frozen=True, slots=True)
class Fault:
    """The base class of all faults that can be injected into a test cluster.

    The dataclass fields are the fault's settings, such as the affected node or a loss rate. The
    module `catalogue` parses them from user input, and validates them by their type annotations.
    """

    name: ClassVar[str]
    """The name of this kind of fault in the catalogue, in JSON and on the command line."""

    origin: ClassVar[Origin]

    nodes_min: ClassVar[int] = 1
    needs_corosync: ClassVar[bool] = False
    needs_disk: ClassVar[bool] = False
    needs_root_disk: ClassVar[bool] = False
    needs_capability: ClassVar[Capability | None] = None
    """The requirements that a lab must meet for this kind of fault."""

    disturbs_cluster: ClassVar[bool] = True
    """Whether the fault may keep the nodes from synchronising, so that nothing waits for that."""

    heals_last: ClassVar[bool] = False
    """Whether `heal` waits for all nodes to synchronise, which other faults can prevent."""

    def __init_subclass__(cls) -> None:
        if cls.__module__.startswith("pmxcfs_lab."):
            return
        if "origin" not in vars(cls):  # `slots=True` makes a second class, with the same attributes
            file = getattr(sys.modules.get(cls.__module__), "__file__", None)
            cls.origin = Origin(
                file and str(Path(file).resolve()), cls.__module__, cls.__qualname__
            )
        if not hasattr(cls, "name"):
            cls.name = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", cls.__name__).lower()
        OWN_KINDS.append(cls)

    def __post_init__(self) -> None:
        for field in fields(self):
            with suppress(LabError):  # `available` reports it
                object.__setattr__(
                    self, field.name, with_names(field.name, getattr(self, field.name))
                )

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
            if not container.IS_NATIVE:
                return f"This fault needs machines. {container.ONLY_LIGHT_NODES}"
            return "This fault needs machines: start the lab with `--image debian --root-disk`."
        return None

    @classmethod
    def why_unsupported(cls, provider: Provider) -> str | None:
        """Return why a provider's nodes can never have this kind of fault, or None."""
        if cls.needs_disk and Capability.DISKS not in provider.capabilities:
            return f"The provider {provider} has no simulated disks for the fault {cls.name}."
        if cls.needs_capability not in (None, *provider.capabilities):
            return f"The provider {provider} does not support the fault {cls.name}."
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

    def available(self, lab: Cluster) -> str | None:
        """Return the reason why this fault cannot be injected in `lab`, or None if it can.

        Despite the method's name, the result is not a boolean: None means "available".
        """
        if reason := self._unknown_node(lab.plan) or self.why_unsupported(lab.provider):
            return reason
        plan = lab.plan
        if self.needs_disk and not plan.options.disk:  # `Lab.fault` adds disks to single nodes
            nodes = self.touched(plan) or plan.names
            if all(has_simulated_disk(lab.provider, node) for node in nodes):
                plan = replace(plan, options=replace(plan.options, disk=True))
        return self.why_impossible(plan)

    def why_impossible(self, plan: Plan) -> str | None:
        """Return the part of `available` that needs no running lab, as for `pmxcfs-lab check`."""
        return self._unknown_node(plan) or self.lacks(plan)

    def why_ineffective(self, lab: Cluster) -> str | None:
        """Return why injecting this fault now would change nothing, or None."""
        return None

    def why_unused(self, lab: Cluster) -> str | None:
        """Return why the active fault has had no effect although it must have one, or None."""
        return None

    def is_lasting(self) -> bool:
        """Whether this is a state that `lapse` observes, and not an event that can be repeated."""
        return type(self).lapse is not Fault.lapse

    def _unknown_node(self, plan: Plan) -> str | None:
        values = {key: getattr(self, key, ()) for key in NODE_FIELDS}
        if values["node"] == ALL_NODES and not hasattr(self, "origin"):
            return "The field `node` takes one node, not all."
        unknown = set(map(plan.resolve, nodes_in(values))) - set(plan.names)
        nodes = ", ".join(plan.names)
        return (
            f"There is no {min(unknown)} in this lab. Its nodes are {nodes}." if unknown else None
        )

    def inject(self, lab: Cluster) -> None:
        """Inject this fault into the lab. The fault lasts until `heal` is called."""
        raise NotImplementedError(f"The fault {self.name} has no method `inject`.")

    def lapse(self, lab: Cluster) -> str | None:
        """Return the reason why this fault is no longer in force, or None if it still is."""
        return None

    def heal(self, lab: Cluster) -> None:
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

    def heal(self, lab: Cluster) -> None:
        lab.start(self.node)


def with_names(field: str, value: Any) -> Any:  # noqa: ANN401  # depends on the field
    """Return a field's value, with the nodes in it as names: "1,2" gives ("node1", "node2")."""
    if field not in NODE_FIELDS or value in (ALL_NODES, None):
        return value
    if field == "groups":
        groups = value if isinstance(value, list | tuple) else str(value).split("/")
        return tuple(map(references, groups))
    return references(value) if field in ("nodes", "one", "ring") else reference(value)


def resolved(fault: AnyFault, plan: Plan) -> AnyFault:
    """Return a fault in which nodes that were given by number have their names in this lab."""

    def named(value: Any) -> Any:  # noqa: ANN401  # depends on the field
        return tuple(map(named, value)) if isinstance(value, tuple) else plan.resolve(value)

    given = {key.name: getattr(fault, key.name) for key in fields(fault) if key.name in NODE_FIELDS}
    changes = {key: named(value) for key, value in given.items() if named(value) != value}
    return replace(fault, **changes) if changes else fault


def nodes_in(values: Mapping[str, object]) -> set[str]:
    """Return the nodes that the fields of a fault name."""
    return {name for field in NODE_FIELDS for name in _flatten(values.get(field))} - {ALL_NODES}


def _flatten(value: object) -> Iterator[str]:
    if isinstance(value, list | tuple):
        for item in value:
            yield from _flatten(item)
    elif value is not None:
        yield str(value)
