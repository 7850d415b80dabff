"""Measures the time of operations on the mount, for our daemon and the C daemon.

    PMXCFS_REFERENCE=/path/to/its/pmxcfs make bench

The daemons run in turns, each in a new lab, and medians are reported. Without the C daemon only
ours is measured, and there is no ratio. CPUs are kept out of idle states, because on a virtual
machine a wake-up can take longer than the operation.

Two settings resemble real clusters: one gives each node its own CPU, the other has a disk with slow
syncs. On that disk only single changes are measured, each after a pause.
"""

import argparse
import json
import os
import secrets
import shlex
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service

from bench import fs_load
from bench.slow_disk import SlowDisk
from bench.turns import MEAN, Programs, Row, Table, positive, take_turns

LOAD = Path(__file__).with_name("fs_load.py")
RUN_S_MAX = 600.0

Rows = dict[str, dict[str, float]]
Measure = Callable[[float, Sequence[str]], Rows]
"""Takes the scale and the workloads, as ``fs_load.py`` does."""

AFTER_A_PAUSE = tuple(fs_load.AFTER_A_PAUSE)
OWN_PROCESSORS = "a processor for each of two nodes"

READS = {
    "stat": "stat",
    "open+read+close 4 KiB": "open, read 4 KiB, close",
    "listdir of 1000": "list 1 000 files",
    "listdir + stat of 1000": "list 1 000 files, and stat each",
}
CHANGES = {
    "create + write 1 KiB + close": "create a file",
    "tmp file + rename 1 KiB": "replace a file",
    "tmp file + rename under a lock": "replace a file under a lock",
    "tmp file + rename to a new guest": "create a guest",
    "lock: mkdir + rmdir": "take and release a lock",
    "lock: refresh": "refresh a lock",
}
"""The main workloads, with their labels in tables."""


@dataclass(frozen=True, slots=True)
class Setting:
    """A setup to measure in: a standalone node, or the first node of a cluster.

    Attributes:
        has_own_processors: whether each node, with its corosync, has one processor for itself.
        is_corosync_apart: whether all corosyncs share one processor, and everything else another.
            On a real host, corosync does not preempt the daemon either.
        sync_ms: how long each sync of the disk takes.
        workloads: the workloads to run; if empty, all that need no pause.
    """

    name: str
    nodes: int
    has_own_processors: bool = False
    sync_ms: int = 0
    workloads: tuple[str, ...] = ()
    is_corosync_apart: bool = False


SETTINGS = (
    Setting("standalone", 1),
    Setting("three nodes", 3),
    Setting(OWN_PROCESSORS, 2, True, workloads=(*READS, *CHANGES, *AFTER_A_PAUSE)),
    Setting("the same, syncs of 20 ms", 2, True, 20, AFTER_A_PAUSE),
    Setting("standalone, after a pause", 1, workloads=AFTER_A_PAUSE),
    Setting("standalone, after a pause, syncs of 20 ms", 1, sync_ms=20, workloads=AFTER_A_PAUSE),
)


def main() -> None:
    """Run the benchmark, print tables, and write the requested output files."""
    parser = parser_for("make bench", __doc__)
    parser.add_argument("--svg", type=Path, help="plot the ratios to this file")
    wanted = parser.parse_args()
    reference = os.environ.get("PMXCFS_REFERENCE")
    figures = {}
    with awake_processors():
        for setting in SETTINGS:
            if wanted.setting is None or setting.name in wanted.setting:
                figures[setting.name] = _take_turns(setting, reference, wanted)
                _print(setting, figures[setting.name])
    if wanted.out is not None:
        wanted.out.write_text(json.dumps(figures, indent=1))
    if wanted.svg is not None:
        from bench.plot import ratios_as_svg  # late, because pygal installs an import hook

        wanted.svg.write_text(ratios_as_svg(figures))


