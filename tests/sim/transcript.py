"""Transcripts: simulator runs as text, one action per line, which can be replayed.

A file has a paragraph of ``#`` lines that says what it is about, then ``nodes N``, then the lines
of ``tests.sim.world.actions``. ``python -m tests.sim.transcript FILE`` runs one, and prints what
the nodes send and answer; with ``--logs`` also what they log.
"""

import argparse
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from tests.sim.checkers.checker import Checker
from tests.sim.world.actions import perform
from tests.sim.world.cluster import World
from tests.support.log_capture import be_quiet
from tests.support.message_text import text_of_message, text_of_operation, text_of_result


@dataclass(frozen=True, slots=True)
class Transcript:
    """The number of nodes, the list of actions, and the factory that creates their world."""

    node_count: int
    lines: tuple[str, ...]
    make: Callable = World

    def __str__(self):
        return "\n".join((f"nodes {self.node_count}", *self.lines)) + "\n"

    def run(self, narrator=None):
        """Replay all actions; return the resulting world.

        Raises:
            AssertionError: an expectation or an invariant is violated; a note names the line.
        """
        world = self.make(self.node_count)
        if narrator is not None:
            world.checkers.add(narrator)
        for number, line in enumerate(self.lines, 1):
            if narrator is not None:
                narrator.begin(line, world)
            try:
                perform(world, line)
            except Exception as error:
                error.add_note(f"step {number}: {line}")
                raise
        return world


class Narrator(Checker):
    """Prints each action, and the messages and answers of the nodes."""

    def __init__(self):
        self._states = {}

    def begin(self, line, world):
        """Print the states that have changed, and the next line."""
        self.end(world)
        print(line)

    def end(self, world):
        """Print the states that have changed."""
        for node_id, node in world.nodes.items():
            state = "does not run"
            if node.process is not None:
                replica = node.process.replica
                members = ",".join(str(member.node_id) for member in replica.members)
                version = replica.memdb.tree.root.version
                group = f"with members {members}" if members else "in no group"
                state = f"is {replica.mode.name} {group}, at version {version}"
            if self._states.get(node_id) != state:
                self._states[node_id] = state
                print(f"    node {node_id} {state}")

    def on_sent(self, node, data):
        print(f"    node {node.node_id} sends {text_of_message(data)}")

    def on_answered(self, node, request, result):
        operation, text = text_of_operation(request.operation), text_of_result(result)
        print(f"    node {node.node_id} answers {operation}: {text}")


def parse(text):
    """Read a transcript; comments and empty lines are left out.

    Raises:
        ValueError: the first line does not say how many nodes there are.
    """
    stripped = (line.split("#")[0].strip() for line in text.splitlines())
    lines = [line for line in stripped if line]
    if not lines or not lines[0].startswith("nodes "):
        raise ValueError("a transcript begins with: nodes N")
    return Transcript(int(lines[0].split()[1]), tuple(lines[1:]))


def shortened(transcript):
    """Remove the actions that are not needed to reproduce the same failure. Slow for long runs."""
    failure = _failure(transcript)
    chunk = max(1, len(transcript.lines) // 2) if failure else 0
    while chunk:
        place = 0
        while place < len(transcript.lines):
            lines = transcript.lines[:place] + transcript.lines[place + chunk :]
            shorter = replace(transcript, lines=lines)
            if _failure(shorter) == failure:
                transcript = shorter
            else:
                place += chunk
        chunk //= 2
    return transcript


def _failure(transcript):
    """Return the kind of failure with which a run ends."""
    try:
        transcript.run()
    except Exception as error:
        return f"{type(error).__name__}: {str(error).partition(':')[0]}"
    return None


def main(arguments):
    """Run a transcript from a file."""
    parser = argparse.ArgumentParser(prog="tests.sim.transcript", description=__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("--logs", action="store_true", help="show what the nodes log")
    parser.add_argument("--shorten", action="store_true", help="print a shorter run that fails")
    options = parser.parse_args(list(arguments))
    if not options.logs:
        be_quiet()
    transcript = parse(options.file.read_text())
    if options.shorten:
        print(shortened(transcript), end="")
    else:
        narrator = Narrator()
        narrator.end(transcript.run(narrator))


if __name__ == "__main__":
    main(sys.argv[1:])
