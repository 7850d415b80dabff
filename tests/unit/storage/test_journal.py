"""The journal: recovery after a crash, and when it refuses appends."""

import os

import pytest

from pmxcfs.errors import StorageError
from pmxcfs.storage.journal import HALF_BYTES, Journal, halves_in, messages_after
from pmxcfs.storage.logs import parse_log
from pmxcfs.tree.state import AppliedMessage


def message(number, size_bytes=10):
    return AppliedMessage(number, 1, 2, 3, 4, 5, bytes([number % 256]) * size_bytes)


class Scene:
    """A journal, and the journal mark of its database."""

    def __init__(self, directory):
        self.path = directory / "config.db-redo"
        self.journal = Journal(self.path)
        self.mark = 0
        self.take_all()

    def take_all(self):
        """Mark all journal entries as stored in the database."""
        self.mark = self.journal.turn()
        self.release()

    def release(self):
        self.journal.prepare()
        self.journal.release()

    @property
    def lacking(self):
        """Return the versions of the messages that the next start would apply."""
        return [each.version for each in messages_after(self.halves, self.mark)]

    @property
    def log(self):
        return parse_log(self.path, self.path.read_bytes())

    @property
    def halves(self):
        return halves_in(self.path.read_bytes())


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


def test_previous_mark_is_replayed_only_until_the_transaction_is_on_disk(scene):
    assert scene.journal.append([message(1)])
    previous, current = scene.mark, scene.journal.turn()
    assert scene.log.replays == {previous: [message(1)], current: []}
    scene.release()
    assert scene.log.replays == {current: []}, "a copy with the previous mark is a backup now"


def test_messages_are_retained_until_the_database_has_them(scene):
    assert scene.journal.append([message(1), message(2)])
    assert scene.journal.append([message(3)])
    assert scene.lacking == [1, 2, 3]
    assert messages_after(scene.halves, scene.mark) == [message(1), message(2), message(3)]
    scene.take_all()
    assert scene.lacking == []


def test_appends_continue_while_the_first_half_is_written_to_the_database(scene):
    scene.journal.append([message(1)])
    mark = scene.journal.turn()
    scene.journal.append([message(2)])
    assert scene.lacking == [1, 2]
    scene.mark = mark
    assert scene.lacking == [2], "the database has the first half, and the journal not heard of it"
    scene.release()
    assert scene.lacking == [2]


def test_journal_refuses_appends_and_loses_nothing_if_the_database_lags(scene):
    scene.journal.append([message(1)])
    scene.journal.turn()
    scene.journal.append([message(2)])
    mark = scene.journal.turn()
    assert not scene.journal.append([message(3)])
    assert scene.lacking == [1, 2]
    scene.mark = mark
    assert scene.log.covers(mark)
    assert scene.lacking == []
    scene.release()
    assert scene.journal.append([message(4)])
    assert scene.lacking == [4]


def test_a_half_has_room_for_eight_mebibytes(scene):
    sizes = [2**20] * 9
    taken = [scene.journal.append([message(n, size)]) for n, size in enumerate(sizes, 1)]
    assert taken == [True] * 7 + [False] * 2
    assert scene.path.stat().st_size <= 2 * HALF_BYTES
    assert scene.lacking == [1, 2, 3, 4, 5, 6, 7]


def test_recovery_stops_at_the_first_corrupt_record(scene):
    for number in (1, 2, 3):
        scene.journal.append([message(number)])
    content = scene.path.read_bytes()
    at = content.index(message(2).payload)
    scene.path.write_bytes(content[:at] + b"?" + content[at + 1 :])
    assert scene.lacking == [1]


def test_corrupt_record_in_one_half_also_discards_the_next_half(scene):
    scene.journal.append([message(1)])
    scene.journal.append([message(2)])
    scene.journal.turn()
    scene.journal.append([message(3)])
    content = scene.path.read_bytes()
    at = content.index(message(2).payload)
    scene.path.write_bytes(content[:at] + b"?" + content[at + 1 :])
    assert scene.lacking == [1]


def test_records_of_an_earlier_use_are_never_returned(scene):
    for number in range(1, 9):
        scene.journal.append([message(number)])
    scene.take_all()
    scene.take_all()  # switches back to the same half
    assert scene.lacking == []
    scene.journal.append([message(9)])
    assert scene.lacking == [9]


def test_journal_mark_of_another_database_is_rejected(scene):
    scene.take_all()
    scene.journal.append([message(1)])
    assert scene.log.covers(scene.mark)
    assert not scene.log.covers(scene.mark - 2)
    assert not scene.log.covers(0)


def test_a_removed_file_is_noticed_and_created_again(scene):
    scene.journal.append([message(1)])
    scene.path.unlink()
    scene.journal.prepare()
    assert not scene.journal.was_in_place
    scene.journal.is_open = False
    assert not scene.journal.append([message(2)])
    scene.take_all()
    assert scene.journal.append([message(3)])
    assert scene.lacking == [3]


def test_failed_sync_reports_the_file_name(scene, monkeypatch):
    def fail(descriptor):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(StorageError, match=r"cannot sync .*config.db-redo: Input/output error"):
        scene.journal.sync()


def test_failed_switch_of_halves_loses_nothing_of_the_current_one(scene, monkeypatch):
    def fail(*arguments):
        raise OSError(5, "Input/output error")

    scene.journal.append([message(1)])
    with monkeypatch.context() as broken:
        broken.setattr(os, "pwrite", fail)
        with pytest.raises(StorageError):
            scene.journal.turn()
    assert not scene.journal.append([message(2)])
    scene.journal.turn()
    assert scene.lacking == [1]


def test_journal_is_readable_only_by_its_owner(scene):
    assert scene.path.stat().st_mode & 0o777 == 0o600
