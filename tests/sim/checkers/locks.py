"""Invariants of cluster locks, which are the directories directly below ``priv/lock``.

A client creates the directory, works for at most a minute, and removes it. Other clients that find
the directory request an unlock, which succeeds once it has been unchanged for over two minutes.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from errno import EEXIST

from pmxcfs.core.ids import NodeId
from pmxcfs.core.tree.index import entry_checksum
from pmxcfs.core.tree.operations import Delete, Mkdir, Rename, Unlock
from tests.sim.checkers.checker import Checker
from tests.sim.checkers.lineage import State

HOLD_S_MAX = 60
"""The longest time for which Proxmox's clients hold a lock."""

LIFETIME_S = 120

_DIRECTORY = b"priv/lock"


@dataclass(frozen=True, slots=True)
class _Tenure:
    node_id: NodeId
    since_s: int
    state: State


class OneLockHolder(Checker):
    """Within one history, a lock has at most one holder.

    A caller whose mkdir succeeded holds the lock for a minute, or until the directory is removed
    explicitly. Only then, or after the lock has expired, may another caller's mkdir succeed.

    Diverged histories can have two holders: a node that is isolated before the others receive its
    acknowledged change loses that change (see ``AcknowledgedSurvives``). So mutual exclusion holds
    on the side of a partition that keeps the majority.
    """

    def __init__(self, lineage, now_s):
        self._lineage = lineage
        self._now_s = now_s
        self._made = {}
        self._tenures = {}
        self._removals = {}

    def on_applied(self, node, operation, before, after):
        match operation:
            case Mkdir(path) if _is_lock(path):
                self._made[node.node_id, path] = after
            case Delete(path) | Rename(_, path) if _is_lock(path):
                self._removals.setdefault(path, set()).add(after)
            case Unlock(path):
                self._look_for_a_holder(path, after, f"node {node.node_id} releases the lock")

    def on_answered(self, node, request, result):
        path = request.operation.path
        if result < 0 or not isinstance(request.operation, Mkdir) or not _is_lock(path):
            return
        state = self._made.get((node.node_id, path))
        if state is None:
            return  # answered but not applied, which another checker reports
        self._look_for_a_holder(path, state, f"node {node.node_id} is told that it made the lock")
        tenure = _Tenure(node.node_id, self._now_s(), state)
        self._tenures.setdefault(path, []).append(tenure)

    def forget(self, state):
        """Reset once all nodes are in this state. A holder's lock is in it, or is lost."""
        self._made.clear()
        self._tenures = {path: list(self._standing(path)) for path in self._tenures}
        self._removals.clear()
        for path, tenures in self._tenures.items():
            self._tenures[path] = [
                replace(tenure, state=state)
                for tenure in tenures
                if self._lineage.includes(state, tenure.state)
            ]

    def _look_for_a_holder(self, path, state, event):
        for tenure in self._standing(path):
            if tenure.state != state and self._lineage.includes(state, tenure.state):
                age_s = self._now_s() - tenure.since_s
                self.refuse(f"{event} {path!r}, which node {tenure.node_id} holds since {age_s} s")

    def _standing(self, path):
        """Yield the tenures of locks that have neither been released nor expired."""
        for tenure in self._tenures.get(path, ()):
            is_over = self._now_s() - tenure.since_s >= HOLD_S_MAX or any(
                self._lineage.includes(removal, tenure.state)
                for removal in self._removals.get(path, ())
            )
            if not is_over:
                yield tenure


class LockAges(Checker):
    """An unlock request is granted if and only if the lock was unchanged for over two minutes.

    The time counts from when this process first saw the lock in its current state. Neither a
    synchronisation nor a step of the system clock affects it.
    """

    def __init__(self, now_s):
        self._now_s = now_s
        self._since_s = {}

    def on_rest(self, node):
        known = self._since_s.get(node.node_id, {})
        locks = node.locks()
        if locks or known:
            now_s = self._now_s()
            self._since_s[node.node_id] = {
                checksum: known.get(checksum, now_s) for checksum in locks
            }

    def on_asked_to_unlock(self, node, request, *, is_granted):
        entry = node.running.replica.memdb.tree.find(request.path)
        age_s = 0
        if entry is not None and entry_checksum(entry) == request.checksum:
            now_s = self._now_s()
            age_s = now_s - self._since_s.get(node.node_id, {}).get(request.checksum, now_s)
        if is_granted != (age_s > LIFETIME_S):
            verdict = "releases" if is_granted else "does not release"
            self.refuse(f"node {node.node_id} {verdict} {request.path!r}, unchanged for {age_s} s")

    def on_stopped(self, node):
        self._since_s.pop(node.node_id, None)


class OwnLock(Checker):
    """A mkdir never fails with EEXIST because of the directory that it has created itself.

    The inode identifies that directory. A diverged node may have applied the request, while the
    caller's node has another node's directory at the same path.
    """

    def __init__(self):
        self._asked = Counter()
        self._made = defaultdict(set)

    def on_begun(self, request):
        if isinstance(request.operation, Mkdir):
            self._asked[request.node_id, request.operation.path] += 1

    def on_applied(self, node, operation, before, after):
        if isinstance(operation, Mkdir):
            root = node.running.replica.memdb.tree.root
            self._made[NodeId(root.writer), operation.path].add(root.version)  # the new inode

    def on_answered(self, node, request, result):
        if result != -EEXIST or not isinstance(request.operation, Mkdir):
            return
        name = (node.node_id, request.operation.path)
        if self._asked[name] != 1 or name not in self._made:
            return
        existing = node.running.replica.memdb.tree.find(request.operation.path)
        if existing is None or existing.inode in self._made[name]:
            self.refuse(f"node {node.node_id} conflicts with its own {request.operation}")

    def on_settled(self, rings):
        """Discard the requests that can no longer be in flight."""
        if len(rings) == 1:
            self._asked.clear()
            self._made.clear()


def _is_lock(path):
    return path.rpartition(b"/")[0] == _DIRECTORY
