"""The recorded transcripts, both regression cases and examples, still pass."""

import re
from pathlib import Path

import pytest

from tests.sim.soak import SoakError, run
from tests.sim.transcript import Transcript, main, parse, shortened
from tests.sim.world.random_actions import ActionGenerator

TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))

OPEN_BUGS = set()
"""Transcripts of unfixed bugs. They are strict xfails, so a fix is noticed."""


def _parameter(path):
    marks = [pytest.mark.xfail(strict=True)] if path.stem in OPEN_BUGS else []
    return pytest.param(path, id=path.stem, marks=marks)


@pytest.mark.parametrize("path", [_parameter(path) for path in TRANSCRIPTS])
def test_recorded_transcript_passes(path):
    text = path.read_text()
    assert text.startswith("# "), "a transcript begins with a paragraph on what it is about"
    parse(text).run()


def test_run_prints_the_messages_of_the_nodes(capsys):
    main([str(next(path for path in TRANSCRIPTS if path.stem == "highest_version_wins"))])
    lines = capsys.readouterr().out.splitlines()
    last = lines[len(lines) - lines[::-1].index("restart 1") :]
    sent = [line for line in last if re.search("sends (?!LINEAGE|WAITING)", line)]
    assert [line.split("sends ")[1].split()[0] for line in sent] == [
        "SYNC_START",
        "STATE",
        "STATE",
        "STATE",
        "UPDATE",
        "UPDATE",
        "UPDATE_COMPLETE",
    ]
    assert "    node 1 is SYNCED with members 1,2,3, at version 4" in last


def test_transcript_round_trips():
    transcript = Transcript(3, ("write 1 /a v1", "settle"))
    assert parse(str(transcript)) == transcript


def test_failure_reports_the_transcript_line():
    with pytest.raises(AssertionError) as caught:
        Transcript(3, ("write 1 /a v1", "settle", "expect 2 /a v2")).run()
    assert caught.value.__notes__ == ["step 3: expect 2 /a v2"]


@pytest.mark.parametrize("line", ["jump 1", "write 1 /a", "quorum 1 maybe", "deliver 1 2 3"])
def test_invalid_line_is_refused(line):
    with pytest.raises(ValueError, match=line.split()[0]):
        Transcript(3, (line,)).run()


def test_failing_transcript_is_minimised():
    lines = ("tick 1", "write 1 /a v1", "verify 2", "settle", "expect 2 /a v2", "tick 5")
    assert shortened(Transcript(3, lines)).lines == (
        "write 1 /a v1",
        "settle",
        "expect 2 /a v2",
    )


def test_the_same_seed_gives_the_same_run(monkeypatch):
    lines = []
    next_line = ActionGenerator.next_line

    def note_line(self, world):
        lines.append(next_line(self, world))
        return lines[-1]

    monkeypatch.setattr(ActionGenerator, "next_line", note_line)
    run("twice", 200, 3)
    first = list(lines)
    lines.clear()
    run("twice", 200, 3)
    assert lines == first


def test_a_failing_soak_prints_a_transcript_that_fails_the_same_way(monkeypatch):
    monkeypatch.setattr("pmxcfs.daemon.replication.tree_group.choose_leader", min)
    with pytest.raises(SoakError) as caught:
        run("replay", 1000, 3)
    text = str(caught.value)
    transcript = parse(text[text.index("nodes 3") :])
    assert transcript == caught.value.transcript
    with pytest.raises(AssertionError) as replayed:
        transcript.run()
    assert str(replayed.value) == str(caught.value.__cause__)
