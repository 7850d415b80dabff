"""Starts a lab, and draws or repairs histories on its first node."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from pmxcfs_lab import LabError

REPOSITORY = Path(__file__).parents[2]
LAB = Path(sys.executable).with_name("pmxcfs-lab")

START = f"""
import sys
import pmxcfs  # from the checkout under test, before the oracle's own checkout is on the path
sys.path.insert(0, {str(REPOSITORY)!r})
from tests.oracle.on_node import main
main()
"""


@dataclass(frozen=True)
class Setup:
    """Where histories are drawn or repaired."""

    c_daemon: str | None = None  # None for Python pmxcfs
    keeps_history: bool = True  # whether Python pmxcfs does
    nodes: int = 1
    checkout: Path = REPOSITORY  # whose daemon and commands run on the first node
    perl_library: str | None = None  # None replays the recorded answers, and does not ask Proxmox
    compares: bool = False  # whether to repair each accident with both restore and undo
    explains: bool = False  # whether to run explain before and after the accident


def run(setup, seeds, recordings, results=None, jobs=1):
    """Repair each recorded history into the folder `results`, or without one, record them.

    `jobs` standalone hosts share the work. A cluster works on its first node only.
    """
    is_cluster = setup.nodes > 1
    jobs = 1 if is_cluster else min(jobs, len(seeds))
    size = max(setup.nodes, jobs)
    options = [f"--nodes={size}", "--token=10000" if is_cluster else "--local"]
    if setup.c_daemon:
        options += [f"--binary={number}={setup.c_daemon}" for number in range(1, size + 1)]
    orders = {
        "nodes": [f"node{number}" for number in range(1, setup.nodes + 1)],
        "c_daemon": setup.c_daemon,
        "has_history": setup.keeps_history and not setup.c_daemon,
        "compares": setup.compares,
        "explains": setup.explains,
        "recordings": str(recordings.resolve()),
        "results": results and str(results.resolve()),
        "environment": {"PVE_PERL_LIB": setup.perl_library} if setup.perl_library else {},
    }
    lab = [LAB, "--lab", f"oracle-{os.getpid()}"]
    python = ["env", f"PYTHONPATH={setup.checkout}", sys.executable, "-P", "-c", START]

    def start(job):
        share = json.dumps(orders | {"seeds": list(seeds)[job::jobs]})
        command = [*lab, "exec", str(job + 1), "--", *python, share]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)

    workers = []
    try:
        up = subprocess.run([*lab, "up", *options], capture_output=True, text=True, check=False)
        if up.returncode != 0:
            raise LabError(f"The oracle's lab did not start: {up.stderr}")
        workers += map(start, range(jobs))
        statuses = [worker.wait() for worker in workers]
        if any(statuses):
            raise RuntimeError("the oracle has failed on a node: see its output above")
    finally:
        subprocess.run([*lab, "down"], stdout=subprocess.DEVNULL, check=False)
        for worker in workers:  # after an interrupt, they have ended with their nodes
            worker.wait()
