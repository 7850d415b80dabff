"""Checks that the locks of a node's own files can be taken, which only that node can grant."""

from collections.abc import Iterator

from pmxcfs.core.pve.files import node_with_locks_of
from pmxcfs.core.pve.guests import guest_at
from pmxcfs.tools.check.comparison import Comparison, Finding
from pmxcfs.tools.planner.decisions import Decision, Kind


def check_locks(trees: Comparison) -> Iterator[Decision]:
    """Object to each change of a file that a task may be changing. No task edits a missing one."""
    for path in sorted(trees.paths & trees.present.files.keys()):
        if (node := node_with_locks_of(path)) and trees.context.is_out_of_reach(node):
            guest = guest_at(path)
            yield Kind.WARNING.of(
                guest.vmid if guest else path, Finding.LOCK_UNREACHABLE, node=node
            )
