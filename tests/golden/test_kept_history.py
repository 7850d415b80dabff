"""The history that earlier releases left opens whole, and they can go on with ours."""

from hashlib import sha256
from pathlib import Path

import apsw
import pytest

from pmxcfs.history.database import Seen, reading
from pmxcfs.history.store import HistoryStore
from tests.golden.recordings import unpack

STATES = Path(__file__).parent / "vectors/state"
MIB = 2**20
DAY_S = 86_400


@pytest.fixture
def kept(tmp_path):
    unpack(STATES / "crashed-in-a-burst.tar.xz", tmp_path)
    return tmp_path / "state/history.db"


def contents_in(path):
    """Return the content after each revision."""
    with reading(path) as history:
        return {
            change.revision: history.content(change.digest)
            for change in history.changes(b"", 1000)
            if change.digest is not None
        }


def seen(path, content, replaced=None, at_s=1):
    return Seen(
        "write", path, None, 1, 1, 1, at_s, is_sync=False, content=content, replaced=replaced
    )


def test_a_history_of_an_earlier_release_opens_whole(kept):
    before = contents_in(kept)
    assert len(before) > 80
    store = HistoryStore(kept, 64 * MIB)
    store.append([seen(b"new", b"text")])
    store.close()
    after = contents_in(kept)
    assert after.pop(max(after)) == b"text"
    assert after == before
    with reading(kept) as history:
        changes = history.changes(b"", 1000)
    assert len(changes) == 99
    assert {
        sha256(after[change.revision]).digest() == change.digest
        for change in changes[1:]
        if change.digest
    } == {True}


def test_an_earlier_release_goes_on_with_our_history(kept):
    """These are its statements; it refuses files of another ``user_version``."""
    now_s = 1_800_000_000
    store = HistoryStore(kept, 64 * MIB, clock=lambda: now_s)
    store.append([seen(b"priv/key", None, b"secret", now_s)])
    store.close()
    earlier = apsw.Connection(str(kept))
    assert earlier.pragma("user_version") == 1
    insert = "INSERT INTO changes VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
    row = (now_s + DAY_S, 2, 1, "create", b"later", None, 0, False, None, None)
    earlier.execute(insert, row)
    private = "SELECT count(*) FROM private_contents"
    assert earlier.execute(private).get == 0, "nobody keeps it for longer than a day"
    earlier.execute("DELETE FROM changes WHERE id < 10")
    earlier.close()
    store = HistoryStore(kept, 64 * MIB)
    store.close()
    with reading(kept) as history:
        assert history.changes(b"", 1)[0].path == b"later"
