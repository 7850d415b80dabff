"""history.db is compatible with earlier releases, in both directions."""

import time
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import apsw
import pytest

from pmxcfs.core.history.db_reader import History
from pmxcfs.core.tree.operations import Delete
from tests.support.recorded.recordings import unpack
from tests.support.scenes.history import Node

STATES = Path(__file__).parent / "vectors/state"
DAY_S = 86_400


@pytest.fixture
def kept(tmp_path):
    unpack(STATES / "crashed-in-a-burst.tar.xz", tmp_path)
    return tmp_path / "state/history.db"


def contents_in(path):
    """Return the content after each revision."""
    with closing(History(path)) as history:
        rows = [row for row in history.revisions() if row.digest is not None]
        assert all(sha256(history.content(row.digest)).digest() == row.digest for row in rows)
        return {row.number: history.content(row.digest) for row in rows}


def test_a_history_of_an_earlier_release_opens_without_loss(kept):
    before = contents_in(kept)
    assert len(before) > 80
    node = Node(kept)
    node.save(b"new", b"text")
    assert [row.action for row in node.revisions()[98:]] == ["missed", "create"]
    node.close()
    after = contents_in(kept)
    assert after.pop(max(after)) == b"text"
    assert after == before


def test_an_earlier_release_can_continue_our_history(kept):
    """The test uses that release's SQL statements. It refuses a different ``user_version``."""
    node = Node(kept)
    node.save(b"priv/key", b"secret")
    node.do(Delete(b"priv/key"))
    node.stop()
    with closing(apsw.Connection(str(kept))) as earlier:
        assert earlier.pragma("user_version") == 1
        private = "SELECT count(*) FROM private_contents"
        assert earlier.execute(private).get == 1
        insert = "INSERT INTO changes VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
        row = (int(time.time()) + DAY_S, 2, 1, "create", b"later", None, 0, False, None, None)
        earlier.execute(insert, row)
        assert earlier.execute(private).get == 0, "nobody keeps it for longer than a day"
        earlier.execute("INSERT INTO contents VALUES (?, ?, ?)", (b"digest", 1, b"packed"))
        earlier.execute("DELETE FROM changes WHERE id < 10")
    node.start()
    assert node.revisions()[-1].path == b"later"
    node.close()
