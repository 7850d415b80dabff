"""Clients of runs: what they record, and that they never write outside the mount."""

import json
import subprocess
import sys
from dataclasses import asdict, replace

import pytest
from pmxcfs_lab.runs import session, text
from pmxcfs_lab.runs.session import Order
from pmxcfs_lab.runs.traffic import Program

ORDER = Order("c-node1", "node1", "Program", {}, ["node1"], [], seed="1/c", first=0)


def test_only_complete_content_is_recognised():
    token = text.token("updates-node2", 17, 40)
    found = text.content(token)
    assert text.recognised(found) == token
    assert text.number(token) == 17
    other = text.content(text.token("updates-node2", 18, 40))
    for torn in (found[:-1], found[:100] + other[100:], found + found, b"", b"nonsense\n"):
        assert text.recognised(torn).startswith(text.TORN)


def test_without_a_mount_every_call_is_refused(tmp_path, monkeypatch):
    (tmp_path / "pve").mkdir()
    monkeypatch.setattr(session, "MOUNT", tmp_path / "pve")
    monkeypatch.chdir(tmp_path)
    seen = session.ClusterFiles()
    assert not seen.is_there()
    with pytest.raises(OSError, match="not connected"):
        (seen / "f").write_bytes(b"")
    with pytest.raises(OSError, match="not connected"):
        seen.names("nodes")
    assert [path.name for path in tmp_path.iterdir()] == ["pve"]


def recorded(tmp_path, program):
    """Run a custom client briefly; return (phase, errno) of all recorded events."""
    path = tmp_path / "program.py"
    path.write_text(program)
    process = subprocess.run(
        [
            *(sys.executable, "-m", "pmxcfs_lab.runs.traffic"),
            json.dumps(asdict(replace(ORDER, options=asdict(Program(str(path)))))),
        ],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=20,
        check=True,
    )
    events = [json.loads(line) for line in process.stdout.splitlines()]
    return [(event["phase"], event.get("errno")) for event in events]


@pytest.mark.parametrize(
    ("body", "end"),
    [
        ("pass", ("ok", None)),
        ("raise OSError(errno.EACCES, '')", ("fail", "EACCES")),
        ("raise OSError(errno.EBUSY, '')", ("unknown", "EBUSY")),
    ],
)
def test_call_outcome_is_derived_from_its_error(tmp_path, body, end):
    work = f"import errno\ndef work():\n    {body}\n"
    program = f"{work}def run(session):\n    session.call('x', 'f', work)\n"
    assert recorded(tmp_path, program) == [("invoke", None), end]


def test_client_output_is_not_parsed_as_a_record(tmp_path):
    program = "def run(session):\n    print('hello')\n    session.call('x', 'f', lambda: None)\n"
    assert recorded(tmp_path, program) == [("invoke", None), ("ok", None)]
