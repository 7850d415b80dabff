"""Writing metrics to RRD files, through a real rrdcached or directly."""

import os
import signal
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import rrdtool
from pmxcfs_lab.eventually import eventually

from pmxcfs.daemon.rrd.writer import RrdWriter
from tests.support.log_capture import capture_logs
from tests.support.proxmox_version import install_pve_cluster

NOW_S = 1_700_000_000
STORAGE = b"pve-storage-9.0/n/s"
FILE = "pve-storage-9.0/n/s"
WITHIN_S = 20.0

CROWDED = "discarding metrics: no room for more RRD files; remove the RRD files of deleted guests"
SILENT = "discarding metrics: rrdcached is not responding"
EVERY_S = 0.005


class Rrdcached:
    """A real rrdcached that caches all updates until it exits."""

    def __init__(self, base, parent, *options):
        self.socket = parent / "rrdcached.sock"
        listen, pid_file = f"unix:{self.socket}", str(parent / "rrdcached.pid")
        self._command = ["rrdcached", *options, "-g", "-l", listen, "-p", pid_file]
        self._command += ["-b", str(base), "-B"]
        self.start()

    def start(self):
        self.process = subprocess.Popen(
            self._command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        eventually(self._connect, within_s=WITHIN_S, every_s=EVERY_S)

    def _connect(self):
        with socket.socket(socket.AF_UNIX) as client:
            assert client.connect_ex(str(self.socket)) == 0

    def hang(self):
        """Stop rrdcached with SIGSTOP, and wait until all its threads have stopped."""
        os.kill(self.process.pid, signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def write(self, file):
        """Flush the cached updates of a file."""
        rrdtool.flushcached("--daemon", f"unix:{self.socket}", str(file))

    def stop(self):
        """Terminate rrdcached, which takes a second. Without a journal it flushes all updates."""
        self.process.terminate()
        self.process.wait(WITHIN_S)


class Scene:
    """A directory for RRD files, and a writer that is started on demand."""

    def __init__(self, directory, monkeypatch):
        self.monkeypatch = monkeypatch
        self.base = directory / "db"
        self.base.mkdir()
        self.socket = directory / "rrdcached.sock"
        self.puts = 0
        self.writer = self.make()

    def make(self, answer_s_max=0.2, retry_s=0.0, restart_s_max=0.0, queue_max=100):
        self.puts = 0
        limits = {
            "ANSWER_S_MAX": answer_s_max,
            "RETRY_S": retry_s,
            "RESTART_S_MAX": restart_s_max,
            "QUEUE_MAX": queue_max,
            "COLLECT_S": 0.0,
        }
        for name, limit in limits.items():
            self.monkeypatch.setattr(f"pmxcfs.daemon.rrd.writer.{name}", limit)
        self.writer = RrdWriter(self.base, self.socket, clock=lambda: NOW_S)
        return self.writer

    def put(self, age_s=0, key=STORAGE, text=None):
        """Publish metrics, and wait until the writer has processed them."""
        self.put_only(age_s, key, text)
        eventually(self.is_settled, within_s=WITHIN_S, every_s=EVERY_S)

    def put_only(self, age_s=0, key=STORAGE, text=None):
        self.writer.put(key, text or f"{NOW_S - age_s}:10:5".encode())
        self.puts += 1

    def is_settled(self):
        assert sum(self.counts) == self.puts

    @property
    def counts(self):
        return self.writer.written, self.writer.refused, self.writer.dropped

    def last_s(self, file=FILE):
        """Return the time of the newest value in a file."""
        return rrdtool.last(str(self.base / file))

    def minutes_known(self, file=FILE):
        """Return how many of the last 60 minutes have metrics in a file."""
        window = ("--start", str(NOW_S - 3600), "--end", str(NOW_S))
        *_, rows = rrdtool.fetch(str(self.base / file), "AVERAGE", *window)
        return sum(row[0] is not None for row in rows)


@pytest.fixture
def scene(tmp_path, monkeypatch):
    scene = Scene(tmp_path, monkeypatch)
    yield scene
    with suppress(RuntimeError):  # never started
        assert scene.writer.stop(WITHIN_S)


@pytest.fixture
def rrdcached(scene):
    yield from running(Rrdcached(scene.base, scene.base.parent))


def running(rrdcached):
    yield rrdcached
    rrdcached.process.kill()
    rrdcached.process.wait(WITHIN_S)


@pytest.fixture
def journaling(scene):
    """An rrdcached with Debian's settings: on exit, unflushed updates stay in its journal."""
    journal = scene.base.parent / "journal"
    journal.mkdir()
    yield from running(Rrdcached(scene.base, scene.base.parent, "-j", str(journal)))


@pytest.fixture
def blind(scene):
    """An rrdcached that is not allowed to write to the RRD directory."""
    elsewhere = scene.base.parent / "elsewhere"
    elsewhere.mkdir()
    yield from running(Rrdcached(elsewhere, scene.base.parent))


@pytest.fixture
def logs():
    with capture_logs() as captured:
        yield captured


def sentences(logs):
    return [line["event"] for line in logs]


def test_without_rrdcached_files_are_written_directly(scene, logs):
    scene.writer.start()
    scene.put()
    assert scene.last_s() == NOW_S
    assert scene.counts == (1, 0, 0)
    assert logs == []


def test_new_file_rejects_values_from_before_the_current_day(scene):
    scene.writer.start()
    scene.put(text=f"{NOW_S - 24 * 3600}:1:1".encode())
    assert scene.counts == (0, 1, 0), "it takes nothing from before its beginning"
    assert (scene.base / FILE).is_file()


@pytest.mark.needs("rrdcached")
@pytest.mark.parametrize("too_late_s", [0, 0.5, 60, 3600])
def test_late_value_does_not_affect_other_values(scene, rrdcached, logs, too_late_s):
    scene.writer.start()
    for age_min in range(59, -1, -1):
        scene.put(60 * age_min)
        if age_min == 30:  # a guest has migrated, and both nodes report it
            scene.put(text=b"%.1f:10:5" % (NOW_S - 60 * age_min - too_late_s))
    assert scene.counts == (60, 1, 0)
    rrdcached.write(scene.base / FILE)
    assert scene.minutes_known() >= 59
    assert [line["log_level"] for line in logs] == ["warning" if too_late_s > 60 else "debug"]


@pytest.mark.needs("rrdcached")
@pytest.mark.parametrize("options", [(), ("-P", "UPDATE,FLUSH")])
def test_only_invalid_values_of_a_batch_are_refused(scene, options):
    """The first values open the connection. The rest form a batch, if batches are supported."""
    with contextmanager(running)(Rrdcached(scene.base, scene.base.parent, *options)) as rrdcached:
        _check_many_values(scene, rrdcached)


def _check_many_values(scene, rrdcached):
    for age_s in [*range(3000, 3000 - 95, -1), 2000, 2500, 1000]:
        scene.put_only(age_s)
    scene.writer.start()
    eventually(scene.is_settled, within_s=WITHIN_S, every_s=EVERY_S)
    assert scene.counts == (97, 1, 0)
    rrdcached.write(scene.base / FILE)
    assert scene.last_s() == NOW_S - 1000


@pytest.mark.needs("rrdcached")
def test_timestamp_n_is_sent_to_rrdcached_as_the_time_of_arrival(scene, rrdcached):
    scene.writer.start()
    for age_min in range(50, 0, -1):
        scene.put(60 * age_min)
    scene.put(text=b"N:10:5")
    assert scene.counts == (51, 0, 0)
    assert scene.last_s() < NOW_S - 3600, "rrdcached has it"
    rrdcached.write(scene.base / FILE)
    assert scene.last_s() == NOW_S
    assert scene.minutes_known() >= 50


@pytest.mark.needs("rrdcached")
def test_file_that_rrdcached_may_not_write_is_written_directly(scene, blind, logs):
    scene.writer.start()
    scene.put(60)
    scene.put(0)
    assert scene.counts == (2, 0, 0)
    assert scene.last_s() == NOW_S
    assert logs == []


@pytest.mark.needs("rrdcached")
def test_a_restart_of_rrdcached_loses_nothing_of_its_journal(scene, journaling):
    scene.make(restart_s_max=WITHIN_S).start()
    for age_min in range(59, 1, -1):
        scene.put(60 * age_min)
    journaling.stop()
    scene.put_only(60)
    scene.put_only(0)
    journaling.start()
    eventually(lambda: scene.writer.written == 60, within_s=WITHIN_S, every_s=EVERY_S)
    journaling.write(scene.base / FILE)
    assert scene.last_s() == NOW_S
    assert scene.minutes_known() >= 59


@pytest.mark.needs("rrdcached")
def test_file_with_another_schema_is_refused_and_left_unchanged(scene, rrdcached, logs):
    file = scene.base / FILE
    file.parent.mkdir(parents=True)
    begin = ("--start", str(NOW_S - 3600), "--step", "60", "RRA:AVERAGE:0.5:1:100")
    rrdtool.create(str(file), *begin, "DS:total:GAUGE:120:0:U")
    before = file.read_bytes()
    scene.writer.start()
    scene.put(60)
    scene.put(0)
    rrdcached.write(scene.base / FILE)
    assert scene.counts == (0, 2, 0)
    assert file.read_bytes() == before
    assert set(sentences(logs)) == {"RRD update error"}
    assert "1 columns instead of 2: move it aside" in logs[0]["reason"]


@pytest.mark.needs("rrdcached")
@pytest.mark.parametrize("content", [b"", bytes(4096)], ids=["empty", "zeros"])
def test_damaged_file_is_named_and_replaced(scene, rrdcached, logs, content):
    file = scene.base / FILE
    file.parent.mkdir(parents=True)
    file.write_bytes(content)  # as after a power failure
    scene.writer.start()
    scene.put()
    rrdcached.write(file)
    assert scene.last_s() == NOW_S
    assert logs[0]["path"] == file
    assert logs[0]["kept"].read_bytes() == content


@pytest.mark.needs("rrdcached")
@pytest.mark.parametrize("is_cached", [True, False])
def test_a_sample_from_the_future_is_removed_and_the_graph_is_kept(scene, logs, request, is_cached):
    rrdcached = request.getfixturevalue("rrdcached") if is_cached else None
    scene.make(answer_s_max=WITHIN_S).start()
    for age_s in (*range(1800, 0, -60), -7200, 0):
        scene.put(age_s)
    if rrdcached:
        rrdcached.write(scene.base / FILE)
    assert scene.last_s() == NOW_S
    assert scene.minutes_known() >= 28
    assert (logs[0]["path"], logs[0]["ahead_s"]) == (scene.base / FILE, 7200)
    assert scene.last_s(logs[0]["kept"]) == NOW_S + 7200


def test_a_sender_whose_clock_is_behind_is_named_and_erases_nothing(scene, logs):
    scene.writer.start()
    scene.put()
    scene.put(7200)
    assert scene.last_s() == NOW_S
    assert "7200 s after this one: check the clocks" in logs[0]["reason"]


@pytest.mark.parametrize(
    ("version", "folder", "columns"), [("8.1.3", "pve2-vm", 10), ("9.1.6", "pve-vm-9.0", 17)]
)
def test_samples_of_both_releases_go_into_the_files_of_the_installed_one(
    scene, version, folder, columns
):
    install_pve_cluster(scene.monkeypatch, scene.base.parent, version)
    scene.writer.start()
    scene.put(key=b"pve2.3-vm/100", text=b"1:a:running:0:%d" % (NOW_S - 60) + b":1" * 10)
    scene.put(key=b"pve-vm-9.0/100", text=b"1:a:running:0:%d" % NOW_S + b":2" * 17)
    assert scene.counts == (2, 0, 0)
    assert [path.name for path in scene.base.iterdir()] == [folder]
    assert [*rrdtool.lastupdate(f"{scene.base}/{folder}/100")["ds"].values()] == [2] * columns


@pytest.mark.needs("rrdcached")
def test_files_are_written_directly_after_rrdcached_stops(scene, rrdcached, logs):
    scene.writer.start()
    scene.put(120)
    rrdcached.stop()
    scene.put(60)
    assert scene.last_s() == NOW_S - 60
    assert scene.counts == (2, 0, 0)
    assert logs == []


@pytest.mark.needs("rrdcached")
def test_metrics_are_dropped_while_rrdcached_hangs(scene, rrdcached, logs):
    scene.writer.start()
    scene.put(300)
    rrdcached.hang()
    for age_s in (240, 180, 120):
        scene.put(age_s)
    assert scene.counts == (1, 0, 3)
    os.kill(rrdcached.process.pid, signal.SIGCONT)
    scene.put(0)
    assert scene.counts == (2, 0, 3)
    assert set(sentences(logs)) == {SILENT}


@pytest.mark.needs("rrdcached")
def test_hung_rrdcached_is_not_retried_immediately(scene, rrdcached):
    rrdcached.hang()
    scene.make(retry_s=1000.0, answer_s_max=0.05, queue_max=1000).start()
    for _ in range(1000):  # each of which would take 50 ms
        scene.put_only()
    assert scene.writer.stop(WITHIN_S)
    assert scene.counts == (0, 0, 1000)


@pytest.mark.needs("rrdcached")
def test_putting_never_waits_for_rrdcached(scene, rrdcached, logs):
    rrdcached.hang()
    scene.make(answer_s_max=1000.0, queue_max=10).start()
    scene.put_only()
    eventually(lambda: len(scene.writer) == 0, within_s=WITHIN_S, every_s=EVERY_S)
    for _ in range(15):
        scene.put_only()
    assert len(scene.writer) == 10
    assert scene.counts == (0, 0, 5)
    assert not scene.writer.stop(0.0), "it hangs, and nobody waits for it"
    os.kill(rrdcached.process.pid, signal.SIGCONT)
    assert scene.writer.stop(WITHIN_S)


def test_full_queue_drops_values_and_logs_it(scene, logs):
    scene.make(queue_max=4)
    for number in range(10):
        scene.put_only(100 - number)
    assert len(scene.writer) == 4
    scene.writer.start()
    eventually(lambda: scene.writer.written == 4, within_s=WITHIN_S, every_s=EVERY_S)
    scene.put()
    assert scene.counts == (5, 0, 6)
    assert [line["waiting"] for line in logs] == [4], "one line a second"


def test_a_missing_directory_is_reported_until_it_is_there(scene, logs):
    scene.base.rmdir()
    scene.writer.start()
    scene.put(60)
    scene.put(50)
    scene.base.mkdir()
    scene.put(0)
    assert scene.counts == (1, 0, 2)
    assert [line["directory"] for line in logs] == 2 * [str(scene.base)]


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (b"pve2-storage/../x", None),
        (b"pve2-storage/../../x", None),
        (b"pve2-node/../../x", b"1:2:1:1:1:1:1:1:1:1:1:1:1:1:1"),
        (b"pve2-vm/../../x", None),
        (b"pve-storage-9.0/n/s", b"1:2"),
        (b"pve-storage-9.0/n/s", b"--help"),
        (b"pve-storage-9.0/n/s\nFLUSHALL", None),
        (b"\xff", b"\xff"),
        (b"", b":::"),
    ],
)
def test_invalid_update_touches_no_file(scene, logs, key, text):
    before = set(scene.base.parent.rglob("*"))
    scene.writer.start()
    for _ in range(3):
        scene.put(key=key, text=text)
    assert scene.counts == (0, 3, 0)
    assert sentences(logs) == 3 * ["RRD update error: unknown/wrong key or value"]
    assert set(scene.base.parent.rglob("*")) == before


