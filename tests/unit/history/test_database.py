"""The history of changes: what is recorded of a file, what is kept, and what is let go."""

import os
import sqlite3
import time
from hashlib import sha256

import pytest

from pmxcfs.history.database import (
    ForeignHistoryError,
    Seen,
    UnknownRevisionError,
    reading,
)
from pmxcfs.history.recorder import history_recorded
from pmxcfs.history.store import HistoryStore

MIB = 2**20
PATH = b"storage.cfg"


def seen(action, path=PATH, version=1, **fields):
    values = {
        "target": None,
        "size": None,
        "writer": 2,
        "time_s": 1_700_000_000 + version,
        "is_sync": False,
        **fields,
    }
    content = values.get("content")
    if isinstance(content, bytes):
        values["size"] = len(content)
    return Seen(action=action, path=path, version=version, **values)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "history.db"


@pytest.fixture
def store(path):
    opened = HistoryStore(path, 64 * MIB)
    yield opened
    opened.close()


def written(path, *news, budget_bytes=64 * MIB):
    store = HistoryStore(path, budget_bytes)
    store.append(news)
    store.close()


def texts_of(history, path):
    digests = [revision.digest for revision in history.revisions(path)]
    return [None if digest is None else history.content(digest) for digest in digests]


def test_each_revision_of_a_file_has_the_content_of_its_time(path):
    written(
        path,
        seen("create", content=b"", version=1),
        seen("write", content=b"one", replaced=b"", version=2),
        seen("write", content=b"two", replaced=b"one", version=3),
        seen("delete", replaced=b"two", version=4),
    )
    with reading(path) as history:
        assert texts_of(history, PATH) == [b"", b"one", b"two", None]
        last = history.revisions(PATH)[-1]
        assert last.replaced == sha256(b"two").digest()
        assert (last.writer, last.version, last.time_s) == (2, 4, 1_700_000_004)


def test_what_was_there_before_the_history_began_can_be_had_back(path):
    written(path, seen("write", content=b"new", replaced=b"old"))
    with reading(path) as history:
        (revision,) = history.revisions(PATH)
        assert revision.replaced is not None
        assert history.content(revision.replaced) == b"old"


def test_a_file_that_is_renamed_onto_another_is_one_revision_of_it(path):
    beside = b"storage.cfg.tmp.7"
    written(
        path,
        seen("create", beside, content=b"", version=1),
        seen("write", beside, content=b"new", replaced=b"", version=2),
        seen("delete", replaced=b"old", version=3),
        seen("rename", beside, target=PATH, content=b"new", replaced=b"new", version=3),
    )
    with reading(path) as history:
        (revision,) = history.revisions(PATH)
        assert revision.action == "rename"
        assert (revision.digest, revision.replaced) == (
            sha256(b"new").digest(),
            sha256(b"old").digest(),
        )
        moved = history.revisions(beside)[-1]
        assert (moved.action, moved.digest) == ("rename", None)


def test_a_clock_that_was_set_back_makes_no_one_saving_of_two(path):
    written(
        path,
        seen("write", content=b"two", replaced=b"one", version=1, time_s=1_700_086_400),
        seen("write", content=b"three", replaced=b"two", version=2, time_s=1_700_000_000),
    )
    with reading(path) as history:
        last = history.last_change(PATH)
    assert last is not None
    assert last.replaced == sha256(b"two").digest()


def test_a_directory_shows_what_is_below_it_and_nothing_beside_it(path):
    inside = (b"nodes/a", b"nodes/a/lxc/1.conf", b"nodes/a/x")
    outside = (b"nodes/ab", b"nodes", b"nodes/a0")
    written(path, *(seen("write", name, content=b"") for name in (*inside, *outside)))
    with reading(path) as history:
        assert {change.path for change in history.changes(b"nodes/a", 50)} == set(inside)
        assert [change.path for change in history.changes(b"", 2)] == [b"nodes/a0", b"nodes"]


def test_equal_contents_are_kept_once(store):
    store.append([seen("write", b"file%d" % number, content=b"x" * 9000) for number in range(50)])
    assert store.content_bytes < 200


def test_the_oldest_contents_go_first_and_what_is_named_anew_stays(path):
    contents = [os.urandom(100_000) for _ in range(20)]
    store = HistoryStore(path, MIB)
    for number, content in enumerate(contents):
        store.append([seen("write", content=content, version=number)])
        store.append([seen("write", b"other", content=contents[0], version=number)])
    assert store.content_bytes <= MIB
    store.close()
    with reading(path) as history:
        revisions = history.revisions(PATH)
        assert len(revisions) == len(contents), "that something changed is known for longer"
        newest, second = revisions[-1].digest, revisions[1].digest
        first = revisions[0].digest
        assert newest is not None
        assert history.content(newest) == contents[-1]
        assert first is not None
        assert history.content(first) == contents[0]
        assert second is not None
        with pytest.raises(UnknownRevisionError, match="no longer kept"):
            history.content(second)


def test_the_file_stays_near_its_budget(path):
    store = HistoryStore(path, MIB)
    for number in range(60):
        store.append([seen("write", content=os.urandom(50_000), version=number)])
    store.close()
    assert path.stat().st_size < 2 * MIB


def test_the_oldest_changes_go_when_there_are_too_many(path):
    store = HistoryStore(path, 100_000)
    store.append([seen("touch", b"%d" % number) for number in range(500)])
    kept = store.rows
    assert 80 <= kept <= 100
    store.close()
    with reading(path) as history:
        changes = history.changes(b"", 1000)
        assert len(changes) == kept
        assert changes[0].path == b"499"


def test_a_history_goes_on_after_a_restart(path):
    for version in (1, 2):
        written(path, seen("write", content=b"%d" % version, version=version))
    with reading(path) as history:
        assert texts_of(history, PATH) == [b"1", b"2"]


