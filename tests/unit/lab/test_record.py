"""A lab's directories, its record, and its lock."""

import os

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host import record
from pmxcfs_lab.host.record import (
    LabRecord,
    Layout,
    claim,
    existing_labs,
    lab_lock,
    read_record,
    require_record,
)
from pmxcfs_lab.node.paths import AGENT_SOCKET
from pmxcfs_lab.plan import Options, make_plan

PLAN = make_plan(
    "lab", 3, {"node2": "/opt/pmxcfs"}, options=Options(token_ms=500, daemon=("--history", "64"))
)


def test_record_round_trips(tmp_path):
    path = tmp_path / "lab" / "lab.json"
    written = LabRecord(PLAN, "namespaces", is_complete=True, is_owned=True)
    written.write(path)
    assert read_record(path) == written


@pytest.mark.parametrize("text", ["", "{", "[]", "{}", '{"plan": {}}', "null"])
def test_a_record_that_cannot_be_read_is_none(tmp_path, text):
    path = tmp_path / "lab.json"
    path.write_text(text)
    assert read_record(path) is None


def test_unknown_lab_is_refused_with_a_list_of_existing_ones(tmp_path):
    (tmp_path / "state" / "two").mkdir(parents=True)
    with pytest.raises(LabError, match='no lab "lab"') as caught:
        require_record(Layout("lab", tmp_path / "run", tmp_path / "state"))
    assert caught.value.hint == "These labs exist: two."


def test_concurrent_command_on_the_same_lab_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(record, "LOCK_WAIT_S", 0.0)
    path = tmp_path / "lab"
    with lab_lock(path), pytest.raises(LabError, match="Another command"), lab_lock(path):
        pass
    with lab_lock(path), lab_lock(tmp_path / "other"):
        pass


def test_inherited_descriptor_keeps_the_lab_locked(tmp_path):
    with lab_lock(tmp_path) as descriptor:
        inherited = os.dup(descriptor)
    assert claim(tmp_path) is None
    os.close(inherited)
    claimed = claim(tmp_path)
    claimed.close()


@pytest.mark.parametrize("name", ["", "..", "a/b", "UP", "-x", "a" * 33, "a b"])
def test_a_name_that_could_leave_the_folder_or_break_a_path_is_refused(name):
    with pytest.raises(LabError, match="not a valid name for a lab"):
        Layout(name)


def test_the_longest_name_still_fits_into_a_socket_address():
    folder = Layout("a" * 32).node_state("node9") / "agent"
    assert len(str(folder / AGENT_SOCKET)) < 108


def test_labs_are_found_in_state_and_run_directories(tmp_path):
    state, run = tmp_path / "state", tmp_path / "run"
    (state / "one").mkdir(parents=True)
    (run / "two").mkdir(parents=True)
    (run / "file").touch()
    assert existing_labs(state, run) == ["one", "two"]


def test_recorded_processes_are_listed_by_name(tmp_path):
    layout = Layout("lab", run_root=tmp_path)
    layout.run.mkdir()
    for name in ("switch", "node1"):
        layout.process(name).touch()
    assert layout.recorded_processes() == ["node1", "switch"]
