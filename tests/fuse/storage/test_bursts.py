"""Bursts of changes that outpace the database, and a daemon that stops during one."""

import shutil
import subprocess

from pmxcfs_lab.eventually import eventually

FILES = 100
KILLS = 5


def write_files(daemon, round_):
    texts = {daemon.mountpoint / f"{round_}-{number}": f"text {number}" for number in range(FILES)}
    for path, text in texts.items():
        path.write_text(text)
    return texts


def test_kill_during_write_burst_loses_no_change(
    new_daemon,
    binding,
):
    texts = {}
    for round_ in range(KILLS):
        daemon = new_daemon()
        daemon.start("-l")
        texts |= write_files(daemon, round_)
        daemon.kill()
        daemon.detach()
    daemon = new_daemon()
    daemon.start("-l")
    assert {path: path.read_text() for path in texts} == texts


def test_clean_stop_writes_all_changes_and_leaves_only_the_database(
    new_daemon,
    binding,
):
    daemon = new_daemon()
    daemon.start("-l")
    texts = write_files(daemon, 0)
    assert (daemon.state_dir / "config.db-wal").exists()
    assert daemon.stop() == 0
    assert [path.name for path in daemon.state_dir.iterdir() if path.name.startswith("config")] == [
        "config.db"
    ]
    daemon = new_daemon()
    daemon.start("-l")
    assert {path: path.read_text() for path in texts} == texts
    assert not any("recovered" in line for line in daemon.log)


def test_backup_by_sqlite3_has_the_latest_changes(new_daemon, tmp_path):
    daemon, backup = new_daemon(), tmp_path / "backup"
    daemon.start("-l")
    texts = write_files(daemon, 0)
    backup.mkdir(0o750)
    command = [
        "sqlite3",
        "-cmd",
        ".timeout 9000",
        daemon.state_dir / "config.db",
        f".backup {backup}/config.db",
    ]

    def is_complete():
        subprocess.run(command, check=True)
        assert b"text %d" % (FILES - 1) in (backup / "config.db").read_bytes()

    eventually(is_complete, within_s=7)
    assert daemon.stop() == 0
    shutil.rmtree(daemon.state_dir)
    backup.rename(daemon.state_dir)
    daemon.start("-l")
    assert {path: path.read_text() for path in texts} == texts
