"""Nothing is lost in silence, whatever an operator does between a crash and the next start."""

import pytest

from tests.fuse import operator_model

pytestmark = [pytest.mark.needs("ext4"), pytest.mark.slow]

STORIES = {
    "settle on a backup": "start this, write a, copy backup, delete a, write b, burst, write c, "
    "kill, put-back cp, settle",
    "journal deleted on a full disk": "start this, fill, write a, fsync, remove config.db-redo, "
    "stop, free",
    "an earlier release in between": "start 0.3.0, write c, fsync, burst, stall, write a, kill, "
    "start 0.2.0, write b, fsync, kill",
    "a look at a copy": "start this, stall, write a, kill, look-at-copy stop",
    "run directory removed": "start this, remove-run, stall, write a, kill",
    "upgrade after a stall": "start 0.3.0, stall, write a, kill",
}


@pytest.mark.parametrize("story", STORIES)
def test_known_emergencies(story):
    assert operator_model.main(["--keep-going", "--steps", STORIES[story]]) == 0


def test_random_emergencies(monkeypatch):
    monkeypatch.delenv("PMXCFS_REFERENCE", raising=False)
    assert operator_model.main(["--keep-going", "--seed", "1", "--rounds", "2"]) == 0
