"""Generates a realistic synthetic run, with isolated nodes and slow, failed and lost calls."""

import random
from dataclasses import dataclass

from pmxcfs_lab.runs.run_format import (
    CallEvent,
    FaultEvent,
    Observation,
    Run,
    RunWriter,
    Violation,
)

NODES = ("node1", "node2", "node3", "node4", "node5")
CLIENTS = 8
KINDS = {"write": 5, "rename": 4, "mkdir": 1, "rmdir": 1, "read": 8}

NOTICED_S = 2.5
"""The time until a fault is detected. Calls block until then."""

VIOLATIONS = (
    Violation("survival", 36.4, "/etc/pve/nodes/node1/v3: acknowledged, then gone", op=420),
    Violation("holders", 61.0, "two holders of priv/lock/storage for 0.8 s", "node2"),
)


@dataclass(frozen=True)
class Trouble:
    """A period in which a node is isolated, or its daemon is down."""

    kind: str
    node: str
    start: float
    end: float


def write_run(folder, *, seconds=150.0, per_s=30.0):
    """Write the folder of a synthetic run, with the given number of calls per second."""
    bad = []
    for turn in range(int(seconds // 75)):
        at = 75.0 * turn
        bad.append(Trouble("isolate", NODES[(turn + 2) % 5], at + 14, at + 33))
        bad.append(Trouble("kill", NODES[(turn + 1) % 5], at + 48, at + 57))
    command = f"pmxcfs-lab run --seed 7 --minutes {seconds / 60:g} --nodes 5"
    traffic = ("updates", "locks", "reads")
    run = Run(7, NODES, "namespaces", command, 1_795_000_000.0, traffic=traffic)
    with RunWriter(folder, run) as writer:
        writer.fault(FaultEvent(5.0, "refused", {"name": "link_quality", "delay_ms": 40}))
        for one in bad:
            fault = {"name": one.kind, "node": one.node}
            writer.fault(FaultEvent(one.start, "inject", fault))
            writer.fault(FaultEvent(one.end, "heal", fault))
        for seen in _observations(bad, seconds):
            writer.observed(seen)
        for call in _history(bad, seconds, per_s):
            writer.call(call)
        (folder / "nodes" / "node1").mkdir(parents=True)
        (folder / "nodes" / "node1" / "pmxcfs.log").touch()
        writer.finish("violated", seconds, VIOLATIONS)


def _trouble(node, bad, t):
    return next((one for one in bad if one.node == node and one.start <= t < one.end), None)


def _observations(bad, seconds):
    known = dict.fromkeys(NODES, 3)
    for half in range(int(seconds * 2)):
        t = half / 2
        away = {one.node for one in bad if one.start + NOTICED_S <= t < one.end + 1.5}
        others = tuple(number for number, name in enumerate(NODES, start=1) if name not in away)
        for number, node in enumerate(NODES, start=1):
            trouble = _trouble(node, bad, t)
            if trouble is not None and trouble.kind == "kill":
                yield Observation(t, node, up={"corosync": True, "pmxcfs": False})
                continue
            if node not in away:
                known[node] = 3 + int(t * 6)
            is_back = node in away and trouble is None
            members = (number,) if node in away else others
            is_quorate, sync = node not in away or is_back, "update" if is_back else "synced"
            yield Observation(t, node, members, is_quorate, sync, min(members), known[node])


def _history(bad, seconds, per_s):
    draw, number = random.Random(7), 0
    free = {f"client{client}": draw.random() for client in range(1, CLIENTS + 1)}
    while (t := min(free.values())) < seconds - 0.5:
        number += 1
        client = min(free, key=lambda name: free[name])
        node = NODES[int(client.removeprefix("client")) % len(NODES)]
        call = draw.choices(list(KINDS), list(KINDS.values()))[0]
        path = f"/etc/pve/nodes/{node}/v{draw.randrange(40)}"
        took, phase, errno = _outcome(draw, node, call, bad, t)
        yield CallEvent(t, number, client, node, call, path, "invoke")
        if t + took < seconds:
            yield CallEvent(t + took, number, client, node, call, path, phase, errno)
        free[client] = t + took + draw.expovariate(per_s / CLIENTS)


def _outcome(draw, node, call, bad, t):
    took = draw.lognormvariate(-9.0 if call == "read" else -5.6, 0.5)
    trouble = _trouble(node, bad, t)
    if trouble is not None and trouble.kind == "kill":
        is_lost = draw.random() < 0.3
        return (0.2 + took, "unknown", "ENOTCONN") if is_lost else (took, "fail", "ENOTCONN")
    if call == "read":
        return took, "ok", None
    waits_s = max((one.start + NOTICED_S - t for one in bad if one.start <= t), default=0.0)
    if trouble is None:
        return max(0.0, waits_s) + took, "ok", None
    return max(0.05, waits_s) + took, "fail", "EACCES"
