"""Counts the function calls that one change needs in the daemon, a cost that needs no clock.

    python -m bench.calls [--profile] [write] [refresh] ...

Each change is repeated in a lab. The lowest count is reported, because the daemon's timers add
calls to some repetitions. The count covers all Python function calls in the main thread of each
node's daemon, including those in libraries. Calls in a compiled daemon cannot be counted.
"""

import argparse
import json
import os
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan

TIMES = 9
"""The number of repetitions of each change."""


@dataclass(frozen=True, slots=True)
class Scene:
    """A change to measure: Python code that prepares it, and code for repetition ``time``."""

    nodes: int
    begin: str
    change: str


SCENES = {
    "write": Scene(
        1,
        "file = os.open('/etc/pve/bench', os.O_WRONLY | os.O_CREAT); os.pwrite(file, b'a', 0)",
        "os.pwrite(file, b'%09d' % time, 0)",
    ),
    "write-in-a-cluster": Scene(
        3,
        "file = os.open('/etc/pve/bench', os.O_WRONLY | os.O_CREAT); os.pwrite(file, b'a', 0)",
        "os.pwrite(file, b'%09d' % time, 0)",
    ),
    "refresh": Scene(
        3,
        "lock = '/etc/pve/priv/lock/bench'; os.makedirs(lock, exist_ok=True); os.utime(lock)",
        "os.utime(lock)",
    ),
    "lock": Scene(
        3,
        "lock = '/etc/pve/priv/lock/bench'; os.makedirs(lock, exist_ok=True); os.rmdir(lock)",
        "os.mkdir(lock); os.rmdir(lock)",
    ),
    "replace": Scene(
        3,
        "import pathlib; file = pathlib.Path('/etc/pve/bench'); file.write_bytes(b'a')",
        "draft = file.with_suffix('.tmp'); draft.write_bytes(b'%09d' % time); draft.rename(file)",
    ),
}

CALLER = """
import os, sys
from time import sleep
folders = sys.argv[1:]

def ask(word):
    for folder in folders:
        with open(folder + "/ask", "w") as pipe:
            pipe.write(word + "\\n")
        with open(folder + "/answer") as pipe:
            pipe.read()

{begin}
for time in range({times}):
    ask("begin")
    {change}
    sleep(0.02)  # lets the other nodes apply it; the next change is still in the same burst
    ask("end")
"""

Calls = Counter[str]


def main() -> None:
    """Make the changes and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.calls", description=__doc__)
    parser.add_argument("change", nargs="*", choices=[*SCENES, []], help="default: all")
    parser.add_argument("--profile", action="store_true", help="list the calls by function")
    wanted = parser.parse_args()
    print("| change | node | calls | functions | files |\n|---|---|---|---|---|")
    profiles = []
    for name in wanted.change or SCENES:
        for node, calls in _count(SCENES[name]).items():
            files = {function.partition(":")[0] for function in calls}
            print(f"| {name} | {node} | {calls.total()} | {len(calls)} | {len(files)} |")
            profiles.append((f"{name}, {node}", calls))
    for title, calls in profiles if wanted.profile else ():
        print(f"\n{title}")
        for function, count in calls.items():
            print(f"{count:5} {function}")


def _count(scene: Scene) -> Mapping[str, Calls]:
    """Return the number of calls in each node's daemon for one change."""
    with tempfile.TemporaryDirectory(prefix="pmxcfs-calls-") as text:
        folders = {f"node{number}": Path(text, str(number)) for number in range(1, scene.nodes + 1)}
        programs = {node: _program(folder) for node, folder in folders.items()}
        lab = open_lab(f"calls-{os.getpid()}", lambda text: None)
        try:
            lab.up(make_plan(lab.name, scene.nodes, programs, local=scene.nodes == 1))
            _make_changes(lab, scene, [*folders.values()])
        finally:
            lab.down()
        return {node: _shortest(folder) for node, folder in folders.items()}


def _program(folder: Path) -> str:
    """Create a wrapper script that runs the daemon with call counting, and its directory."""
    folder.mkdir()
    os.mkfifo(folder / "ask")
    os.mkfifo(folder / "answer")
    program = folder / "pmxcfs"
    program.write_text(
        f"#!/bin/sh\nexport PYTHONPATH={Path(__file__).parents[1]}\n"
        f'exec {sys.executable} -c "from bench.calls import serve; serve()" {folder} "$@"\n'
    )
    program.chmod(0o755)
    return str(program)


def _make_changes(lab: Lab, scene: Scene, folders: Sequence[Path]) -> None:
    text = CALLER.format(begin=scene.begin, change=scene.change, times=TIMES)
    ended = lab.exec("node1", sys.executable, "-c", text, *map(str, folders))
    if ended.exit_status:
        raise RuntimeError(ended.stderr.decode())


def _shortest(folder: Path) -> Calls:
    """Return the lowest count above zero. Zero means that the change missed the counting period."""
    counts = [Calls(json.loads(line)) for line in (folder / "calls").read_text().splitlines()]
    return min(filter(None, counts), key=Calls.total)


def serve() -> None:
    """Run the daemon, and count its calls whenever the benchmark requests it."""
    from pmxcfs.__main__ import main as run

    folder = Path(sys.argv.pop(1))
    calls: Calls = Counter()
    is_counting = False

    def note(frame: FrameType, event: str, argument: object) -> None:
        if is_counting and event == "call":
            code = frame.f_code
            calls[f"{code.co_filename}:{code.co_qualname}"] += 1

    def listen() -> None:
        nonlocal is_counting
        while True:
            word = (folder / "ask").read_text().strip()
            is_counting = word == "begin"
            if not is_counting:
                with (folder / "calls").open("a") as file:
                    file.write(json.dumps(calls) + "\n")
            calls.clear()
            (folder / "answer").write_text("done")

    threading.Thread(target=listen, daemon=True).start()
    sys.setprofile(note)
    run()


if __name__ == "__main__":
    main()
