"""Measures the daemon's cost of each write. It runs on a node, with only the standard library.

history_probe.py burst|undo COUNT
"""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

MOUNT = Path("/etc/pve")
PID_FILE = Path("/run/pve-cluster.pid")
WARM_UP = 1000
WRITTEN_S = 3.0
"""The maximum delay before the history has recorded a change."""


def spent_us(tasks: list[Path]) -> float:
    """Return the CPU time of the given threads in microseconds."""
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1000


def main() -> None:
    """Run the measurement named on the command line, and print the result as JSON."""
    count = int(sys.argv[2])
    daemon = Path("/proc") / PID_FILE.read_text().strip()
    loop = [daemon / "task" / daemon.name]
    if sys.argv[1] == "undo":
        print(json.dumps(undo_guests(count, loop)))
        return
    write_files(WARM_UP)
    time.sleep(WRITTEN_S)
    before = look(daemon, loop)
    write_files(count)
    time.sleep(WRITTEN_S)
    after = look(daemon, loop)
    print(json.dumps({what: (after[what] - before[what]) / count for what in after}))


def write_files(count: int) -> None:
    """Replace one file after the other, as the management tools do."""
    for number in range(count):
        draft = MOUNT / f"draft-{number % 100}"
        draft.write_text(f"{number:1024}")
        draft.rename(MOUNT / f"file-{number % 100}")


def undo_guests(count: int, loop: list[Path]) -> dict[str, float]:
    """Remove a directory of guests, undo that, and return the elapsed and CPU times."""
    place = MOUNT / "nodes/bench/qemu-server"
    place.mkdir(parents=True)
    texts = {f"{100 + number}.conf": f"name: {number:500}\n" for number in range(count)}
    for name, text in texts.items():
        (place / name).write_text(text)
    time.sleep(WRITTEN_S)
    shutil.rmtree(place)
    time.sleep(WRITTEN_S)
    undo = [str(Path(sys.executable).with_name("pmxcfs-ctl")), "undo", "--yes", str(place)]
    began_s, before_us = time.monotonic(), spent_us(loop)
    subprocess.run(undo, check=True, stdout=subprocess.DEVNULL)
    figures = {
        "time of the undo, s": time.monotonic() - began_s,
        "processor time of the command, s": sum(os.times()[2:4]),
        "processor time of the event loop, s": (spent_us(loop) - before_us) / 1e6,
    }
    assert {file.name: file.read_text() for file in place.iterdir()} == texts
    return figures


def look(daemon: Path, loop: list[Path]) -> dict[str, float]:
    """Return the daemon's CPU time and disk writes so far."""
    io = dict(line.split(": ") for line in (daemon / "io").read_text().splitlines())
    return {
        "processor time of the event loop, us": spent_us(loop),
        "processor time of the daemon, us": spent_us(list((daemon / "task").iterdir())),
        "to the disk, KiB": int(io["write_bytes"]) / 1024,
    }


if __name__ == "__main__":
    main()
