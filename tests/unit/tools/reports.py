"""Reports of a daemon and of corosync, which tests change to show one fault."""

import copy

from pmxcfs.tools.explain import explain
from pmxcfs.tools.explain.facts import CorosyncState, Facts

WORKS = CorosyncState("works", 11, votes={"expected": 3, "present": 3, "needed": 2})
LONELY = CorosyncState("works", 11, votes={"expected": 3, "present": 1, "needed": 2})
DEAD, HANGS = CorosyncState("dead"), CorosyncState("hangs", 11, is_stopped=True)
NOW_S = 1_700_000_000


def member(node_id, **changes):
    return {
        "node_id": node_id,
        "name": f"node{node_id}",
        "is_this_node": node_id == 1,
        "ip": f"10.0.0.{node_id}",
        "votes": 1,
        "in_ring": True,
        "in_group": True,
        "pid": 42,
        "in_status_group": True,
        "awaited": False,
        "answers": True,
        "metrics_age_s": 4,
        **changes,
    }


WELL = {
    "node": "node1",
    "node_id": 1,
    "host_has_corosync_conf": True,
    "software": "0.1.0",
    "pid": 42,
    "started_s": NOW_S - 100,
    "now_s": NOW_S,
    "mode": "cluster",
    "mountpoint": "/etc/pve",
    "mounted": True,
    "ipc_trouble": None,
    "shared_memory_free_bytes": 2**30,
    "forced_local": False,
    "fsync": "majority",
    "debug": False,
    "watchers": 0,
    "writable": True,
    "quorum": {"quorate": True, "since_s": NOW_S - 90},
    "sync": {
        "mode": "synced",
        "since_s": NOW_S - 90,
        "stuck": False,
        "leader": 1,
        "status_group": "synced",
    },
    "cluster": {
        "name": "lab",
        "config_version": 1,
        "host_config_version": 1,
        "tree_config_version": 1,
        "votes": 3,
        "votes_needed": 2,
    },
    "members": [member(1), member(2), member(3)],
    "tree": {
        "version": 7,
        "mtime_s": NOW_S,
        "entries": 5,
        "entries_max": 262_144,
        "bytes": 1000,
        "bytes_max": 2**27,
    },
    "database": {
        "path": "/var/lib/pve-cluster/config.db",
        "state": "writable",
        "since_s": NOW_S - 100,
        "reason": None,
        "is_final": False,
        "answers": True,
        "size_bytes": 4096,
        "wal_bytes": 0,
        "free_bytes": 2**40,
        "free_bytes_needed": 2**22,
        "was_new_beside_kept_trees": False,
    },
    "locks": {"count": 0, "lifetime_s": 120, "held": []},
    "waits": [],
    "queue": {
        "callers": 0,
        "callers_max": 512,
        "held_back": 0,
        "behind_database": 0,
        "for_quorum": 0,
    },
    "corosync": [{"service": "quorum", "trouble": None, "since_s": None}],
    "kept_trees": [],
    "unshared_since": None,
    "restart_flag": False,
}


def status(**changes):
    """Return a healthy node's status, with overrides that are named ``part__key`` or ``part``."""
    state = copy.deepcopy(WELL)
    if changes.get("mode") == "standalone":
        state.update(node_id=None, host_has_corosync_conf=False)
    for name, value in changes.items():
        part, _, key = name.partition("__")
        if key:
            state[part][key] = value
        else:
            state[part] = value
    return state


def findings(state, corosync, **facts):
    return explain.findings(Facts(state, corosync, **facts))


def awaited(who="tree", waited_s=5.0):
    return {
        "who": who,
        "kind": "states",
        "what": "some members have not yet sent their state for the synchronisation",
        "waits_for": ["node3 (id 3, pid 42)"],
        "waited_s": waited_s,
    }
