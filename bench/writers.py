"""Judges the pace: runs drawn writers in a mixed cluster, and in an all-C cluster as the control.

    PMXCFS_REFERENCE=... PVE_PERL_LIB=... make bench-writers ARGS='sed priv 1 2 3'

A case is one of ``NAMED``, or a seed. Every node runs an agent that renews a lock and saves a
status file, as HA does. A case fails if a healthy node's agent is held up for over 10 s and half
as long again as in the control, if the writers need over three times as long for the control's
work, or if a program meets an error that the control does not have. Small files are bound by CPU
time, so their limit is multiplied by the number of nodes that share a processor.
"""

import argparse
import os
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import pairwise
from math import ceil, inf
from pathlib import Path
from random import Random

from pmxcfs_lab.eventually import wait_while
from pmxcfs_lab.faults.disks import DiskSlow
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import Options, make_plan

from bench.fs import program_with
from bench.slow_disk import SlowDisk
from pmxcfs.core.storage.schema import CREATE_TABLE

CLIENT = Path(__file__).with_name("writers_client.pl")
RENEWAL_S_MAX, SLOWDOWN_MAX = 10.0, 3.0
RENEWAL_SPREAD = 1.5
"""By this factor the longest renewal varies between runs of the control itself."""
SMALL_BYTES = 4096
RECOVERED_S_MAX = 60.0
SYNC_MS = 30
DISKS = ("fast", "slow syncs", "slow calls", "stalled")
"""Only the first node's disk stalls. The other kinds are those of all nodes, or ``slow_node``."""


@dataclass(frozen=True, slots=True)
class Case:
    """The first ``ours`` nodes run our daemon, and the first ``writing`` ones the ``programs``."""

    size_bytes: int
    block_bytes: int
    nodes: int = 3
    ours: int = 1
    writing: int = 1
    programs: int = 1
    renames: bool = True
    folder: str = "."
    is_locked: bool = False
    disk: str = "fast"
    call_ms: float = 0.5
    slow_node: str | None = None
    agent_pause_s: int = 1
    page_bytes: int = 4096


NAMED = {
    "sed": Case(1000 * 1024, 4096),
    "locked": Case(2**20, 8192, is_locked=True),
    "priv": Case(2**20, 2**20, nodes=8, ours=7, writing=7, folder="priv"),
    "parallel": Case(2**20, 2**20, programs=16, folder="priv"),
    "small": Case(2048, 2048),
    "small-slow-syncs": Case(2048, 2048, disk="slow syncs"),
    "small-slow-calls": Case(2048, 2048, disk="slow calls"),
    "large-slow-syncs": Case(2**20, 2**17, disk="slow syncs"),
    "large-slow-calls": Case(2**20, 2**17, disk="slow calls"),
    "stalled": Case(2048, 2048, disk="stalled"),
    # Agents are not paced. With a shorter pause than HA's, they alone would overload these disks.
    "very-slow": Case(2048, 2048, folder="priv", disk="slow calls", call_ms=50, agent_pause_s=5),
    "parallel-slow": Case(2**17, 2**17, programs=16, folder="priv", disk="slow calls", call_ms=2),
    "large-very-slow": Case(2**19, 2**19, folder="priv", disk="slow calls", call_ms=5),
    "our-disk-slow": Case(
        2048, 2048, folder="priv", disk="slow calls", call_ms=100, slow_node="node1"
    ),
    "c-disk-slow": Case(2**16, 2**16, writing=2, disk="slow calls", slow_node="node3"),
}


def draw(seed: int) -> Case:
    """Return the case of a seed."""
    chance = Random(seed)
    nodes, block_bytes = chance.choice((3, 3, 3, 4, 5, 6, 8)), 2 ** chance.randint(9, 20)
    return Case(
        min(block_bytes * 4 ** chance.randint(0, 4), 2**20),
        block_bytes,
        nodes,
        ours=chance.randint(1, nodes - 1),
        writing=chance.choice((1, nodes)),
        programs=chance.choice((1, 1, 4)),
        renames=chance.random() < 0.5,
        folder=chance.choice((".", "priv")),
        is_locked=chance.random() < 0.5,
        disk=chance.choice(DISKS),
    )


