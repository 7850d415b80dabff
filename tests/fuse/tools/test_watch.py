"""``pmxcfs-ctl watch`` on a real mount: it runs commands, and survives restarts of the daemon."""

import json
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually

from tests.support.daemon import WITHIN_S

CTL = (sys.executable, "-m", "pmxcfs.tools.ctl")

# Prints the changed paths with their content as one line, and then runs its argument.
REPORT = 'while read -r f; do printf "%s=%s " "${f##*/}" "$(cat "$f" 2>&-)"; done; echo; eval "$0"'


class Watch:
    """A running ``pmxcfs-ctl watch``, whose output goes to a file."""

    def __init__(self, daemon, output, arguments):
        places = ("--run-dir", daemon.run_dir, "--mountpoint", daemon.mountpoint)
        self._output = output
        with output.open("w") as file:
            self.process = subprocess.Popen([*CTL, "watch", *places, *arguments], stdout=file)

    @property
    def lines(self):
        return [line.strip() for line in self._output.read_text().splitlines()]

    def wait_for(self, *lines):
        def has_printed_them():
            assert self.lines == list(lines)

        eventually(has_printed_them, within_s=2 * WITHIN_S)

    @property
    def read_calls(self):
        counts = Path(f"/proc/{self.process.pid}/io").read_text()
        return int(counts.partition("syscr:")[2].split()[0])


@pytest.fixture
def running(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "dir").mkdir()
    (daemon.mountpoint / "dir/a").write_text("1")
    return daemon


@pytest.fixture
def watch(running, tmp_path):
    started = []

    def start(*arguments):
        started.append(Watch(running, tmp_path / "output", arguments))
        return started[-1]

    yield start
    for each in started:
        each.process.kill()
        each.process.wait()


@pytest.mark.tier("quick")
def test_command_runs_at_start_and_once_per_completed_save(running, watch):
    directory = running.mountpoint / "dir"
    watching = watch("dir", "--run", "sh", "-c", REPORT, ":")
    watching.wait_for("a=1")
    (running.mountpoint / "elsewhere").write_text("x")
    (directory / "b.tmp.1").write_text("x")
    (directory / "a").write_text("2")
    watching.wait_for("a=1", "a=2")
    (directory / "a").rename(directory / "c")
    watching.wait_for("a=1", "a=2", "a= c=2")


@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGKILL])
def test_a_change_that_no_event_reported_is_found_after_a_restart(running, watch, end):
    (running.mountpoint / "dir/unchanged").write_text("u")
    watching = watch("dir", "--run", "sh", "-c", REPORT, ":")
    watching.wait_for("a=1 unchanged=u")
    watching.process.send_signal(signal.SIGSTOP)
    running.stop(end)
    running.start("-l")
    (running.mountpoint / "dir/a").write_text("2")
    watching.process.send_signal(signal.SIGCONT)

    def has_seen_only_that_change():
        assert [line for line in watching.lines if line] == ["a=1 unchanged=u", "a=2"]

    eventually(has_seen_only_that_change, within_s=WITHIN_S)


def test_a_failed_command_gets_its_paths_again(running, watch):
    watching = watch("dir", "--run", "sh", "-c", REPORT, "false")
    watching.wait_for("a=1")
    (running.mountpoint / "dir/b").write_text("2")
    watching.wait_for("a=1", "a=1 b=2")
    (running.mountpoint / "dir/b").unlink()  # the failed run may have acted on it
    watching.wait_for("a=1", "a=1 b=2", "a=1 b=")


def test_a_file_whose_name_is_not_utf_8_is_watched(running, watch):
    watching = watch("dir", "--run", "sed", "s|.*/||")
    watching.wait_for("a")
    (running.mountpoint / "dir/bad\udcff").write_text("2")
    watching.wait_for("a", "bad\\xff")


def test_a_command_that_rewrites_its_file_runs_once_more_and_then_stops(running, watch):
    rewrite = f"printf 1 >{running.mountpoint}/dir/a; sleep 0.5"
    watching = watch("dir", "--run", "sh", "-c", REPORT, rewrite)
    watching.wait_for("a=1", "")
    with pytest.raises(subprocess.TimeoutExpired):
        watching.process.wait(4)
    assert watching.lines == ["a=1", ""]


