"""Invariants of the status group after the cluster has settled."""

from pmxcfs.daemon.replication.core import Mode
from tests.sim.checkers.checker import ViolationError


def check_settled(world):
    """Assert that all nodes show the same status after the cluster has settled.

    Raises:
        ViolationError: the nodes differ.
    """
    for claim in CLAIMS:
        sentence = claim(world)
        if sentence is not None:
            raise ViolationError(claim, sentence)


def all_are_in_sync(world):
    """No node is still synchronising."""
    for process in world.processes.values():
        if process.node.mode is not Mode.SYNCED:
            return f"{process.me} is in mode {process.node.mode.name}"
    return None


def entries_are_logged_once(world):
    """No log has an entry twice."""
    for process in world.processes.values():
        keys = [entry.key for entry in process.node.status.log.entries()]
        if len(set(keys)) < len(keys):
            return f"{process.me} shows an entry of the cluster log twice"
    return None


def logs_are_equal(world):
    """All nodes have byte-identical cluster logs."""
    logs = {process.me: process.node.status.log.state() for process in world.processes.values()}
    if len(set(logs.values())) > 1:
        texts = {
            process.me: [entry.message for entry in process.node.status.log.entries()]
            for process in world.processes.values()
        }
        return f"the cluster logs differ: {texts}"
    return None


def values_are_known(world):
    """All nodes show the values that each node's clients have set. Removed values may remain."""
    for process in world.processes.values():
        for node_id, published in world.published.items():
            shown = _shown(process, node_id)
            for key, value in published.items():
                if value and shown.get(key) != value:
                    return (
                        f"{process.me} shows {shown.get(key)!r} for {key!r} of {node_id}: {value!r}"
                    )
    return None


def all_are_online(world):
    """Every node reports all nodes as online."""
    for process in world.processes.values():
        membership = process.node.status.membership
        online = {node_id for node_id in world.node_ids if membership.is_online(node_id)}
        if online != set(world.node_ids):
            return f"{process.me} reports only {sorted(online)} as online"
    return None


CLAIMS = (
    all_are_in_sync,
    entries_are_logged_once,
    logs_are_equal,
    values_are_known,
    all_are_online,
)


def _shown(process, node_id):
    status = process.node.status
    table = status.own_values if node_id == process.me.node_id else status.values.get(node_id)
    return {key: value.data for key, value in table.values.items()} if table else {}