@contextmanager
def awake_processors() -> Iterator[None]:
    """Keep each CPU out of idle states with a busy loop at the lowest priority."""
    spin = f"import os\nwhile os.getppid() == {os.getpid()}: sum(range(10**6))"
    argv = ["chrt", "--idle", "0", sys.executable, "-c", spin]
    idlers = [subprocess.Popen(argv, start_new_session=True) for _ in os.sched_getaffinity(0)]
    try:
        # With autogroups, a priority only counts within a session: the loops would get half a CPU.
        for idler in idlers:
            with suppress(FileNotFoundError):
                Path(f"/proc/{idler.pid}/autogroup").write_text("19")
        yield
    finally:
        for idler in idlers:
            idler.kill()
            idler.wait()


def _take_turns(
    setting: Setting, reference: str | None, wanted: argparse.Namespace
) -> dict[str, Rows]:
    turns: dict[str, list[Rows]] = {"ours": [], "reference": []}
    with tempfile.TemporaryDirectory(prefix="pmxcfs-bench-") as folder:
        disk = SlowDisk(Path(folder), setting.sync_ms).environment if setting.sync_ms else {}
        ours = program_with(wanted.option, disk)
        theirs = program_with([], disk, reference)
        for turn in range(wanted.turns):
            _say(f"{setting.name}, turn {turn + 1} of {wanted.turns}")
            turns["ours"].append(_measure(setting, ours, wanted))
            if reference is not None:
                turns["reference"].append(_measure(setting, theirs, wanted))
    return {who: _medians(rows) for who, rows in turns.items() if rows}


def program_with(
    options: Sequence[str], environment: Mapping[str, str] | None = None, binary: str | None = None
) -> str | None:
    """Return the path of a daemon for a lab, wrapped to get these options and this environment.

    `binary` None means our daemon. The result is None too if our daemon needs no wrapper.
    """
    if not options and not environment:
        return binary
    program = Path(tempfile.mkdtemp(prefix="pmxcfs-bench-")) / "pmxcfs"
    settings = [f"{name}={value}" for name, value in (environment or {}).items()]
    words = ["env", *settings, binary or str(Path(sys.executable).with_name("pmxcfs")), *options]
    program.write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
    program.chmod(0o755)
    return str(program)


def parser_for(command: str, description: str | None) -> argparse.ArgumentParser:
    """Return a parser for the options that choose what to measure."""
    parser = argparse.ArgumentParser(prog=command, description=description)
    parser.add_argument("--turns", type=positive, default=3, help="default: %(default)s")
    parser.add_argument("--scale", type=float, default=0.3, help="how long; default: %(default)s")
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        choices=[*fs_load.WORKLOADS, *AFTER_A_PAUSE],
        metavar="WORKLOAD",
        help="only this workload; repeatable",
    )
    parser.add_argument(
        "--setting",
        action="append",
        choices=[setting.name for setting in SETTINGS],
        metavar="SETTING",
        help="only this setting; repeatable",
    )
    parser.add_argument(
        "--option", action="append", default=[], help="an option for our daemon; repeatable"
    )
    parser.add_argument("--out", type=Path, help="write all figures to this JSON file")
    return parser


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _measure(setting: Setting, binary: str | None, wanted: argparse.Namespace) -> Rows:
    with running(setting, binary) as measure:
        return measure(wanted.scale, wanted.only or setting.workloads)


@contextmanager
def running(setting: Setting, binary: str | None) -> Iterator[Measure]:
    """Start a lab, and yield a function that runs workloads on its first node."""
    names = [f"node{number}" for number in range(1, setting.nodes + 1)]
    binaries = {} if binary is None else dict.fromkeys(names, binary)
    with open_lab(f"bench-{secrets.token_hex(4)}") as lab:
        lab.up(
            make_plan(lab.name, setting.nodes, binaries, local=setting.nodes == 1), is_owned=True
        )
        program = [sys.executable, "-c", LOAD.read_text()]
        if setting.has_own_processors:
            program = ["taskset", "--cpu-list", str(give_processors(lab)["node1"]), *program]
        if setting.is_corosync_apart:
            program = ["taskset", "--cpu-list", str(set_corosync_apart(lab)), *program]

        def measure(scale: float, workloads: Sequence[str]) -> Rows:
            output = lab.run("node1", *program, str(scale), *workloads, timeout_s=RUN_S_MAX)
            rows: Rows = json.loads(output)
            return rows

        yield measure


