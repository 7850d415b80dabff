"""The id types for nodes, processes and group members, and the ``value`` class decorator.

``value`` makes a dataclass whose instances must not be modified. Only mypy enforces that, because
frozen dataclasses take four times as long to instantiate.
"""

# For mypy and mypyc, ``value`` is ``dataclasses.dataclass`` itself.
#
# Each change of the file tree creates about a dozen instances of value classes. Those classes have
# ``Final`` fields and an explicit ``__init__``. mypyc does not compile the ``__init__`` that
# ``dataclass`` generates, which is therefore ten times slower.

from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, NewType

NodeId = NewType("NodeId", int)
"""A corosync node id (u32); 0 stands for "no cluster"."""

Pid = NewType("Pid", int)
"""A process id as corosync reports it."""

LOCAL_NODE_ID = NodeId(0)
"""The node id recorded as the writer of every change in standalone mode."""


class Member(NamedTuple):
    """One process in a closed process group. Two processes on one node are two members.

    Members are sorted by node id, then by process id.
    """

    node_id: NodeId
    pid: Pid


@lru_cache
def member_of(node_id: int, pid: int) -> Member:
    """Return the member that a message names. A named tuple is slow to make, and they recur."""
    return Member(NodeId(node_id), Pid(pid))


if TYPE_CHECKING:
    from dataclasses import dataclass as value
else:
    from dataclasses import dataclass

    def value(*, slots: bool, frozen: bool = False, unsafe_hash: bool = False) -> object:
        """Turn a class with annotated fields into a value class: hashable, compared by fields.

        ``dataclass`` compiles source code for every method that it generates, which would take a
        fifth of the CPU time at startup. So it is only used to generate ``__init__``, for classes
        that do not define one. Equality, hashing and ``repr`` are added as ordinary functions.
        """
        del frozen, unsafe_hash

        def make(kind: type) -> type:
            has_slots = slots and not hasattr(kind, "__mypyc_attrs__")  # mypyc has its own layout
            has_init = "__init__" in vars(kind)
            made = dataclass(init=not has_init, repr=False, eq=False, slots=has_slots)(kind)
            _add_methods(made, made.__match_args__)
            return made

        return make

    def _add_methods(kind: type, names: tuple[str, ...]) -> None:
        fields = attrgetter(*names) if names else type

        def are_equal(one: object, other: object) -> bool:
            return fields(one) == fields(other) if type(one) is type(other) else NotImplemented

        def text(one: object) -> str:
            described = (f"{name}={getattr(one, name)!r}" for name in names)
            return f"{type(one).__name__}({', '.join(described)})"

        kind.__eq__, kind.__hash__ = are_equal, lambda one: hash(fields(one))
        if "__repr__" not in vars(kind):
            kind.__repr__ = text


__all__ = ["LOCAL_NODE_ID", "Member", "NodeId", "Pid", "member_of", "value"]
