"""Reading the latest calls of a run in progress."""

import os
import time

import pytest
from pmxcfs_lab.cli import watch
from pmxcfs_lab.cli.watch import active_run, last_calls
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.runs.run_format import CallEvent, Run, RunWriter

RUN = Run(7, ("node1",), "namespaces", "pmxcfs-lab run", 1_795_000_000.0)


def event(t, number, phase):
    return CallEvent(t, number, "c", "node1", "write", "/a", phase)


def test_incomplete_last_line_is_skipped(tmp_path):
    with RunWriter(tmp_path, RUN) as writer:
        writer.call(event(1.0, 1, "ok"))
    path = tmp_path / "history.jsonl"
    path.write_bytes(path.read_bytes()[:-9])
    assert last_calls(tmp_path) == []


def test_only_the_tail_of_a_long_history_is_read(tmp_path, monkeypatch):
    with RunWriter(tmp_path, RUN) as writer:
        for number in range(100):
            writer.call(event(float(number), number, "ok"))
    monkeypatch.setattr(watch, "LAST_BYTES", 1000)
    found = last_calls(tmp_path)
    assert 3 < len(found) < 12
    assert found[-1].id == 99


def test_invalid_history_file_is_reported(tmp_path):
    (tmp_path / "history.jsonl").write_text("nonsense\n")
    with pytest.raises(LabError, match=r"history\.jsonl"):
        last_calls(tmp_path)


def test_only_an_unfinished_recently_written_run_counts_as_active(tmp_path):
    assert active_run(tmp_path) is None
    folder = tmp_path / "one"
    with RunWriter(folder, RUN) as writer:
        writer.call(event(1.0, 1, "invoke"))
        assert active_run(tmp_path) == folder
        a_minute_ago_s = time.time() - 60
        os.utime(folder / "history.jsonl", (a_minute_ago_s, a_minute_ago_s))
        assert active_run(tmp_path) is None
        os.utime(folder / "history.jsonl")
        writer.finish("ok", 2.0)
    assert active_run(tmp_path) is None