def test_only_its_owner_can_read_it(path):
    path.touch(mode=0o666)
    path.chmod(0o666)
    written(path, seen("write", content=b"secret"))
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_link_in_its_place_is_not_followed(path, tmp_path):
    path.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="symbolic links"):
        HistoryStore(path, MIB)
    assert not (tmp_path / "elsewhere").exists()


@pytest.mark.parametrize("damage", [b"no database, and long enough to be looked at" * 99, None])
def test_a_file_that_is_no_history_is_set_aside_and_kept(path, damage):
    if damage is None:
        with sqlite3.connect(path) as foreign:
            foreign.execute("PRAGMA user_version = 99")
        foreign.close()
    else:
        path.write_bytes(damage)
    with pytest.raises(ForeignHistoryError), reading(path):
        pass
    written(path, seen("write", content=b"new"))
    with reading(path) as history:
        assert texts_of(history, PATH) == [b"new"]
    (kept,) = path.parent.glob("history.db.unusable-*")
    assert damage is None or kept.read_bytes() == damage


@pytest.mark.parametrize("is_open", [True, False])
def test_damage_that_shows_later_costs_what_was_recorded_and_not_what_comes(path, is_open):
    store = HistoryStore(path, MIB)
    store.append([seen("write", content=bytes([number]) * 500) for number in range(200)])
    store.close()
    content = bytearray(path.read_bytes())
    content[3 * 4096 :] = b"\xa5" * (len(content) - 3 * 4096)
    if is_open:
        store = HistoryStore(path, MIB)
    path.write_bytes(content)
    if not is_open:
        store = HistoryStore(path, MIB)
    store.append([seen("write", content=b"new")])
    store.close()
    with reading(path) as history:
        assert texts_of(history, PATH)[-1] == b"new"
    assert [*path.parent.glob("history.db.unusable-*")]


def test_a_file_that_is_saved_in_steps_has_changed_once(path):
    steps = [
        seen("create", content=b"", time_s=10),
        seen("write", content=b"old", replaced=b"", time_s=11),
        seen("write", content=b"", replaced=b"old", time_s=13),
        seen("write", content=b"ne", replaced=b"", time_s=13),
        seen("write", content=b"new", replaced=b"ne", time_s=14),
        seen("touch", content=b"new", replaced=b"new", time_s=14),
    ]
    written(path, *steps[:2])
    with reading(path) as history:
        last = history.last_change(PATH)
        assert last is not None
        assert last.replaced is None
    written(path, *steps[2:])
    with reading(path) as history:
        last = history.last_change(PATH)
        assert last is not None
        assert last.digest == sha256(b"new").digest()
        assert last.replaced == sha256(b"old").digest()
        assert len(history.revisions(PATH)) == 6
        assert history.last_change(b"nowhere") is None


SECRET = b"priv/shadow.cfg"
DAY_S = 86_400


def test_private_contents_are_restored_for_a_day_and_never_printed(path):
    now_s = 1_800_000_000.0
    store = HistoryStore(path, MIB, clock=lambda: now_s)
    store.append([seen("write", SECRET, content=b"new", replaced=b"old")])
    store.append([seen("delete", SECRET, replaced=b"new")])
    store.append([seen("delete", b"nodes/a/pve-ssl.key", replaced=b"key")])
    store.append([seen("delete", b"other", replaced=b"-----BEGIN RSA PRIVATE KEY-----")])
    assert store.delete_expired() == now_s + DAY_S
    with reading(path) as history:
        gone = [change.replaced for change in history.changes(b"", 9) if change.replaced]
        assert len(gone) == 4
        for digest in gone:
            with pytest.raises(UnknownRevisionError, match="private"):
                history.content(digest)
            assert history.content(digest, is_to_restore=True)
    now_s += DAY_S
    assert store.delete_expired() is None
    store.close()
    with reading(path) as history, pytest.raises(UnknownRevisionError, match="no longer kept"):
        history.content(gone[0], is_to_restore=True)


def test_the_present_content_of_a_private_file_is_not_copied(path):
    written(path, seen("write", SECRET, content=b"present" * 999))
    assert path.stat().st_size < 100_000
    with reading(path) as history:
        (change,) = history.changes(b"", 9)
        assert change.digest is not None
        with pytest.raises(UnknownRevisionError):
            history.content(change.digest, is_to_restore=True)


def test_a_history_that_is_turned_off_forgets_what_is_private(path):
    written(path, seen("delete", SECRET, replaced=b"old"), seen("write", content=b"public"))
    with reading(path) as history, history_recorded(path, 0, ()) as recorder:
        assert recorder is None
        public, gone = (change.digest or change.replaced for change in history.changes(b"", 9))
        assert gone is not None
        assert public is not None
        until_s = time.monotonic() + 10
        while time.monotonic() < until_s:
            try:
                history.content(gone, is_to_restore=True)
            except UnknownRevisionError:
                break
            time.sleep(0.01)
        with pytest.raises(UnknownRevisionError):
            history.content(gone, is_to_restore=True)
        assert history.content(public) == b"public"


def test_the_file_shrinks_with_a_smaller_budget(path):
    large = [
        seen("write", path=b"%d" % number, content=os.urandom(50_000), version=number)
        for number in range(1, 200)
    ]
    written(path, *large, budget_bytes=20_000_000)
    before = path.stat().st_size
    store = HistoryStore(path, 500_000)
    for version in (998, 999):
        store.append([seen("write", content=b"last", version=version)])
    while_in_use = sum(file.stat().st_size for file in path.parent.glob(f"{path.name}*"))
    store.close()
    assert while_in_use < before / 4
