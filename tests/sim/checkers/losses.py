"""The invariant that a synchronisation keeps a losing tree if and only if changes would be lost."""

from collections import defaultdict
from dataclasses import dataclass

from pmxcfs.core.tree.entry import ROOT_INODE
from tests.sim.checkers.checker import Checker
from tests.sim.checkers.lineage import State


@dataclass(slots=True)
class _Replacement:
    """A tree that a synchronisation replaced, and the number of kept trees before that.

    Attributes:
        base: the last common ancestor of both trees; None if it is no longer recorded.
    """

    before: State
    after: State
    base: State | None
    lost: list[bytes]
    kept: int


class KeepsWhatItDrops(Checker):
    """A node that only missed changes keeps no tree; a node that loses changes keeps its tree.

    The node must also know where the trees diverged. The checker takes that from the true ancestry,
    and compares the files of the three states by path.

    There are exceptions. A process that exits while its ring breaks may be ahead of the others, and
    cannot report its lineage; the others are then uncertain, and keep their trees. A process that
    dies between storing a copy and storing its lineage leaves a gap, so nodes may only have an
    estimate until all have been in sync again. A crash also loses the fingerprints which show that
    two eras began with the same held messages.
    """

    def __init__(self, lineage):
        self._lineage = lineage
        self._files = {}
        self._pending = {}
        self._eras = defaultdict(set)
        self._has_gap = self._has_death = False
        self.kept_count = 0

    def on_rest(self, node):
        self._remember(node, node.state)

    def on_applied(self, node, operation, before, after):
        self._remember(node, after)
        self._eras[after].add(node.running.replica.chain.agreement)

    def on_replaced(self, node, before, after):
        self._remember(node, after)
        base, lost = self._lineage.common_ancestor(before, after), []
        if base is not None:
            lost = lost_paths(*(self._files[state] for state in (base, before, after)))
        self._pending[node.node_id] = _Replacement(before, after, base, lost, node.kept)

    def on_committed(self, node):
        seen = self._pending.pop(node.node_id, None)
        if seen is None or not self._lineage.includes(node.state, seen.after):
            return
        has_kept = node.kept > seen.kept
        self.kept_count += has_kept
        if self._has_gap or seen.base is None:
            return
        fork = node.last_loss.fork if has_kept else None
        if fork is not None and self._has_death and self._was_made_twice(seen.base, fork):
            return
        is_in_doubt = self._has_death and fork is not None and fork.certain < fork.possible
        if has_kept and seen.base == seen.before and not is_in_doubt:
            self.refuse(f"node {node.node_id} keeps {seen.before}, which {seen.after} came from")
        if seen.lost and not has_kept:
            self.refuse(f"node {node.node_id} drops its changes of {seen.lost} without a trace")
        if fork is not None and not self._is_common(seen, fork):
            self.refuse(f"node {node.node_id} takes {fork} for the common state {seen.base}")

    def on_stopped(self, node):
        seen = self._pending.pop(node.node_id, None)
        self._has_death = True
        self._has_gap |= seen is not None and node.saved_state() != seen.before

    def forget(self):
        """Reset the checker once all nodes are in the same state."""
        self._has_gap = self._has_death = False

    def _is_common(self, seen, fork):
        """Whether the fork names the last common ancestor, or a later tree that both sides had."""
        if fork.certain <= seen.base.version:
            return seen.base.version <= fork.possible
        states = [self._lineage.ancestor(end, fork.certain) for end in (seen.before, seen.after)]
        if any(state is None or state.version != fork.certain for state in states):
            return False
        return self._files[states[0]] == self._files[states[1]]

    def _was_made_twice(self, base, fork):
        """Whether both sides made the same change after the fork, in different eras."""
        if fork.possible >= base.version:
            return False
        return len(self._eras[self._lineage.ancestor(base, fork.possible + 1)]) > 1

    def _remember(self, node, state):
        if state not in self._files:
            self._files[state] = files_of(node.running.replica.memdb.tree)


def files_of(tree):
    """Return inode and content of all entries by their paths; directories have None."""
    return {
        tree.path_of(entry.inode): (entry.inode, None if entry.is_directory else entry.data)
        for entry in tree.entries()
        if entry.inode != ROOT_INODE
    }


def lost_paths(base, ours, theirs):
    """Return the paths that the loser has changed and that differ in the winner, except locks.

    If the loser removed a file and the winner created a new one, nothing is lost: both changes
    could have happened in that order.
    """
    lost = []
    for path in sorted(base.keys() | ours.keys()):
        before, mine, other = (files.get(path, (None, "absent")) for files in (base, ours, theirs))
        is_made_anew = path not in ours and other[0] != before[0]
        if mine[1] not in (before[1], other[1]) and not is_made_anew:
            lost.append(path)
    return [path for path in lost if not path.startswith(b"priv/lock")]
