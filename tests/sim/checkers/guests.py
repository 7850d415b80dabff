"""The invariant that VMIDs are unique."""

import re
from collections import Counter

from tests.sim.checkers.checker import Checker

_CONFIGURATION = re.compile(rb"nodes/[^/]+/(?:qemu-server|lxc|openvz)/(\d+)\.conf")


class GuestsUnique(Checker):
    """At any time and on every node, a VMID has at most one configuration file."""

    def on_applied(self, node, operation, before, after):
        path = getattr(operation, "target", operation.path)
        if _CONFIGURATION.fullmatch(path):
            self._count(node)

    def on_replaced(self, node, before, after):
        self._count(node)

    def _count(self, node):
        tree = node.running.replica.memdb.tree
        paths = [tree.path_of(entry.inode) for entry in tree.entries() if not entry.is_directory]
        matches = [match for path in paths if (match := _CONFIGURATION.fullmatch(path))]
        count_of = Counter(match[1] for match in matches)
        twice = [match[0] for match in matches if count_of[match[1]] > 1]
        if twice:
            self.refuse(f"node {node.node_id} has a duplicate VMID: {twice}")
