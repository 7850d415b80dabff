"""The true ancestry of all tree states on all nodes, as a reference for the checkers."""

from dataclasses import dataclass

from pmxcfs.core.tree.index import tree_checksum


@dataclass(frozen=True, slots=True)
class State:
    """Identifies the content of a tree: two nodes with equal states have equal trees."""

    version: int
    checksum: bytes

    def __str__(self):
        return f"{self.version}:{self.checksum.hex()[:6]}"


def state_of(tree):
    """Return the current state of a tree."""
    return State(tree.root.version, tree_checksum(tree))


class Lineage:
    """Records the parent of each state, and the operation that led from the parent to it.

    A state has one parent, except in the rare case that an operation removes the only difference
    between two states.
    """

    def __init__(self):
        self._origins = {}

    def add(self, before, operation, after):
        """Note that ``operation`` led from one state to the other."""
        self._origins.setdefault(after, {})[before] = operation

    def includes(self, state, ancestor):
        """Whether ``state`` is ``ancestor`` or was made from it by operations alone."""
        waiting = [state]
        seen = set()
        while waiting:
            child = waiting.pop()
            if child == ancestor:
                return True
            if child.version > ancestor.version and child not in seen:
                seen.add(child)
                waiting += self._origins.get(child, ())
        return False

    def ancestor(self, state, version):
        """Return the ancestor of ``state`` at a version, or None if it is unknown."""
        while state.version > version:
            origins = self._origins.get(state)
            if not origins:
                return None
            state = next(iter(origins))
        return state

    def common_ancestor(self, one, other):
        """Return the last common ancestor of two states, or None if it is unknown."""
        while one is not None and not self.includes(other, one):
            one = self.ancestor(one, one.version - 1)
        return one

    def has_been_applied(self, state, operation, depth_max=200):
        """Whether the operation is among the last that led to ``state``."""
        level = {state}
        for _ in range(depth_max):
            origins = [self._origins[child] for child in level if child in self._origins]
            if any(operation in origin.values() for origin in origins):
                return True
            level = {parent for origin in origins for parent in origin}
            if not level:
                break
        return False

    def forget(self):
        """Discard the recorded states. Call this once all nodes are in the same state."""
        self._origins.clear()