def test_a_change_reads_only_the_changed_file(running, watch):
    for number in range(500):
        (running.mountpoint / f"dir/{number}").write_text("x")
    watching = watch("dir", "--run", "wc", "-l")
    watching.wait_for("501")
    before = watching.read_calls
    (running.mountpoint / "dir/7").write_text("y")
    watching.wait_for("501", "1")
    assert watching.read_calls - before < 100


def test_plain_watch_reconnects_and_reports_it(running, watch):
    watching = watch("--reconnect", "--json", "dir/a", "other")

    def has_keys(*keys):
        assert [next(iter(json.loads(line))) for line in watching.lines] == list(keys)

    eventually(partial(has_keys, "watching"), within_s=WITHIN_S)
    running.stop()
    running.start("-l")
    eventually(partial(has_keys, "watching", "disconnected", "watching"), within_s=WITHIN_S)
    (running.mountpoint / "unwatched").mkdir()
    (running.mountpoint / "other").mkdir()
    expected = ("watching", "disconnected", "watching", "change")
    eventually(partial(has_keys, *expected), within_s=WITHIN_S)
    assert json.loads(watching.lines[-1])["change"]["path"] == "other"


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (("--run", "true"), 255),
        (("dir", "--run"), 255),
        ((".members", "--run", "true"), 255),
        (("dir", "--run", "/no/such/program"), 1),
    ],
)
def test_invalid_watch_exits_immediately(watch, arguments, status):
    assert watch(*arguments).process.wait(WITHIN_S) == status


def test_a_save_of_one_message_runs_the_command(running, watch):
    watching = watch(running.mountpoint / "dir/a", "--run", "sh", "-c", REPORT, "true")
    watching.wait_for("a=1")
    save = "set -C; printf 2 >a.tmp.$$; mv a.tmp.$$ a"
    subprocess.run(["sh", "-ec", save], cwd=running.mountpoint / "dir", check=True)
    watching.wait_for("a=1", "a=2")


def test_a_save_of_a_new_file_runs_the_command(running, watch):
    watching = watch("dir", "--run", "sh", "-c", REPORT, "true")
    watching.wait_for("a=1")
    save = "set -C; printf 2 >b.tmp.$$; mv b.tmp.$$ b"
    subprocess.run(["sh", "-ec", save], cwd=running.mountpoint / "dir", check=True)
    watching.wait_for("a=1", "b=2")


def test_explain_names_a_dead_bind_mount(running, tmp_path):
    def dead_mounts():
        command = [*CTL, "explain", "--json", "--run-dir", running.run_dir]
        found = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
        return [each for each in found["notices"] if str(tmp_path) in each["sentence"]]

    bound = tmp_path / "bound here"
    bound.mkdir()
    subprocess.run(["mount", "--bind", running.mountpoint, bound], check=True)
    try:
        assert dead_mounts() == []
        running.stop(signal.SIGKILL)
        running.start("-l")
        # A mount namespace that another test creates meanwhile has a copy, which is named too.
        [advice] = [each for each in dead_mounts() if each["sentence"].startswith("this host")]
        assert advice["sentence"].startswith(f"this host still has a dead mount at {bound},")
    finally:
        subprocess.run(["umount", "--lazy", bound], check=True)


def test_links_and_patterns_are_watched_and_a_missing_path_is_named(
    running, watch, tmp_path, capfd
):
    (tmp_path / "link").symlink_to(running.mountpoint / "dir/a")
    watching = watch(tmp_path / "link", "*/*.conf", "mistyped", "--run", "sh", "-c", REPORT, ":")
    watching.wait_for("a=1")
    assert "mistyped does not exist" in capfd.readouterr().err
    (running.mountpoint / "dir/other").write_text("x")
    (running.mountpoint / "dir/a").write_text("2")
    watching.wait_for("a=1", "a=2")
    (running.mountpoint / "dir/new.conf").write_text("3")
    watching.wait_for("a=1", "a=2", "new.conf=3")
