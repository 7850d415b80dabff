"""Random operations on the mount match an in-memory model, and the soak test detects errors."""

import os

import pytest

from tests.support import soak
from tests.support.soak import SHOWN_OPERATIONS, SoakError

SEEDS = range(5)
OPERATIONS = 500


@pytest.mark.tier("quick")
@pytest.mark.parametrize("seed", SEEDS)
def test_random_operations_match_the_in_memory_model(place, seed):
    soak.run(place, f"test/{seed}", OPERATIONS)


def _spoil_writes(monkeypatch, place):
    """Make every write that is long enough flip one bit."""
    real = os.pwrite

    def spoiling(descriptor, data, offset):
        spoilt = bytearray(data)
        if len(spoilt) > place:
            spoilt[place] ^= 1
        return real(descriptor, bytes(spoilt), offset)

    monkeypatch.setattr(os, "pwrite", spoiling)


def test_single_wrong_bit_is_detected_and_reported(place, monkeypatch):
    _spoil_writes(monkeypatch, 3)
    lines = ["open 0 a rw,creat", "pwrite 0 10 5 77", "pread 0 0 100"]
    with pytest.raises(SoakError, match="pread 0 0 100: 15 bytes, 15 are right: byte 13 is 0x"):
        soak.replay(place, lines)


def test_a_failure_is_reproduced_by_its_transcript(place, monkeypatch):
    for directory in ("first", "second", "third"):
        (place / directory).mkdir()
    with monkeypatch.context() as patch:
        _spoil_writes(patch, 300)
        with pytest.raises(SoakError) as first:
            soak.run(place / "first", "test/0", OPERATIONS)
        with pytest.raises(SoakError) as second:
            soak.replay(place / "second", first.value.lines)
    assert str(second.value) == str(first.value)
    assert str(first.value).splitlines()[2:] == first.value.lines[-SHOWN_OPERATIONS:]
    soak.replay(place / "third", first.value.lines)


def test_command_prints_a_summary_and_cleans_up(place, capsys):
    assert soak.main([str(place), "--seed", "9", "--ops", "50"]) == 0
    assert capsys.readouterr().out.startswith("seed 9: 50 operations, no difference")
    assert list(place.iterdir()) == []


def test_the_command_leaves_a_transcript_of_a_failure(place, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    transcript = tmp_path / "given"
    transcript.write_text("open 0 a rw,creat\nfsize 0\nread 0 5\n")
    monkeypatch.setattr(os, "read", lambda *_: b"?")
    assert soak.main([str(place), "--replay", str(transcript)]) == 1
    (written,) = tmp_path.glob("soak-*.transcript")
    assert written.read_text() == transcript.read_text()
    assert f"the transcript is {written}" in capsys.readouterr().out
