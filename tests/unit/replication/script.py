"""Runs scripts: lines of input, and behind each ``->`` what came of it.

A file of ``scripts`` has scenes. Each begins with ``==`` and its claim. The first word of a file's
name says who plays: see ``machine.py``, ``replica.py`` and ``fsync.py`` beside this file.

``python -m tests.unit.replication.script`` writes all outputs anew. Read what it changes.
"""

from pathlib import Path

from tests.support.log_capture import capture_logs
from tests.unit.replication.fsync import FsyncPlayer
from tests.unit.replication.machine import MachinePlayer
from tests.unit.replication.replica import ReplicaPlayer

SCRIPTS = Path(__file__).parent / "scripts"
INPUT_WIDTH, WIDTH = 24, 112


PLAYERS = {
    "machine": MachinePlayer,
    "replica": ReplicaPlayer,
    "fsync": FsyncPlayer,
}


def scenes():
    """Yield file, claim and lines of all scenes; the claim is empty for what stands above them."""
    for path in sorted(SCRIPTS.glob("*.txt")):
        head, *parts = path.read_text().split("\n== ")
        yield path, "", head.split("\n")
        for part in parts:
            claim, *lines = part.rstrip("\n").split("\n")
            yield path, claim, lines


def played(path, lines):
    """Return the lines of a scene with the outputs that its inputs have now."""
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
    """Yield an input with its outputs, of which a line has as many as fit."""
    line, arrow = given, " -> "
    for output in outputs:
        if arrow == "; " and len(line) + len(output) > WIDTH:
            yield line
            line, arrow = "", " -> "
        line = f"{line:{INPUT_WIDTH}}{arrow}{output}" if arrow == " -> " else f"{line}; {output}"
        arrow = "; "
    yield line


def main():
    """Write the outputs of all scripts anew."""
    texts = {}
    for path, claim, lines in scenes():
        text = texts.setdefault(path, [])
        text += [f"== {claim}", *played(path, lines), ""] if claim else lines
    for path, lines in texts.items():
        path.write_text("\n".join(lines).rstrip("\n") + "\n")


if __name__ == "__main__":
    main()
