"""Mounting and unmounting: obstacles at startup, and no leftover mount after a stop."""

import errno
import os
import shlex
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.fuse.calls import listed, refusal
from tests.support.daemon import WITHIN_S

WRITER = """
import os
turn = 0
try:
    while True:
        turn += 1
        descriptor = os.open(f"f.tmp.{os.getpid()}.{turn}", os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        os.write(descriptor, b"x")
        os.close(descriptor)
        os.rename(f"f.tmp.{os.getpid()}.{turn}", "f")
except OSError:
    pass
"""

PAGERS = 2

PAGER = """
import mmap, os, sys
try:
    os.open(sys.argv[1], os.O_CREAT | os.O_RDWR)
    while True:
        descriptor = os.open("f", os.O_RDWR)
        os.pwrite(descriptor, os.urandom(20_000), 0)
        os.pread(descriptor, 20_000, 0)
        with mmap.mmap(descriptor, 20_000, mmap.MAP_PRIVATE) as mapping:
            mapping[5000:5001] = b"y"
        os.close(descriptor)
except (OSError, ValueError):
    pass
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_stops_daemon_cleanly_and_tree_persists(new_daemon, number):
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "f").write_bytes(b"text")
    assert daemon.stop(number) == 0
    assert not daemon.is_mounted
    assert listed(daemon.mountpoint) == []
    daemon.start("-l")
    assert (daemon.mountpoint / "f").read_bytes() == b"text"
    assert daemon.stop() == 0
    assert daemon.complaints == []


def test_empty_database_is_logged_unless_it_is_new(new_daemon):
    """A copy of a recently created config.db is empty if its -wal file is missing."""
    daemon = new_daemon()
    for mentions in (0, 1):
        daemon.start("-l")
        assert daemon.stop() == 0
        assert sum("the database has no files" in line for line in daemon.log) == mentions
    daemon.start("-l")
    (daemon.mountpoint / "f").write_bytes(b"text")
    assert daemon.stop() == 0
    daemon.log.clear()
    daemon.start("-l")
    assert daemon.stop() == 0
    assert "the database has no files" not in "".join(daemon.log)
    assert daemon.complaints == []


def test_signals_during_shutdown_do_not_abort_it(new_daemon):
    """An aborted shutdown would leave a dead mount behind."""
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "f").write_bytes(b"text")
    while daemon.is_running:
        os.kill(daemon.pid, signal.SIGTERM)
        time.sleep(0.005)
    assert daemon.wait() == 0
    assert not daemon.is_mounted


def test_a_database_may_be_a_link_to_another_disk(new_daemon, tmp_path):
    """The C daemon accepts this too. SQLite keeps its log next to the link's target."""
    daemon = new_daemon()
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    daemon.state_dir.mkdir(exist_ok=True)
    link = daemon.state_dir / "config.db"
    link.symlink_to(elsewhere / "tree.db")
    for text in ("first", "second"):
        daemon.start("-l")
        (daemon.mountpoint / text).write_text(text)
        copied = elsewhere / f"{text}.copy"
        arguments = ["-m", "pmxcfs.tools.db", "snapshot", str(link), str(copied)]
        subprocess.run([sys.executable, *arguments], check=True, timeout=WITHIN_S)
        arguments = ["-m", "pmxcfs.tools.db", "dump", str(copied)]
        dumped = subprocess.run([sys.executable, *arguments], capture_output=True, check=True)
        assert f"/{text}\n".encode() in dumped.stdout
        assert daemon.stop() == 0
    assert link.is_symlink()
    daemon.start("-l")
    arguments = [
        "-m",
        "pmxcfs.tools.db",
        "restore",
        str(copied),
        str(elsewhere / "tree.db"),
    ]
    refused = subprocess.run([sys.executable, *arguments], capture_output=True, check=False)
    assert b"stop it first" in refused.stderr
    assert (elsewhere / "tree.db").stat().st_size > 0


def test_state_directory_may_be_a_symlink(new_daemon, tmp_path):
    daemon = new_daemon()
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    if daemon.state_dir.exists():
        daemon.state_dir.rmdir()
    daemon.state_dir.symlink_to(elsewhere)
    (elsewhere / "config.db").symlink_to("tree.db")
    daemon.start("-l")
    assert daemon.stop() == 0
    assert (elsewhere / "tree.db").stat().st_size


