"""Nothing is lost in silence, whatever an operator does between a crash and the next start."""

import pytest

from tests.fuse.storage import operator_disks, operator_model, operator_repairs

pytestmark = pytest.mark.needs("ext4")


@pytest.mark.parametrize("story", operator_model.STORIES)
def test_known_emergencies(story):
    assert operator_model.main(["--keep-going", "--steps", operator_model.STORIES[story]]) == 0


@pytest.mark.parametrize("story", operator_repairs.STORIES)
def test_known_copies_and_repairs(story):
    steps = operator_repairs.STORIES[story]
    assert operator_model.main(["--keep-going", "--alone", "--steps", steps]) == 0


@pytest.mark.needs("btrfs", "corosync")
@pytest.mark.parametrize("story", operator_disks.STORIES)
def test_what_a_program_is_told_on_a_sick_disk_is_true(story):
    steps = operator_disks.STORIES[story]
    assert operator_model.main(["--keep-going", "--alone", "--steps", steps]) == 0


def test_random_emergencies(monkeypatch):
    monkeypatch.delenv("PMXCFS_REFERENCE", raising=False)
    assert operator_model.main(["--keep-going", "--seed", "1", "--rounds", "2"]) == 0
