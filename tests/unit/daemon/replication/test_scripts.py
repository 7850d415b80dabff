"""Every protocol script still produces its recorded output."""

import pytest

from tests.unit.daemon.replication.script import played, scenes


@pytest.mark.parametrize(
    ("path", "lines"),
    [pytest.param(path, lines, id=claim) for path, claim, lines in scenes() if claim],
)
def test_script_produces_its_recorded_output(path, lines):
    assert played(path, lines) == lines