def test_missing_mount_point_is_created(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    assert daemon.stop() == 0
    assert stat.S_IMODE(daemon.mountpoint.stat().st_mode) == 0o750


def test_a_mount_point_that_is_not_empty_is_refused(new_daemon):
    daemon = new_daemon()
    daemon.mountpoint.mkdir()
    (daemon.mountpoint / ".hidden").touch()
    said = daemon.fail_to_start("-l")
    assert f"mountpoint is not empty: {daemon.mountpoint} contains .hidden" in said
    assert f"find {daemon.mountpoint} " in said
    assert not daemon.is_mounted


@pytest.mark.tier("quick")
@pytest.mark.needs("host-root")
def test_files_written_to_unmounted_etc_pve_are_moved_aside_and_logged(new_daemon, tmp_path):
    """Any program that writes during a daemon restart creates such files."""
    own_etc = """
        mkdir "$0/upper" "$0/work"
        mount -t overlay -o "lowerdir=/etc,upperdir=$0/upper,workdir=$0/work" overlay /etc
        mkdir -p /etc/pve/priv
        echo secret >/etc/pve/priv/key
        echo 1 >/etc/pve/beat
        exec "$@"
    """
    through = ["unshare", "--mount", "sh", "-ec", own_etc, str(tmp_path)]
    daemon = new_daemon()
    daemon.start("-l", "--mountpoint=/etc/pve", through=through)
    mount = Path(f"/proc/{daemon.pid}/root/etc/pve")
    assert {"beat", "priv", ".version"} & set(listed(mount)) == {".version"}
    [warning] = daemon.complaints
    assert "beat, priv" in warning
    [kept] = daemon.state_dir.glob("found-below-mount-*")
    assert str(kept) in warning
    assert stat.S_IMODE(kept.stat().st_mode) == 0o700
    assert ((kept / "beat").read_text(), (kept / "priv/key").read_text()) == ("1\n", "secret\n")
    assert daemon.stop() == 0


@pytest.mark.tier("quick")
@pytest.mark.needs("host-root")
def test_etc_pve_is_an_ordinary_directory_after_a_stop(new_daemon, tmp_path):
    """Repair scripts change its mode and remove it. Earlier releases left it immutable."""
    own_etc = """
        mkdir "$0/upper" "$0/work"
        mount -t overlay -o "lowerdir=/etc,upperdir=$0/upper,workdir=$0/work" none /etc
        mkdir -p /etc/pve
        chattr +i /etc/pve
        "$@" &
        trap 'kill $!' TERM
        wait $! || wait $!
        chmod 755 /etc/pve
        touch /etc/pve/file
        mv /etc/pve /etc/pve.old
        rm -r /etc/pve.old
    """
    through = ["unshare", "--mount", "sh", "-ec", own_etc, str(tmp_path)]
    daemon = new_daemon()
    daemon.start("-l", "--mountpoint=/etc/pve", through=through)
    assert daemon.stop() == 0, daemon.log


def test_a_mount_point_that_is_no_directory_is_refused(new_daemon):
    daemon = new_daemon()
    daemon.mountpoint.touch()
    assert "cannot mount on" in daemon.fail_to_start("-l")


@pytest.mark.parametrize("taken", [".pmxcfs.lockfile", "config.db"])
def test_second_start_does_not_affect_the_running_daemon(new_daemon, taken):
    """Recipes for leaving a cluster remove the lock file, and start the service again."""
    daemon, second = new_daemon(), new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "before").write_text("text")
    held = (daemon.state_dir / taken).rename(daemon.state_dir / "held")
    assert f"pmxcfs (pid {daemon.pid}) serves {daemon.mountpoint}: stop it first" in (
        second.fail_to_start("-l")
    )
    held.rename(daemon.state_dir / taken)
    assert (daemon.mountpoint / "before").read_text() == "text"
    if taken != "config.db":  # a daemon without config.db refuses changes
        (daemon.mountpoint / "after").write_text("text")
        assert daemon.complaints == []
    assert daemon.stop() == 0


def test_dead_mounts_of_crashed_daemons_are_removed(new_daemon):
    daemon = new_daemon()
    for turn in range(2):
        daemon.start("-l")
        assert {f"f{before}" for before in range(turn)} <= set(listed(daemon.mountpoint))
        (daemon.mountpoint / f"f{turn}").write_bytes(b"text")
        daemon.kill()
        assert refusal(os.statvfs, daemon.mountpoint) == errno.ENOTCONN
    daemon.start("-l")
    assert (daemon.mountpoint / "f1").read_bytes() == b"text"
    assert daemon.stop() == 0
    assert not daemon.is_mounted


