"""Black-box tests that all features are active in a daemon started as systemd starts it."""

import json
import os
import signal
import socket
import sqlite3
import stat
import threading
import time
from contextlib import closing, contextmanager

import pytest
from pmxcfs_lab.eventually import eventually
from prometheus_client.parser import text_string_to_metric_families

from pmxcfs.core.errors import ExitStatus
from pmxcfs.daemon.ipc.protocol import RequestId
from pmxcfs.tools.system.client import ask
from tests.fuse.rrd_reading import last_update_s
from tests.fuse.service import Service
from tests.support.daemon import NODE_NAME, WITHIN_S
from tests.support.daemon_tools import connect

pytestmark = pytest.mark.tier("quick")


@contextmanager
def service_in(directory):
    service = Service(directory)
    try:
        yield service
    finally:
        service.kill()
        service.detach()
        service.close()


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    with service_in(tmp_path_factory.mktemp("service")) as service:
        service.start()
        yield service
        service.forget_notices()  # otherwise the socket has no room for the last one
        assert service.stop() == 0
        service.await_notice("STOPPING=1")
        assert service.complaints == []


def test_systemd_is_notified_of_readiness_and_then_watchdog_pings(service):
    service.await_notice("READY=1")
    service.forget_notices()
    service.leap()
    service.await_notice("WATCHDOG=1")


def test_the_database_gets_changes_while_the_daemon_runs(service):
    (service.mountpoint / "written").write_text("behind")
    service.leap()

    def is_there():
        with closing(sqlite3.connect(service.state_dir / "config.db")) as database:
            query = "SELECT data FROM tree WHERE name = 'written'"
            assert database.execute(query).fetchall() == [(b"behind",)]

    eventually(is_there, within_s=WITHIN_S)


def test_repeat_count_is_logged_without_a_following_message(service):
    for _ in range(25):
        (service.mountpoint / ".debug").write_text("0\n")
    service.leap()

    def is_counted():
        assert any("switched ... repeated 5 times" in line for line in service.log)

    eventually(is_counted, within_s=WITHIN_S)


def metrics(service):
    service.leap()  # otherwise the cached text may be a second old
    return ask(service.run_dir, "metrics")["metrics"]


def test_garbage_collection_is_enabled_after_startup(service):
    """Garbage collection is disabled during startup."""
    count = 'python_gc_collections_total{generation="0"} '
    before = metrics(service).partition(count)[2].split()[0]
    for number in range(500):
        (service.mountpoint / f"object{number}").touch()
    assert f"{count}{before}" not in metrics(service)


def test_fsync_of_a_directory_syncs_the_disk(service):
    directory = os.open(service.mountpoint, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)
    assert "pmxcfs_database_sync_duration_seconds_count 1.0\n" in metrics(service)


def test_histogram_sums_are_consistent_with_their_buckets(service):
    sums = 0
    for family in text_string_to_metric_families(metrics(service)):
        most_s = counted = 0.0
        for sample in family.samples:
            if sample.value > counted and "le" in sample.labels:
                most_s += (sample.value - counted) * float(sample.labels["le"])
                counted = sample.value
            elif family.type == "histogram" and sample.name.endswith("_sum"):
                assert sample.value <= most_s, sample
                most_s, counted, sums = 0.0, 0.0, sums + 1
    assert sums > 5


def test_bracket_inside_a_guest_configuration_line_starts_no_section(service):
    directory = service.mountpoint / "nodes" / NODE_NAME / "qemu-server"
    directory.mkdir(parents=True)
    (directory / "100.conf").write_text("name: a[1]\nmemory: 512\n[old]\ncores: 4\n")
    client, vmid = connect(service), (100).to_bytes(4, "little")
    for name, answer in (("memory", b'"100":{"memory": "512"}'), ("cores", b"")):
        question = vmid + name.encode() + b"\0"
        text = b"{\n%s\n}\n" % answer
        assert client.ask(RequestId.GET_GUEST_PROPERTY, question) == (0, text)
    client.close()


def test_update_refused_by_rrdcached_is_written_directly_after_a_flush(service):
    """rrdcached loses its cached values if a newer one is written to the file first."""
    commands = []

    def refuse(listener):
        connection, _ = listener.accept()
        with connection, connection.makefile("rw") as lines:
            for line in lines:
                commands.append(line.split()[0])
                lines.write("-1 not permitted\n" if commands[-1] == "UPDATE" else "0 done\n")
                lines.flush()

    file = service.rrd_dir / "pve-storage-9.0/n/s"
    service.rrd_dir.mkdir()
    now_s = int(time.time())
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(service.rrdcached_socket))
        listener.listen()
        threading.Thread(target=refuse, args=[listener], daemon=True).start()
        client, key = connect(service), b"rrd/pve2-storage/n/s".ljust(256, b"\0")
        assert client.ask(RequestId.SET_STATUS, key + b"%d:10:5\0" % now_s) == (0, b"")
        client.close()

        def is_written():
            assert file.is_file()
            assert last_update_s(file) == now_s

        eventually(is_written, within_s=WITHIN_S)
    assert commands == ["UPDATE", "FLUSH"]


def test_options_and_signals_have_their_effect(tmp_path):
    with service_in(tmp_path) as service:
        open_to_all = service.state_dir / "of-another-release"
        service.state_dir.mkdir()
        open_to_all.touch(0o644)
        options = ["--debug", "--ignore-chmod", "--keep-mounts", "--log-format=json"]
        service.start(*options)
        os.kill(service.pid, signal.SIGHUP)  # as a log rotation script does
        file = service.mountpoint / "file"
        file.write_text("text")
        file.chmod(0o600)
        assert file.read_text() == "text"
        assert (service.mountpoint / ".debug").read_text() == "1\n"
        assert 'pmxcfs_kernel_invalidations_total{what="names"} 0' in metrics(service)
        assert stat.S_IMODE(open_to_all.stat().st_mode) == 0o600
        assert service.stop(signal.SIGINT) == 0
        assert (service.run_dir / "cfs-restart-flag").exists()
        said = [json.loads(line) for line in service.log]
        warnings = (str(line) for line in said if line["priority"] == "warning")
        assert "--keep-mounts" in next(warnings)  # an option of earlier releases


def test_sigabrt_logs_a_traceback(tmp_path):
    with service_in(tmp_path) as service:
        service.start(through=["prlimit", "--core=0"])
        assert service.stop(signal.SIGABRT) == -signal.SIGABRT
        assert "Fatal Python error: Aborted" in service.log


def test_start_failure_is_reported_to_systemd_with_its_exit_status(tmp_path):
    with service_in(tmp_path) as service:
        service.state_dir.mkdir()
        (service.state_dir / "config.db").write_text("no database")
        with pytest.raises(AssertionError, match="did not start"):
            service.start()
        assert service.wait() == ExitStatus.DAMAGED_DATABASE
        assert "config.db" in service.notice()
