"""Compares a single writer's rate of changes with the message rate of corosync alone.

    PMXCFS_REFERENCE=/path/to/its/pmxcfs make bench-ping-pong

Our daemon and the C daemon are measured in turns, in three-node labs. First a process on each node
joins a separate CPG group, and one of them sends a message as soon as its previous one has been
delivered. Then a single caller refreshes a lock, which takes one small message, or writes
``--bytes`` bytes to a file. The CPU time is the sum of all three daemons. Medians are reported.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan

from bench.life import cpu_s

NODES = ("node1", "node2", "node3")
MEMBER = Path(__file__).with_name("ping_pong_member.py")
REFRESH_BYTES = 64
CHANGES = """
import itertools, json, os, sys, time
seconds, size = float(sys.argv[1]), int(sys.argv[2])
if size:
    descriptor = os.open("/etc/pve/bench", os.O_WRONLY | os.O_CREAT)
    texts = itertools.cycle([b"a" * size, b"b" * size])
    change = lambda: os.pwrite(descriptor, next(texts), 0)
else:
    os.makedirs("/etc/pve/priv/lock/bench", exist_ok=True)
    change = lambda: os.utime("/etc/pve/priv/lock/bench")
end_s, taken_us = time.monotonic() + seconds, []
while time.monotonic() < end_s:
    began_ns = time.perf_counter_ns()
    change()
    taken_us.append((time.perf_counter_ns() - began_ns) / 1000)
print(json.dumps(taken_us))
"""


def main() -> None:
    """Measure in turns, and print the fraction of corosync's rate that each daemon reaches."""
    parser = argparse.ArgumentParser(prog="make bench-ping-pong", description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each; default: %(default)s")
    parser.add_argument(
        "--bytes", type=int, default=0, help="bytes per write; default: refresh a lock"
    )
    wanted = parser.parse_args()
    reference = os.environ.get("PMXCFS_REFERENCE")
    sides = {"ours": None} if reference is None else {"ours": None, "reference": reference}
    turns = [
        {who: _measure(binary, wanted.seconds, wanted.bytes) for who, binary in sides.items()}
        for _ in range(wanted.turns)
    ]
    print("| | corosync alone, a second | p50, us | changes a second | p50, us | share | CPU, us |")
    print("|---|---|---|---|---|---|---|")
    for who in sides:
        ping_pongs, changes, cpu_us = zip(*(turn[who] for turn in turns), strict=True)
        share = statistics.median(
            _rate(change) / _rate(ping) for ping, change in zip(ping_pongs, changes, strict=True)
        )
        cells = " | ".join(
            f"{statistics.median(map(_rate, rows)):.0f} | "
            f"{statistics.median(map(statistics.median, rows)):.0f}"
            for rows in (ping_pongs, changes)
        )
        print(f"| {who} | {cells} | {share:.2f} | {statistics.median(cpu_us):.0f} |")


def _rate(taken_us: list[float]) -> float:
    return 1e6 / statistics.mean(taken_us)


def _measure(
    binary: str | None, seconds: float, size: int
) -> tuple[list[float], list[float], float]:
    """Return the round-trip times, the change latencies and the CPU time per change, in us."""
    lab = open_lab(f"bench-{os.getpid()}", lambda text: None)
    try:
        lab.up(
            make_plan(lab.name, len(NODES), {} if binary is None else dict.fromkeys(NODES, binary))
        )
        ping_pongs = _ping_pong(lab, seconds, size or REFRESH_BYTES)
        before_s = sum(cpu_s(lab, node) for node in NODES)
        changes = _change(lab, seconds, size)
        spent_s = sum(cpu_s(lab, node) for node in NODES) - before_s
        return ping_pongs, changes, spent_s * 1e6 / len(changes)
    finally:
        lab.down()


def _ping_pong(lab: Lab, seconds: float, size: int) -> list[float]:
    with ExitStack() as stack:
        pinger, *others = (
            stack.enter_context(_member(lab, node, seconds if node == NODES[0] else 0.0, size))
            for node in NODES
        )
        assert pinger.stdout is not None
        taken_us: list[float] = json.loads(pinger.stdout.readline())
        for process in others:
            assert process.stdin is not None
            process.stdin.close()
    return taken_us


def _member(lab: Lab, node: str, seconds: float, size: int) -> subprocess.Popen[str]:
    numbers = map(str, (len(NODES), seconds, size))
    command = lab.attach_argv(node, [sys.executable, str(MEMBER), *numbers])
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def _change(lab: Lab, seconds: float, size: int) -> list[float]:
    ended = lab.exec(NODES[0], sys.executable, "-c", CHANGES, str(seconds), str(size))
    if ended.exit_status:
        raise RuntimeError(ended.stderr.decode())
    taken_us: list[float] = json.loads(ended.stdout)
    return taken_us


if __name__ == "__main__":
    main()