def test_a_link_that_leads_out_of_the_directory_is_not_followed(scene, logs):
    outside = scene.base.parent / "outside"
    outside.mkdir()
    (scene.base / "pve-storage-9.0").symlink_to(outside)
    scene.writer.start()
    scene.put()
    assert scene.counts == (0, 1, 0)
    assert list(outside.iterdir()) == []
    assert "a symbolic link points outside" in logs[0]["reason"]


def test_each_file_in_a_known_folder_is_checked(scene, logs):
    scene.writer.start()
    scene.put(60)
    file, outside = scene.base / FILE, scene.base.parent / "outside"
    for copy in (outside, file.with_name("s0")):
        copy.write_bytes(file.read_bytes())
    file.with_name("s1").symlink_to(outside)
    file.with_name("s2").touch()
    for number in range(3):
        scene.put(key=name_of(number))
    assert scene.counts == (3, 1, 0)
    assert "a symbolic link points outside" in logs[0]["reason"]
    assert logs[1]["kept"] == file.with_name("s2.damaged")


def test_replaced_rrd_file_is_checked_again(scene):
    file = scene.base / FILE
    scene.writer.start()
    scene.put(120)
    file.unlink()
    scene.put(60)
    assert scene.last_s() == NOW_S - 60
    file.unlink()
    begin = ("--start", str(NOW_S - 3600), "--step", "60", "RRA:AVERAGE:0.5:1:100")
    rrdtool.create(str(file), *begin, "DS:total:GAUGE:120:0:U")
    scene.put(0)
    assert scene.counts == (2, 1, 0)


