"""The invariant of each host's local corosync.conf, which the daemon updates from the tree."""

import re

from tests.sim.checkers.checker import Checker


class HostFileFollows(Checker):
    """A host's file is never replaced by an older one, and a valid file never by an invalid one.

    After the cluster has settled, each host has the tree's file, unless its own is newer.
    """

    def on_published(self, node, before, after):
        if not _version(before or b"") <= _version(after) or not _is_good(after):
            self.refuse(f"on node {node.node_id} {after!r} replaces {before!r}")

    def on_settled(self, rings):
        for ring in rings:
            for node in ring:
                self._compare(node)

    def _compare(self, node):
        entry = node.running.replica.memdb.tree.find(b"corosync.conf")
        text = entry.data if entry is not None else b""
        host_text = node.host_file or b""
        is_due = _is_good(text) and _version(text) >= _version(host_text)
        if is_due and text != host_text and not node.is_failed:
            self.refuse(f"node {node.node_id} has {text!r}, its host still {host_text!r}")


def _is_good(text):
    """Whether corosync can parse the file. The simulator's invalid files lack their braces."""
    return _version(text) > 0 and text.endswith(b"}")


def _version(text):
    found = re.search(rb"config_version\s*:\s*(\d+)", text)
    return int(found[1]) if found else 0
