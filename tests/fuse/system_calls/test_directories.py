"""Directory operations and listings on a real mount."""

import errno
import os
import threading
from pathlib import Path

import pytest

from tests.fuse.calls import listed, refusal

pytestmark = pytest.mark.tier("quick")


def test_exactly_one_racer_creates_a_lock(place):
    winners = []
    start = threading.Barrier(8)

    def take(number):
        start.wait()
        try:
            (place / "lock").mkdir()
        except FileExistsError:
            return
        winners.append(number)

    threads = [threading.Thread(target=take, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(winners) == 1


def test_listing_has_entry_types_and_inode_numbers(place):
    (place / "d").mkdir()
    (place / "f").touch()
    found = {entry.name: entry for entry in os.scandir(place)}
    assert found["d"].is_dir(follow_symlinks=False)
    assert found["f"].is_file(follow_symlinks=False)
    for name, entry in found.items():
        assert entry.inode() == (place / name).stat().st_ino


def test_a_long_listing_is_complete_and_has_no_name_twice(place):
    names = [f"{number:04}-{'x' * 100}" for number in range(1000)]
    for name in names:
        os.mknod(place / name)
    assert listed(place) == names


def test_entries_can_be_removed_during_a_listing(place):
    for number in range(500):
        os.mknod(place / f"{number:03}-{'x' * 200}")
    with os.scandir(place) as listing:
        for entry in listing:
            Path(entry.path).unlink()
    assert listed(place) == []


def test_only_empty_directories_can_be_renamed(place):
    (place / "d").mkdir()
    (place / "d").rename(place / "e")
    (place / "e" / "f").touch()
    (place / "g").mkdir()
    assert refusal(os.rename, place / "e", place / "g") == errno.ENOTEMPTY
    assert refusal(os.rename, place / "e", place / "h") == errno.ENOTEMPTY
    assert listed(place) == ["e", "g"]
