"""The part of a run that works on the lab's first node. Its argument has its orders as JSON."""

import json
import os
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from tests.oracle import histories, host, proxmox, replay


def main():
    orders = json.loads(sys.argv[1])
    os.environ |= orders["environment"]
    host.prepare()
    c_daemon, nodes, has_history = orders["c_daemon"], orders["nodes"], orders["has_history"]
    has_proxmox = "PVE_PERL_LIB" in orders["environment"]
    install = partial(host.new_installation, c_daemon, nodes, has_history)
    if orders["results"] or not c_daemon:
        host.preload_product()
    with proxmox.running_worker() if has_proxmox else nullcontext():
        for seed in orders["seeds"]:
            recorded = Path(orders["recordings"], f"{seed}.json")
            if orders["results"] is None:
                with install():
                    _store(recorded, histories.draw(seed, nodes))
                continue
            recording = json.loads(recorded.read_text())
            run = replay.Replay(recording, install, has_history, has_proxmox)
            chosen, *others = run.verbs
            result = run.repair(chosen, orders["explains"])
            if orders["compares"] and others:
                result["other"] = run.repair(others[0])
            _store(Path(orders["results"], f"{seed}.json"), result)


def _store(path, record):
    unfinished = path.with_suffix(".new")
    unfinished.write_text(json.dumps(record))
    unfinished.rename(path)