def test_a_known_file_is_found_where_its_directory_has_moved(scene):
    old = scene.base.rename(scene.base.with_name("old"))
    scene.base.symlink_to(old)
    scene.writer.start()
    scene.put(60)
    new = scene.base.with_name("new")
    new.mkdir()
    scene.base.unlink()
    scene.base.symlink_to(new)
    scene.put(0)
    assert (new / FILE).is_file()


@pytest.mark.parametrize("make", [Path.mkdir, os.mkfifo])
def test_non_rrd_file_is_left_unchanged(scene, logs, make):
    path = scene.base / FILE
    path.parent.mkdir(parents=True)
    make(path)
    before = path.stat()
    scene.writer.start()
    scene.put()
    assert scene.counts == (0, 1, 0)
    assert len(logs) == 1
    assert path.stat().st_ctime_ns == before.st_ctime_ns


class Impostor:
    """A fake rrdcached that sends a fixed reply to each client, and optionally disconnects."""

    def __init__(self, path, answer, *, hangs_up):
        self._answer = answer
        self._hangs_up = hangs_up
        self._clients = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self):
        with suppress(OSError):  # raised at shutdown
            while True:
                client, _ = self._listener.accept()
                client.recv(4096)
                client.sendall(self._answer)
                if self._hangs_up:
                    client.close()
                self._clients.append(client)

    def stop(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join(WITHIN_S)
        for client in [*self._clients, self._listener]:
            client.close()


@pytest.mark.parametrize(
    ("answer", "hangs_up"),
    [
        (b"", False),
        (b"", True),
        (b"0 errors, without end of line", False),
        (b"what?\n", False),
        (b"2 two lines\none\n", False),
        (b"x" * 10_000, False),
        (b"\xff\n", True),
    ],
)
def test_invalid_rrdcached_response_is_treated_as_no_response(scene, logs, answer, hangs_up):
    impostor = Impostor(scene.socket, answer, hangs_up=hangs_up)
    try:
        scene.writer.start()
        scene.put()
    finally:
        impostor.stop()
    assert scene.counts == (0, 0, 1)
    assert sentences(logs)[0] == SILENT


def test_path_with_spaces_reaches_rrdcached_intact(tmp_path, monkeypatch):
    parent = tmp_path / "a \\b c"
    parent.mkdir()
    scene = Scene(parent, monkeypatch)
    impostor = Impostor(scene.socket, b"0 errors, enqueued 1 value(s).\n", hangs_up=False)
    try:
        scene.writer.start()
        scene.put()
    finally:
        impostor.stop()
        assert scene.writer.stop(WITHIN_S)
    assert scene.counts == (1, 0, 0)


def crowded(scene, **limits):
    for name, limit in limits.items():
        scene.monkeypatch.setattr(f"pmxcfs.daemon.rrd.files.{name.upper()}", limit)
    scene.writer.start()


def name_of(number):
    return b"pve-storage-9.0/n/s%d" % number


def test_the_files_of_deleted_guests_do_not_prevent_new_graphs(scene, logs):
    (scene.base / "old").write_bytes(b"")
    for number in range(32_768):
        os.link(scene.base / "old", scene.base / str(number))
    scene.writer.start()
    scene.put(key=name_of(0))
    assert (scene.counts, logs) == ((1, 0, 0), [])


def test_no_file_is_made_on_a_disk_that_is_nearly_full(scene, logs):
    crowded(scene, free_bytes_min=1 << 60)
    scene.put(key=name_of(0))
    assert list(scene.base.iterdir()) == []
    assert (scene.counts, sentences(logs)) == ((0, 0, 1), [CROWDED])