class _Client:
    """A running program, with the times of its successful calls, and its errors."""

    def __init__(self, lab: Lab, node: str, *words: object) -> None:
        self.done_s: list[float] = []
        self.errors: set[str] = set()
        perl = ["perl", "-I", os.environ.get("PVE_PERL_LIB", "."), str(CLIENT), *map(str, words)]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(lab.attach_argv(node, perl), 0, stdin=pipe, stdout=pipe)
        assert self._process.stdin is not None
        self.input = self._process.stdin
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        with self._process, open(self._process.stdout.fileno(), closefd=False) as lines:
            for line in lines:
                if line == "done\n":
                    self.done_s.append(time.monotonic())
                else:
                    self.errors.add(line.strip())


@dataclass(frozen=True, slots=True)
class Result:
    """For each writing node the times of its writes, and the longest round of a healthy agent."""

    writes_s: list[list[float]]
    renewal_s: float
    errors: set[str]


def _wait_for_calls(clients: list[_Client], since_s: float) -> None:
    until_s = time.monotonic() + RECOVERED_S_MAX
    while time.monotonic() < until_s and any(each.done_s[-1] < since_s for each in clients):
        time.sleep(0.1)


def _run_programs(lab: Lab, case: Case, seconds: float, counts: list[int]) -> Result:
    """Write for ``seconds``, and then until each node has made its count of writes."""
    names = lab.plan.names
    manner = (case.size_bytes, case.block_bytes, int(case.renames), int(case.is_locked))
    agents = [_Client(lab, node, "agent", case.agent_pause_s) for node in names]
    by_node = [
        [
            _Client(lab, node, "writer", f"/etc/pve/{case.folder}/{node}-{number}", *manner)
            for number in range(case.programs)
        ]
        for node in names[: case.writing]
    ]
    writers = [each for some in by_node for each in some]
    wait_while(
        lambda: None if all(each.done_s for each in agents + writers) else "one is silent",
        RECOVERED_S_MAX,
        "The programs have not started",
    )
    for node in names if case.disk == "slow calls" else ():
        if case.slow_node in (None, node):
            DiskSlow(node, case.call_ms).inject(lab)
    if case.disk == "stalled":
        DiskStall(names[0]).inject(lab)
        del agents[0]
    if case.slow_node in names[case.ours :]:  # it falls behind for as long as any C node writes
        del agents[names.index(case.slow_node)]
    began_s = time.monotonic()

    def writes_s() -> list[list[float]]:
        return [sorted(s - began_s for each in some for s in each.done_s[1:]) for some in by_node]

    for each in writers:
        each.input.write(b"\n")
    time.sleep(seconds)
    while time.monotonic() < began_s + SLOWDOWN_MAX * seconds and any(
        len(times) < count for times, count in zip(writes_s(), counts, strict=False)
    ):
        time.sleep(0.5)
    written_s = writes_s()
    for each in writers:
        each.input.close()
    _wait_for_calls(agents, time.monotonic() + case.agent_pause_s)
    rounds_s = [b - a for each in agents for a, b in pairwise([*each.done_s, time.monotonic()])]
    errors = {error for each in agents + writers for error in each.errors}
    return Result(written_s, max(rounds_s) - case.agent_pause_s, errors)


def _with_page_size(daemon: str, page_bytes: int, folder: Path) -> str:
    """Return a program that creates an empty database, and then runs the daemon."""
    sql = shlex.quote(f"PRAGMA page_size = {page_bytes}; {CREATE_TABLE}")
    create = f"sqlite3 /var/lib/pve-cluster/config.db {sql}"
    (program := folder / "pmxcfs").write_text(f'#!/bin/sh -e\n{create}\nexec {daemon} "$@"\n')
    program.chmod(0o755)
    return str(program)


