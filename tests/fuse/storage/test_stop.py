"""An orderly stop stores the last saves, or says in every way that it could not."""

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from contextlib import closing, contextmanager

import pytest

from pmxcfs.core.tree.operations import Create, Mkdir, Write
from tests.support.crashed_state import crash_after, options_for
from tests.support.polling import until

_SHORTENED = """
import sys
from pmxcfs.daemon import launch
from pmxcfs.daemon.node import storage_stop
storage_stop.SERVING_WAIT_S_MAX, storage_stop.STOP_WAIT_S_MAX = 0.1, {}
sys.argv = ["pmxcfs", *sys.argv[sys.argv.index("-f") :]]
launch.launch()
"""
IMPATIENT = (sys.executable, "-c", _SHORTENED.format(0.1))
"""Runs the daemon with short waits at its stop, instead of 50 s."""

UNMOUNTS_AT_ONCE = (sys.executable, "-c", _SHORTENED.format(60))


@contextmanager
def unstored_save(daemon, **options):
    """Start a daemon that recovers a save from its spool, which a lock keeps from the database."""
    database = daemon.state_dir / "config.db"
    daemon.state_dir.mkdir(0o750, exist_ok=True)
    locks = Mkdir(b"priv"), Mkdir(b"priv/lock")
    crash_after(database, Create(b"last"), Write(b"last", 0, b"last"), brought=locks)
    shutil.move(options_for(daemon.state_dir).run_dir, daemon.run_dir)
    with closing(sqlite3.connect(database, timeout=30)) as other:
        other.execute("BEGIN IMMEDIATE")
        daemon.start("-l", **options)
        assert (daemon.mountpoint / "last").read_text() == "last"
        yield


def block_the_copy(daemon):
    (daemon.state_dir / "config.db-redo.new").mkdir()


def reboot(daemon):
    shutil.rmtree(daemon.run_dir)


def explain(daemon):
    program = "from pmxcfs.tools.ctl import main; main()"
    paths = ("--run-dir", daemon.run_dir, "--state-dir", daemon.state_dir)
    command = [sys.executable, "-c", program, "explain", "--json", *paths]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def logs_beside(daemon):
    return [path.name for path in daemon.state_dir.glob("config.db-redo*")]


def test_the_last_commit_follows_the_unmount(new_daemon):
    daemon = new_daemon()
    with unstored_save(daemon, through=UNMOUNTS_AT_ONCE):
        os.kill(daemon.pid, signal.SIGTERM)
        until(lambda: not daemon.is_mounted)
        time.sleep(3)  # longer than the single attempts that follow the wait for the lock
    assert daemon.wait() == 0
    alone = daemon.state_dir.with_name("alone.db")
    shutil.copy(daemon.state_dir / "config.db", alone)
    with closing(sqlite3.connect(alone)) as database:
        rows = database.execute("SELECT data FROM tree WHERE name = 'last'").fetchall()
    assert (rows, logs_beside(daemon)) == ([(b"last",)], [])


@pytest.mark.parametrize("is_rebooted", [True, False], ids=["reboot", "restart"])
def test_saves_that_a_locked_database_has_not_taken_survive(new_daemon, is_rebooted):
    daemon = new_daemon()
    with unstored_save(daemon, through=IMPATIENT):
        assert daemon.stop() == 0
    if is_rebooted:
        reboot(daemon)
    daemon.start("-l")
    assert (daemon.mountpoint / "last").read_text() == "last"
    assert daemon.stop() == 0
    assert logs_beside(daemon) == []


def test_the_copy_is_made_before_a_service_manager_kills_the_waiting_daemon(new_daemon):
    daemon = new_daemon()
    with unstored_save(daemon):
        os.kill(daemon.pid, signal.SIGTERM)
        until(lambda: logs_beside(daemon) == ["config.db-redo"])
        daemon.stop(signal.SIGKILL)
    reboot(daemon)
    daemon.start("-l")
    assert (daemon.mountpoint / "last").read_text() == "last"


def test_a_loss_shows_in_the_log_the_exit_status_and_explain(new_daemon):
    daemon = new_daemon()
    with unstored_save(daemon, through=IMPATIENT):
        block_the_copy(daemon)
        assert daemon.stop() == 255
    assert "crit: cannot write the last changes" in daemon.log[-1]
    explained = explain(daemon)
    assert "unstored-changes" in explained
    assert "exited cleanly" not in explained
    reboot(daemon)
    daemon.start("-l")
    assert any("the last stop could not store" in line for line in daemon.complaints)
    assert "unstored-changes" in explain(daemon)
    assert daemon.stop() == 0
    assert not (daemon.state_dir / ".pmxcfs.unstored").exists()


def test_explain_names_a_truncated_spool_as_the_cause_of_a_loss(new_daemon):
    daemon = new_daemon()
    with unstored_save(daemon):
        [spool] = daemon.run_dir.glob("config.db-spool-*")
        os.truncate(spool, 0)
        (daemon.mountpoint / "priv/lock/later").mkdir()
        daemon.stop(signal.SIGKILL)
    daemon.start("-l")
    explained = explain(daemon)
    assert "because their log is damaged or truncated" in explained
    assert "replaced" not in explained
    assert "pmxcfs-db extract" not in explained, "it would find nothing"


def test_a_start_before_the_reboot_recovers_the_saves_and_reports_no_loss(new_daemon):
    daemon = new_daemon()
    with unstored_save(daemon, through=IMPATIENT):
        block_the_copy(daemon)
        assert daemon.stop() == 255
    daemon.start("-l")
    assert (daemon.mountpoint / "last").read_text() == "last"
    assert not (daemon.state_dir / ".pmxcfs.unstored").exists()
