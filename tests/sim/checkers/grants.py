"""The invariant that a lock or a VMID is only granted after the other members have received it."""

import re

from pmxcfs.core.tree.operations import Create, Mkdir, Rename
from pmxcfs.daemon.replication.core import Mode
from tests.sim.checkers.checker import Checker

_GUEST = re.compile(rb"nodes/[^/]+/(?:qemu-server|lxc)/\d+\.conf")


class ClaimsReachAll(Checker):
    """No member of the group continues without a lock or a new guest that was granted in it.

    Otherwise that member could grant the same lock or VMID to another caller.
    """

    def __init__(self):
        self._guests_before = {}
        self._applied = {}
        self._granted = {}
        self._left_with = {}

    def on_rest(self, node):
        guests = node.running.replica.memdb.guests
        self._guests_before[node.node_id] = {(each.vmid, each.node, each.kind) for each in guests}

    def on_applied(self, node, operation, before, after):
        replica = node.running.replica
        guests = self._guests_before.get(node.node_id, set())
        self.on_rest(node)
        is_own = replica.memdb.tree.root.writer == node.node_id
        if is_own and _is_claim(operation, guests != self._guests_before[node.node_id]):
            entry = replica.memdb.tree.find(_path_of(operation))
            self._applied[node.node_id, operation] = _era_of(node), after.version, entry

    def on_replaced(self, node, before, after):
        self.on_rest(node)

    def on_answered(self, node, request, result):
        same = [other for other in node.requests if other.operation == request.operation]
        era, version, entry = self._applied.pop((node.node_id, request.operation), (None,) * 3)
        if result < 0 or entry is None or same:  # equal requests cannot be told apart
            return
        if era == _era_of(node):
            self._granted.setdefault(era, []).append((version, request))
            self._compare(era)

    def on_configuration(self, node):
        replica = node.running.replica
        if replica.view and replica.mode is Mode.SYNCED and node.running.member in replica.view:
            era = _era_of(node)
            self._left_with.setdefault(era, []).append((node.state.version, node.node_id))
            self._compare(era)

    def _compare(self, era):
        for version, request in self._granted.get(era, ()):
            for reached, node_id in self._left_with.get(era, ()):
                if reached < version:
                    self.refuse(
                        f"node {request.node_id} is granted {request.operation}, and node "
                        f"{node_id} goes on without it"
                    )


def _era_of(node):
    """Return a key that is equal on all members of the same synchronisation."""
    return node.running.replica.chain.point_at(0)


def _path_of(operation):
    return operation.target if isinstance(operation, Rename) else operation.path


def _is_claim(operation, have_guests_changed):
    if isinstance(operation, Mkdir):
        return operation.path.startswith(b"priv/lock/")
    is_guest = isinstance(operation, Create | Rename) and _GUEST.fullmatch(_path_of(operation))
    return bool(is_guest) and have_guests_changed