def compare(
    programs: Programs, setting: Setting, names: Sequence[str], scale: float, turns: int
) -> Table:
    """Run workloads on labs that take turns; return the median and the mean of each, in µs."""

    def measure(run: Measure) -> Row:
        rows, row = run(scale, names), {}
        for name in names:
            label = f"{setting.name}: {(READS | CHANGES).get(name, name)}"
            row |= {label: rows[name]["p50_us"], label + MEAN: rows[name]["mean_us"]}
        return row

    with ExitStack() as stack:
        if setting.sync_ms:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            disk = SlowDisk(folder, setting.sync_ms).environment
            programs = {who: program_with([], disk, each) for who, each in programs.items()}
        labs = {who: stack.enter_context(running(setting, each)) for who, each in programs.items()}
        return take_turns(setting.name, labs, measure, turns)


def give_processors(lab: Lab) -> dict[str, int]:
    """Pin each node's services to a separate CPU; return the CPUs by node."""
    processors = dict(zip(lab.plan.names, sorted(os.sched_getaffinity(0)), strict=False))
    if len(processors) < len(lab.plan.names):
        raise SystemExit(f"This machine has fewer than {len(lab.plan.names)} processors.")
    for node, processor in processors.items():
        for state in lab.services(node).values():
            _pin(lab, node, state["pid"], processor)
    return processors


def set_corosync_apart(lab: Lab) -> int:
    """Pin all corosyncs to the first CPU, and all daemons to the last; return the last."""
    processors = sorted(os.sched_getaffinity(0))
    for node in lab.plan.names:
        for service, state in lab.services(node).items():
            _pin(lab, node, state["pid"], processors[0 if service == Service.COROSYNC else -1])
    return processors[-1]


def _pin(lab: Lab, node: str, pid: object, processor: int) -> None:
    """Pin a process with its children, such as the IPC proxy."""
    pin = f"taskset --all-tasks --cpu-list --pid {processor}"
    lab.run(node, "sh", "-c", f"cat /proc/{pid}/task/*/children | xargs -rn 1 {pin}; {pin} {pid}")


def _medians(turns: list[Rows]) -> Rows:
    return {
        name: {key: statistics.median(rows[name][key] for rows in turns) for key in turns[0][name]}
        for name in turns[0]
    }


def _print(setting: Setting, sides: dict[str, Rows]) -> None:
    print(f"\n| {setting.name} | ours, mean us | p50, p99 | reference | p50, p99 | ratio |")
    print("|---|---|---|---|---|---|")
    for name, our in sides["ours"].items():
        their = sides.get("reference", {}).get(name)
        ratio = "" if their is None else f"{our['mean_us'] / their['mean_us']:.2f}"
        print(f"| {name} | {_cells(our)} | {_cells(their)} | {ratio} |")
    for name, our in sides["ours"].items():
        if "disk_bytes_per_byte" in our:
            their = sides.get("reference", {}).get(name)
            beside = "" if their is None else f", reference {their['disk_bytes_per_byte']:.1f}"
            print(f"bytes to disk per byte, {name}: {our['disk_bytes_per_byte']:.1f}{beside}")
    sys.stdout.flush()


def _cells(row: dict[str, float] | None) -> str:
    if row is None:
        return " | "
    return f"{row['mean_us']:.1f} | {row['p50_us']:.0f}, {row['p99_us']:.0f}"


if __name__ == "__main__":
    main()
