"""Runs protocol scripts: lines of input, each followed by ``->`` and its expected output.

A file in ``scripts`` contains scenarios. Each begins with ``==`` and its title. The first word of
the file's name selects the interpreter: ``machine.py``, ``replica.py`` or ``fsync.py``.

``python -m tests.unit.daemon.replication.script`` regenerates all outputs. Review the resulting
diff.
"""

from pathlib import Path

from tests.support.log_capture import capture_logs
from tests.unit.daemon.replication.fsync import FsyncPlayer
from tests.unit.daemon.replication.machine import MachinePlayer
from tests.unit.daemon.replication.replica import ReplicaPlayer

SCRIPTS = Path(__file__).parent / "scripts"
INPUT_WIDTH, WIDTH = 24, 112


PLAYERS = {
    "machine": MachinePlayer,
    "replica": ReplicaPlayer,
    "fsync": FsyncPlayer,
}


def scenes():
    """Yield the file, title and lines of each scenario. A file's preamble has an empty title."""
    for path in sorted(SCRIPTS.glob("*.txt")):
        head, *parts = path.read_text().split("\n== ")
        yield path, "", head.split("\n")
        for part in parts:
            claim, *lines = part.rstrip("\n").split("\n")
            yield path, claim, lines


def played(path, lines):
    """Run a scenario, and return its lines with the actual outputs."""
    player, result = PLAYERS[path.stem.split("_")[0]](), []
    for line in lines:
        given = line.split(" -> ")[0].rstrip()
        if given and line[0] != " ":
            with capture_logs() as logged:
                outputs = list(player.play(given))
            levels = "warning", "critical"
            reasons = [
                line.get("reason", line["event"]) for line in logged if line["log_level"] in levels
            ]
            result += _laid_out(given, [*(f"warning: {reason}" for reason in reasons), *outputs])
    return result


def _laid_out(given, outputs):
    """Yield an input and its outputs, with as many outputs per line as fit."""
    line, arrow = given, " -> "
    for output in outputs:
        if arrow == "; " and len(line) + len(output) > WIDTH:
            yield line
            line, arrow = "", " -> "
        line = f"{line:{INPUT_WIDTH}}{arrow}{output}" if arrow == " -> " else f"{line}; {output}"
        arrow = "; "
    yield line


def main():
    """Regenerate the expected outputs of all scripts."""
    texts = {}
    for path, claim, lines in scenes():
        text = texts.setdefault(path, [])
        text += [f"== {claim}", *played(path, lines), ""] if claim else lines
    for path, lines in texts.items():
        path.write_text("\n".join(lines).rstrip("\n") + "\n")


if __name__ == "__main__":
    main()