def _measure(case: Case, daemon: str, seconds: float, counts: list[int]) -> Result:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        disk = SlowDisk(folder, SYNC_MS).environment if case.disk == "slow syncs" else {}
        if daemon != os.environ["PMXCFS_REFERENCE"]:
            daemon = _with_page_size(daemon, case.page_bytes, folder)
        daemons = case.ours * [daemon] + (case.nodes - case.ours) * [os.environ["PMXCFS_REFERENCE"]]
        programs = {f"node{at}": program_with([], disk, each) for at, each in enumerate(daemons, 1)}
        binaries = {node: each for node, each in programs.items() if each}
        options = Options(disk=case.disk in ("slow calls", "stalled"), token_ms=3000)
        lab = stack.enter_context(open_lab(f"writers-{os.getpid()}"))
        lab.up(make_plan(lab.name, case.nodes, binaries, options=options), is_owned=True)
        return _run_programs(lab, case, seconds, counts)


def _time_for(count: int, times_s: list[float], ended_s: float) -> float:
    """Return when a number of writes was reached, or would have been."""
    done = min(count, len(times_s))
    if done == count:
        return times_s[done - 1]
    return ended_s * count / done if done else inf


def judge(case: Case, seconds: float, daemon: str) -> tuple[str, list[str]]:
    """Run a case and its control. Return the figures, and the rules that it has broken."""
    control = _measure(case, os.environ["PMXCFS_REFERENCE"], seconds, [])
    counts = [len(times) for times in control.writes_s]
    mixed = _measure(case, daemon, seconds, counts)
    slowdowns = [
        _time_for(max(count, 1), times_s, SLOWDOWN_MAX * seconds) / seconds
        for times_s, count in zip(mixed.writes_s, counts, strict=True)
    ]
    failures = [] if control.errors else sorted(mixed.errors)
    if mixed.renewal_s > max(RENEWAL_S_MAX, RENEWAL_SPREAD * control.renewal_s):
        failures.append("a renewal was late")
    sharing = ceil(case.nodes / len(os.sched_getaffinity(0)))
    if max(slowdowns) > SLOWDOWN_MAX * (sharing if case.size_bytes <= SMALL_BYTES else 1):
        failures.append("a writer was too slow")
    figures = (
        f"{' '.join(f'{each:.1f}' for each in slowdowns)} times the control's time for its "
        f"{sum(counts)} writes, renewals within {mixed.renewal_s:.1f} s ({control.renewal_s:.1f} s)"
    )
    return figures, failures


def main() -> int:
    """Judge the cases of the command line; return 1 if one fails."""
    parser = argparse.ArgumentParser(prog="make bench-writers", description=__doc__)
    parser.add_argument("cases", nargs="*", default=[*NAMED, *map(str, range(1, 11))])
    parser.add_argument("--seconds", type=float, default=20, help="how long the control writes")
    parser.add_argument(
        "--daemon",
        default=str(Path(sys.executable).with_name("pmxcfs")),
        help="another pmxcfs to judge, such as an earlier release",
    )
    parser.add_argument(
        "--page-bytes",
        type=int,
        choices=(4096, 1024),
        default=4096,
        help="of our nodes' databases; releases before 0.5.0 created them with 1024",
    )
    wanted = parser.parse_args()
    if unknown := [name for name in wanted.cases if name not in NAMED and not name.isdecimal()]:
        parser.error(f"{unknown[0]} is neither a seed nor one of: {', '.join(NAMED)}")
    cases = {name: NAMED.get(name) or draw(int(name)) for name in wanted.cases}
    needs_perl = any(case.is_locked for case in cases.values())
    for variable in ["PMXCFS_REFERENCE"] + needs_perl * ["PVE_PERL_LIB"]:
        if not os.environ.get(variable):
            parser.error(f"set {variable} or OUTSIDE: see CONTRIBUTING.md")
    has_failed = False
    for name, drawn in cases.items():
        case = replace(drawn, page_bytes=wanted.page_bytes)
        figures, failures = judge(case, wanted.seconds, wanted.daemon)
        print(f"{name}: {case}\n    {figures}: {'; '.join(failures) or 'passed'}", flush=True)
        has_failed |= bool(failures)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
