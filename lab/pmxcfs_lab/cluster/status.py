"""Evaluates node probes: each node's status, whether all are in sync, and how /etc/pve differs."""

import hashlib
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

EXITED = "exited "
"""The prefix of a failed service's state. The exit status follows it."""

KILLED = f"{EXITED}137"

Tree = Mapping[str, Mapping[str, object]]
"""A node's replicated entries by path, as `probe.tree_entries` returns them."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node. A field is None if its value could not be determined."""

    name: str
    corosync: str = "down"  # "up", "down", "exited N", or "no answer"
    pmxcfs: str = "down"  # as for corosync, or "no mount" if it runs but has not mounted yet
    quorate: bool | None = None  # as pmxcfs sees it, which decides whether writes are allowed
    members: tuple[str, ...] = ()  # the nodes whose pmxcfs is in the same process group
    sync: str | None = None  # "synced", "update", ...; only this project's daemon reports it
    tree_version: int | None = None  # the change counter; only this project's daemon reports it
    fingerprint: str | None = None  # a hash of the tree; equal hashes mean equal trees
    fingerprint_kind: str | None = None  # "checksum" (Python pmxcfs) or "digest" (all entries)
    leader: int | None = None  # node id of the leader of the last synchronisation
    equal: bool | None = None  # whether the node's tree equals the most common tree in the lab
    ring: str | None = None  # the id of corosync's ring; None unless corosync is quorate

    @property
    def services(self) -> dict[str, str]:
        """The states of corosync and pmxcfs, by service name."""
        return {"corosync": self.corosync, "pmxcfs": self.pmxcfs}


def read_probe(name: str, seen: Mapping[str, Any] | None) -> NodeStatus:
    """Build the `NodeStatus` of the node `name` from the raw report `seen`.

    The report has the output of `node.probe.inspect_node`, plus the states of the node's services.
    It is None if the node did not respond.
    """
    if seen is None:
        return NodeStatus(name, corosync="no answer", pmxcfs="no answer")
    services = seen["services"]
    mount = seen["mount"]
    daemon = seen["daemon"]
    unresponsive_state = "no answer" if seen.get("hangs") else "no mount"
    row = NodeStatus(
        name,
        _service_state(services["corosync"], seen["corosync"], "no answer"),
        _service_state(services["pmxcfs"], mount is not None, unresponsive_state),
        ring=seen.get("ring"),
    )
    if daemon is not None:
        row = replace(
            row,
            quorate=daemon["quorate"],
            members=tuple(sorted(member["name"] for member in daemon["members"] if member["name"])),
            sync=daemon["sync"],
            tree_version=daemon["tree_version"],
            leader=daemon.get("leader"),
            fingerprint=daemon["tree_checksum"],
            fingerprint_kind="checksum",
        )
    elif mount is not None:
        online = tuple(sorted(node for node, facts in mount["members"].items() if facts["online"]))
        row = replace(row, quorate=mount["quorate"], members=online)
    if (tree := seen.get("tree")) is not None:
        row = replace(row, fingerprint=tree_digest(tree), fingerprint_kind="digest")
    return row


def _service_state(
    state: Mapping[str, int | None], is_answering: bool, unresponsive_state: str
) -> str:
    if state["pid"] is not None:
        return "up" if is_answering else unresponsive_state
    return f"{EXITED}{state['exit_status']}" if state["exit_status"] else "down"


def tree_digest(tree: Tree) -> str:
    """Return a digest of the owner, size, mtime and content of all entries.

    Modes are excluded because they depend on quorum, and a node without quorum may still have
    identical files.
    """
    entries = {
        path: {key: value for key, value in entry.items() if key != "mode"}
        for path, entry in tree.items()
    }
    return hashlib.sha256(json.dumps(entries, sort_keys=True).encode()).hexdigest()


def compare_trees(rows: Sequence[NodeStatus]) -> list[NodeStatus]:
    """Return copies of the statuses, with `equal` saying which nodes agree on /etc/pve.

    `equal` is True if the node's hash of /etc/pve is the most common one among `rows`. It is False
    for any other hash, and None if the hash is unknown.
    """
    counted = Counter(row.fingerprint for row in rows if row.fingerprint)
    most = counted.most_common(1)[0][0] if counted else None
    return [
        replace(row, equal=None if row.fingerprint is None else row.fingerprint == most)
        for row in rows
    ]


def why_not_settled(
    rows: Sequence[NodeStatus], *, local: bool = False, busy: bool = False
) -> str | None:
    """Return the reason why these nodes are not in sync yet, or None if they are.

    Nodes are in sync when exactly these nodes form a quorate cluster and agree on /etc/pve.

    Standalone nodes (`local`) need only be mounted. While clients write (`busy`), /etc/pve may
    differ between nodes.
    """
    for row in rows:  # a daemon that is down is why the other nodes lack a member
        if row.pmxcfs != "up":
            return f"{row.name}: pmxcfs {row.pmxcfs}"
        if not local and row.corosync != "up":
            return f"{row.name}: corosync {row.corosync}"
    for row in rows:
        # Another daemon's .members only lists nodes that are also in its status group. So it may
        # omit nodes with this project's daemon, but must not list a node outside of `rows`.
        wanted = {other.name for other in rows if row.sync or not other.sync}
        is_in_group = wanted <= set(row.members) <= {other.name for other in rows}
        for is_met, reason in (
            (row.quorate, "not quorate"),
            (local or row.sync in (None, "synced"), f"sync state {row.sync}"),
            (local or is_in_group, f"members are {', '.join(row.members) or 'none'}"),
            (local or busy or row.fingerprint, "pmxcfs has not reported a checksum yet"),
        ):
            if not is_met:
                return f"{row.name}: {reason}"
    if not (local or busy) and len({row.fingerprint for row in rows}) > 1:
        checksums = ", ".join(f"{row.name} {str(row.fingerprint)[:8]}" for row in rows)
        return f"the checksums of /etc/pve differ: {checksums}"
    return None


def differences(tree_of: Mapping[str, Tree]) -> list[str]:
    """Return one line for each entry that is not the same on all nodes; empty if all are equal."""
    (first, expected), *others = tree_of.items()
    lines = []
    for name, tree in others:
        for path in sorted(expected.keys() | tree.keys()):
            ours, theirs = expected.get(path), tree.get(path)
            if ours and theirs and path == "cluster-id":  # only newer daemons make it read-only
                theirs = {**theirs, "mode": ours["mode"]}
            if ours != theirs:
                here, there = _describe_difference(ours, theirs), _describe_difference(theirs, ours)
                lines.append(f"{path}: {first} {here}, {name} {there}")
    return lines


def describe(lines: Sequence[str], shown_max: int = 10) -> str:
    """Join the first `shown_max` lines into one text, and append the number of omitted lines."""
    more = [f"and {len(lines) - shown_max} more"] if len(lines) > shown_max else []
    return "\n".join([*lines[:shown_max], *more])


def _describe_difference(
    entry: Mapping[str, object] | None, other: Mapping[str, object] | None
) -> str:
    """Describe how a tree entry on one node differs from the same path's entry on another node."""
    if entry is None:
        return "lacks it"
    if other is None:
        return "has it"
    return " ".join(f"{key}={value}" for key, value in entry.items() if other.get(key) != value)