def test_tools_work_from_a_dead_working_directory_after_restart(
    new_daemon,
):
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "here").mkdir()
    tool = f"{shlex.quote(sys.executable)} -I -m pmxcfs.tools.ctl status --run-dir {daemon.run_dir}"
    script = f"cd {daemon.mountpoint}/here; for turn in 1 2; do read _; {tool}; echo =$?; done"
    with subprocess.Popen(
        ["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as shell:
        assert shell.stdin is not None
        assert shell.stdout is not None
        assert daemon.stop() == 0
        shell.stdin.write("\n")
        ended = next(line for line in iter(shell.stdout.readline, "") if line.startswith("="))
        assert ended == "=2\n", "no daemon is running"
        daemon.start("-l")
        shell.stdin.write("\n")
        assert "writable" in shell.stdout.read()
    assert daemon.stop() == 0


@pytest.mark.unmounts
def test_external_unmount_stops_the_daemon_cleanly(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    subprocess.run(["umount", str(daemon.mountpoint)], check=True)
    assert daemon.wait() == 0
    assert daemon.complaints == []


@pytest.mark.unmounts
def test_mount_made_after_an_external_unmount_is_left_in_place(
    new_daemon,
):
    daemon = new_daemon()
    daemon.start("-l")
    held = os.open(daemon.mountpoint / ".version", os.O_RDONLY)
    subprocess.run(["umount", "--lazy", str(daemon.mountpoint)], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", str(daemon.mountpoint)], check=True)
    (daemon.mountpoint / "mine").touch()
    os.close(held)
    assert daemon.wait() == 0
    assert listed(daemon.mountpoint) == ["mine"]
    subprocess.run(["umount", str(daemon.mountpoint)], check=True)


def test_daemon_stops_while_files_and_directories_are_in_use(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "d").mkdir()
    descriptor = os.open(daemon.mountpoint / "d" / "f", os.O_RDWR | os.O_CREAT, 0o640)
    user = subprocess.Popen(["sleep", "60"], cwd=daemon.mountpoint / "d")
    try:
        assert daemon.stop() == 0
        assert not daemon.is_mounted
        assert refusal(os.write, descriptor, b"x") in (errno.ENOTCONN, errno.ECONNABORTED)
    finally:
        os.close(descriptor)
        user.kill()
        user.wait(WITHIN_S)


@pytest.fixture
def load():
    """Return a function that starts processes which use a directory until they fail.

    One process replaces a file continuously. The others read, write and map the files.
    """
    writers = []

    def start(directory):
        directory.mkdir(exist_ok=True)
        writers.append(subprocess.Popen([sys.executable, "-I", "-c", WRITER], cwd=directory))
        while not (directory / "f").exists():
            assert writers[-1].poll() is None
        for number in range(PAGERS):
            command = [sys.executable, "-I", "-c", PAGER, f"pager{number}"]
            writers.append(subprocess.Popen(command, cwd=directory))
            while not (directory / command[-1]).exists():
                assert writers[-1].poll() is None

    yield start
    ends = {writer.wait(WITHIN_S) for writer in writers}
    # Writing to a mapped file of a dead mount raises SIGBUS.
    assert ends <= {0, -signal.SIGBUS}


def test_daemon_stops_under_load(new_daemon, load):
    daemon = new_daemon()
    daemon.start("-l")
    for name in ("a", "b", "c"):
        load(daemon.mountpoint / name)
    assert daemon.stop() == 0
    assert not daemon.is_mounted
    assert daemon.complaints == []


def test_daemon_can_be_killed_under_load(new_daemon, load):
    """Regression: a daemon thread waited for a lock that only the daemon's exit would release."""
    daemon = new_daemon()
    for _ in range(5):
        daemon.start("-l")
        load(daemon.mountpoint)
        daemon.kill()
    daemon.start("-l")
    assert (daemon.mountpoint / "f").exists()
    assert daemon.stop() == 0


def test_aborted_fuse_connection_exits_with_failure_and_restart_recovers(new_daemon, tmp_path):
    """Container installers abort the connection. systemd does not restart after a clean exit."""
    daemon = new_daemon()
    daemon.start("-l")
    number = os.minor(daemon.mountpoint.stat().st_dev)
    control = tmp_path / "fusectl"
    control.mkdir()
    subprocess.run(["mount", "-t", "fusectl", "none", control], check=True)
    try:
        (control / str(number) / "abort").write_text("1")
    finally:
        subprocess.run(["umount", control], check=True)
    assert daemon.wait() == 255
    assert any("was closed without an unmount" in line for line in daemon.complaints)
    daemon.start("-l")
    assert daemon.stop() == 0


def test_standalone_daemon_does_not_load_corosync_libraries(daemon):
    loaded = Path(f"/proc/{daemon.pid}/maps").read_text()
    assert "libfuse3" in loaded
    assert "libcpg" not in loaded
