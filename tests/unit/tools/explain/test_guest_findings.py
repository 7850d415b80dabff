"""A guest is only reported as misplaced or missing on the evidence of files that were read."""

import json

import pytest

from pmxcfs.tools.explain import host_probes
from pmxcfs.tools.explain.facts import Facts
from tests.unit.tools.reports import WORKS, findings, status

CONF = "nodes/node2/qemu-server/100.conf"


@pytest.fixture
def codes(tmp_path, monkeypatch):
    """Return the concerns and notices of node1, on which a guest of node2 runs."""
    monkeypatch.setattr(host_probes, "guests_running_here", lambda: {100})
    listing = {"ids": {"100": {"node": "node2", "type": "qemu"}}}
    (tmp_path / ".vmlist").write_text(json.dumps(listing))
    (tmp_path / CONF).parent.mkdir(parents=True)

    def codes():
        state = status(mountpoint=str(tmp_path))
        result = findings(state, WORKS, guests=host_probes.inspect_guests(Facts(state, WORKS)))
        return [each.code for each in result.concerns], [each.code for each in result.notices]

    return codes


def test_a_guest_is_misplaced_unless_it_migrates_or_its_file_has_just_moved(codes, tmp_path):
    assert codes() == ([], [])
    (tmp_path / CONF).write_text("lock: migrate\n")
    assert codes() == ([], [])
    (tmp_path / CONF).write_text("")
    assert codes() == (["guest-misplaced"], [])


@pytest.mark.parametrize("path", [CONF, ".vmlist", "ha/resources.cfg"])
def test_a_failed_read_is_reported_and_nothing_is_concluded_from_it(codes, tmp_path, path):
    (tmp_path / path).unlink(missing_ok=True)
    (tmp_path / path).mkdir(parents=True)
    assert codes() == ([], ["guests-unchecked"])
