"""A standalone daemon on a real pool that fills up, fails, or goes back to a snapshot.

These tests run in the machine of `ci/kernels.sh zfs`.
"""

import errno
import json
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from pmxcfs_lab import eventually

from pmxcfs.daemon.storage.disk_health import FAILING_S_MAX
from pmxcfs.tools.system.client import UnreachableError, ask
from tests.support.daemon import Daemon
from tests.zfs.files import content, count_saved, save
from tests.zfs.pool import new_pool, run

pytestmark = pytest.mark.needs("root", "fuse")


@pytest.fixture
def pool(request):
    assert Path("/run/job/script").exists(), "run make test-zfs"
    with new_pool(getattr(request, "param", 160)) as pool:
        yield pool


@pytest.fixture
def daemon(pool, tmp_path):
    """A daemon that has not started yet. Its state directory is the dataset `state`."""
    daemon = Daemon(tmp_path)
    pool.add_dataset("state", daemon.state_dir)
    yield daemon
    daemon.kill()
    daemon.detach()


def explain(daemon):
    """Return the daemon's causes and concerns by their codes."""
    command = ("-m", "pmxcfs.tools.ctl", "explain", "--json", "--run-dir", daemon.run_dir)
    said = json.loads(subprocess.run([sys.executable, *command], capture_output=True).stdout)
    print(json.dumps(said, indent=1))
    return {each["code"]: each for each in (*said["causes"], *said["concerns"])}


def is_saved(daemon, number, size_bytes=3000, *, is_synced=True):
    try:
        save(daemon, number, size_bytes, is_synced=is_synced)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return False
    return True


def fill_from_another_dataset(pool, directory):
    pool.add_dataset("other", directory)
    pool.fill(directory)


@pytest.mark.parametrize("limit", ["pool", "quota", "refquota"])
def test_without_space_a_change_fails_promptly_and_none_is_lost(pool, daemon, tmp_path, limit):
    daemon.start("-l")
    save(daemon, 0)
    (daemon.state_dir / "config.db").chmod(0o644)  # the next start cannot correct that
    if limit == "pool":
        fill_from_another_dataset(pool, filled := tmp_path / "other")
    else:
        run("zfs", "set", f"{limit}=12M", f"{pool.name}/state")
        pool.fill(filled := daemon.state_dir)

    for acknowledged in range(1, 1000):
        began_s = time.monotonic()
        if not is_saved(daemon, acknowledged, is_synced=False):
            break
    assert time.monotonic() - began_s < FAILING_S_MAX / 4, "the call has waited for a timeout"
    findings = explain(daemon)
    assert findings["database-refuses"]["commands"] == ["zfs list -o space,quota,refquota"]
    assert "disk-inodes" not in findings

    # Without the spool, as after a reboot, only the pool has the acknowledged changes.
    daemon.stop(signal.SIGKILL)
    run("rm", "-r", daemon.run_dir)
    daemon.start("-l")
    assert count_saved(daemon) >= acknowledged
    pool.make_room(filled)
    eventually(lambda: is_saved(daemon, acknowledged))
    assert daemon.stop() == 0


@pytest.mark.parametrize("pool", [1408], indirect=True)
def test_the_advised_reservation_keeps_the_daemon_writable(pool, daemon, tmp_path):
    dataset = f"{pool.name}/state"
    daemon.start("-l")
    used_bytes = int(run("zfs", "get", "-Hpo", "value", "used", dataset))
    run("zfs", "set", f"reservation={used_bytes + 2**30}", dataset)
    fill_from_another_dataset(pool, tmp_path / "other")
    for number in range(20):
        save(daemon, number, 100_000)
    assert daemon.stop() == 0


def test_a_suspended_pool_holds_changes_back_but_no_reads(pool, daemon):
    daemon.start("-l")
    save(daemon, 0)
    write = ["dd", "if=/dev/zero", f"of={daemon.mountpoint}/late", "count=1", "conv=fsync"]
    with pool.failing():
        saving = subprocess.Popen(write)
        eventually(lambda: pool.state == "SUSPENDED")
        eventually(lambda: {"disk-behind", "disk-slow"} & explain(daemon).keys())
        assert (daemon.mountpoint / "file0").read_bytes() == content(0, 3000)
        assert saving.poll() != 0, "fsync has succeeded without a disk"
    saving.wait()
    eventually(lambda: is_saved(daemon, 1))
    daemon.stop(signal.SIGKILL)
    run("rm", "-r", daemon.run_dir)
    daemon.start("-l")
    assert count_saved(daemon) == 2


def test_on_a_suspended_pool_threads_wait_in_system_calls_and_not_in_page_faults(
    pool, daemon, tmp_path
):
    pool.add_dataset("other", tmp_path / "other")
    daemon.start("-l")
    ask(daemon.run_dir, "history")
    run("sync", *daemon.state_dir.glob("*-shm"))  # the next write to these pages causes a fault
    write = ["dd", "if=/dev/zero", f"of={tmp_path}/other/late", "count=1", "conv=fsync"]
    with pool.failing():
        suspending = subprocess.Popen(write)
        eventually(lambda: pool.state == "SUSPENDED")
        with suppress(UnreachableError):  # the request times out
            ask(daemon.run_dir, "history")
        eventually(daemon.assert_waits_in_system_calls_only, within_s=30)
        assert ask(daemon.run_dir, "status")["status"]["pid"] == daemon.pid
    assert suspending.wait() == 0
    assert daemon.stop() == 0


def test_a_snapshot_of_a_running_daemon_has_the_synced_changes(pool, daemon, tmp_path):
    snapshot = f"{pool.name}/state@running"
    daemon.start("-l")
    for number in range(5):
        save(daemon, number)
    with ThreadPoolExecutor() as threads:
        saving = threads.submit(lambda: [save(daemon, number) for number in range(5, 40)])
        run("zfs", "snapshot", snapshot)
    saving.result()

    (tmp_path / "clone").mkdir()
    other = Daemon(tmp_path / "clone")
    run("zfs", "clone", "-o", f"mountpoint={other.state_dir}", snapshot, f"{pool.name}/clone")
    other.start("-l")
    try:
        assert 5 <= count_saved(other) <= 40
    finally:
        assert other.stop() == 0

    # After a rollback, the spool of the killed daemon does not continue the database.
    save(daemon, 40)
    daemon.stop(signal.SIGKILL)
    run("zfs", "rollback", snapshot)
    daemon.start("-l")
    assert 5 <= count_saved(daemon) <= 41
