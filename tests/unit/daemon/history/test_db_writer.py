"""history.db stays within its size limit, drops the least useful first, and expires secrets."""

import random
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from pmxcfs.core.tree.operations import Delete
from pmxcfs.daemon.history.recorder import record_history
from tests.support.polling import until
from tests.support.scenes.history import MIB, Node

GUEST = b"nodes/a/lxc/100.conf"


@pytest.fixture
def small(tmp_path):
    made = Node(tmp_path / "history.db", 4 * MIB)
    yield made
    made.close()


def on_disk(node):
    return b"".join(path.read_bytes() for path in node.path.parent.glob("history.db*"))


@pytest.mark.tier("ci")
@pytest.mark.parametrize("is_removed", [False, True])
def test_large_files_evict_their_own_revisions_first(small, is_removed):
    for text in (b"removed", b"old", b"new"):
        small.save(GUEST if text == b"removed" else b"user.cfg", text)
        small.pause()
    small.do(Delete(GUEST))
    for number in range(12):
        name = b"big%d" % (number * is_removed)
        small.save(name, random.Random(number).randbytes(MIB // 2))
        small.do(*[Delete(name)] * is_removed)
        small.flush()
    assert small.undone(GUEST) == {GUEST: b"removed"}
    assert small.undone(b"user.cfg") == {b"user.cfg": b"old"}
    assert small.path.stat().st_size < 4 * MIB


def test_a_busy_file_loses_its_old_revisions_and_others_keep_theirs(small):
    small.save(GUEST, b"text")
    small.save(b"busy", b"first")
    moments = [small.pause()]
    small.do(Delete(GUEST))
    for number in range(6000):
        small.save(b"busy", b"%d" % number)
        moments.append(small.pause(1))
    assert len(small.revisions()) < 6000  # how many go depends on the batches of the writer
    assert small.undone(b"", b"busy", since=moments[0]) == {GUEST: b"text", b"busy": b"first"}
    assert small.undone(b"busy", since=moments[100]) == {
        b"busy": "its state at the requested time is unknown"
    }
    assert small.undone(b"busy", since=moments[5000]) == {b"busy": b"4999"}


LOADS = {
    "short texts": lambda n, chance: (b"counter", b"%d" % n),
    "short secrets": lambda n, chance: (b"priv/token", b"%d" % n),
    "long names": lambda n, chance: (b"%0240d" % (n % 30), b"%d" % n),
    "half pages": lambda n, chance: (b"f%d" % (n % 50), chance.randbytes(480)),
    "bursts": lambda n, chance: (b"f%d" % (n % 7), chance.randbytes(9 if n % 50 else 60_000)),
}


@pytest.mark.parametrize("load", LOADS)
def test_the_file_keeps_its_limit_and_the_latest_change(tmp_path, load):
    chance = random.Random(1)
    with closing(Node(tmp_path / "history.db", MIB // 4)) as node:
        for number in range(2401):
            node.save(*LOADS[load](number, chance))
            if number % 400 == 0:
                node.flush()
                assert node.path.stat().st_size <= MIB // 4
        node.save(GUEST, b"text")
        node.pause()
        node.do(Delete(GUEST))
        assert node.undone(GUEST) == {GUEST: b"text"}
        assert not node.recorder.missed


def test_a_lower_limit_holds_from_the_next_start(small):
    for number in range(2000):
        small.save(b"f%d" % (number % 20), random.Random(number).randbytes(900))
    small.stop()
    small.budget_bytes = MIB
    small.start()
    small.flush()
    assert MIB / 2 < small.path.stat().st_size <= MIB


def test_a_small_change_reads_little_beside_large_contents(node):
    def read_bytes():
        return int(Path("/proc/self/io").read_text().split()[1])

    for number in range(12):
        node.save(b"big", random.Random(number).randbytes(MIB))
    node.flush()
    for number in range(10):
        before = read_bytes()
        node.save(b"small", b"%d" % number)
        node.flush()
        assert read_bytes() - before < 100 * 1024


@pytest.mark.parametrize("path", [b"priv/shadow.cfg", b"nodes/a/pve-ssl.key"])
def test_private_content_and_its_digest_expire_after_a_day(node, path):
    node.save(path, b"password")
    node.pause()
    node.save(path, b"another")
    assert node.undone(path) == {path: b"password"}
    assert sha256(b"password").digest() in on_disk(node)
    node.pause(86_400)
    assert "is not kept" in node.undone(path)[path]
    assert sha256(b"password").digest() not in on_disk(node)


def test_disabling_the_history_deletes_private_contents(node):
    node.save(b"priv/key", b"password")
    node.do(Delete(b"priv/key"))
    node.stop()
    with record_history(node.path, 0, ()):
        log, digest = node.path.with_name("history.db-wal"), sha256(b"password").digest()
        until(lambda: not log.exists() and digest not in node.path.read_bytes(), within_s=20)


def test_an_invalid_database_is_renamed_and_kept(node):
    node.stop()
    node.path.write_bytes(b"something else" * 100)
    node.start()
    node.save(b"f", b"text")
    assert [row.path for row in node.revisions()] == [b"f"]
    [aside] = node.path.parent.glob("history.db.unusable-*")
    assert aside.read_bytes() == b"something else" * 100


def test_recording_continues_after_corruption_is_detected(node):
    for number in range(3000):
        node.save(b"f%d" % number, b"%d" % number)
    node.stop()
    with node.path.open("r+b") as file:
        file.seek(16384)
        file.write(b"\xff" * (node.path.stat().st_size - 16384))
    node.start()
    node.flush()
    node.flush()
    node.save(b"later", b"text")
    assert [row.path for row in node.revisions()] == [b"later"]


def test_a_symlink_in_place_of_the_database_is_not_followed(node, tmp_path):
    node.stop()
    node.path.unlink()
    node.path.symlink_to(tmp_path / "elsewhere")
    node.start()
    node.flush()
    assert node.recorder.trouble
    assert not (tmp_path / "elsewhere").exists()
