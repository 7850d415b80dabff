"""Without a running daemon, pmxcfs-ctl explain reports everything that would prevent a start."""

import fcntl
import json
import os
from pathlib import Path

import pytest

from pmxcfs.core.advice import Recipe
from pmxcfs.core.host import start_checks
from pmxcfs.core.options import Options
from pmxcfs.tools.ctl import main
from pmxcfs.tools.explain import no_answer
from pmxcfs.tools.explain.no_answer import startup_problems
from pmxcfs.tools.system import units
from pmxcfs.tools.system.client import UnreachableError
from pmxcfs.tools.system.last_backup import LastBackup
from pmxcfs.tools.system.logs import LogLine
from tests.support.command_line import CommandLine

pytestmark = pytest.mark.needs("root")

CLUSTER = (
    "nodelist {\n  node {\n    name: other\n    nodeid: 2\n    ring0_addr: 198.51.100.7\n  }\n}\n"
)


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Return the directories of a standalone host on which a daemon can start."""
    monkeypatch.setattr(start_checks, "FUSE_DEVICE", tmp_path / "fuse")
    (tmp_path / "fuse").touch()
    monkeypatch.setattr(start_checks, "GROUP_NAME", "root")
    monkeypatch.setattr(start_checks, "resolve", lambda name: None)
    found = Options(
        "node1",
        state_dir=tmp_path / "state",
        run_dir=tmp_path / "run",
        mountpoint=tmp_path / "a mount",
        corosync_conf=tmp_path / "corosync.conf",
    )
    for directory in (found.state_dir, found.run_dir, found.mountpoint):
        directory.mkdir(mode=0o750)
    return found


def test_no_obstacle_is_reported_if_the_daemon_would_start(host, database):
    assert list(startup_problems(host)) == []
    database.rename(host.database)
    assert list(startup_problems(host)) == []
    assert [path.name for path in host.state_dir.iterdir()] == ["config.db"]


def test_advice_for_damaged_database_is_repair_if_standalone_else_resync(host, database):
    content = bytearray(database.read_bytes())
    content[:16] = bytes(16)
    host.database.write_bytes(content)
    [alone] = startup_problems(host)
    assert alone.code == "database-damaged"
    assert alone.recipe is Recipe.REPAIR_DATABASE
    host.corosync_conf.write_text(CLUSTER)
    in_cluster = next(each for each in startup_problems(host) if each.code == "database-damaged")
    assert in_cluster.choices == (Recipe.TAKE_OTHERS_COPY, Recipe.REPAIR_DATABASE)


@pytest.mark.parametrize(
    ("name", "address", "codes"),
    [
        ("node1", "198.51.100.7", []),
        ("node1", "node1.example", ["no-address"]),
        ("other", "other.example", []),
    ],
)
def test_unresolvable_name_is_reported_only_if_it_prevents_startup(host, name, address, codes):
    host.corosync_conf.write_text(
        CLUSTER.replace("198.51.100.7", address).replace("other\n", f"{name}\n")
    )
    assert [each.code for each in startup_problems(host)] == codes


def test_repair_is_not_advised_for_a_non_database_file(host):
    host.database.write_bytes(b"garbage\n" * 100)
    [found] = startup_problems(host)
    assert found.code == "database-damaged"
    assert found.recipe is Recipe.RESTORE_DATABASE


def _stray_file(host):
    (host.mountpoint / "storage.cfg").touch()


def _raft(host):
    (host.state_dir / "raft.conf").touch()


def _no_device(host):
    start_checks.FUSE_DEVICE.unlink()


def _open_directory(host):
    os.chown(host.state_dir, os.getuid() or 33, -1)


@pytest.mark.parametrize(
    ("spoil", "code", "words"),
    [
        (_stray_file, "mountpoint-not-empty", "storage.cfg"),
        (_no_device, "no-fuse", "No such file"),
        (_open_directory, "directory", "users other than root can write"),
        (_raft, "raft", "replicates /etc/pve by Raft"),
    ],
)
def test_each_startup_obstacle_is_reported_with_a_command(host, spoil, code, words):
    spoil(host)
    [found] = startup_problems(host)
    assert found.code == code
    assert words in found.sentence
    assert found.commands


def test_another_running_daemon_is_reported(host):
    with (host.state_dir / ".pmxcfs.lockfile").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        [found] = startup_problems(host)
    assert found.code == "other-daemon"


def test_explain_reports_the_last_exit_and_the_causes(host, monkeypatch, capsys):
    _stray_file(host)
    run = CommandLine(monkeypatch, capsys, main)
    options = [f"--run-dir={host.run_dir}", f"--state-dir={host.state_dir}"]
    options.append(f"--mountpoint={host.mountpoint}")
    result = run("explain", *options)
    assert result.status == 2
    lines = result.out.splitlines()
    assert lines[1] == "pmxcfs is not running on this node"
    assert any("storage.cfg" in line for line in lines)
    assert "systemctl start" not in result.out, "it would fail"
    assert result.out.count("Next step") == 1
    value = json.loads(run("explain", "--json", *options).out)
    assert value["error"]["code"] == "not-running"
    assert "mountpoint-not-empty" in [cause["code"] for cause in value["causes"]]


def test_the_clean_exit_of_the_service_does_not_hide_a_later_crash(host, monkeypatch):
    shown = "Result=success\nExecMainStatus=0\nExecMainExitTimestamp=Mon 04:43\n"
    monkeypatch.setattr(units, "SYSTEMD", host.run_dir)
    monkeypatch.setattr(units, "run_tool", lambda *words: shown)

    def last_exit():
        silence = no_answer.inspect_silence(UnreachableError(host.run_dir, "", OSError()))
        return no_answer.silence_advice(silence).details[1]

    assert "exited cleanly" in last_exit()
    host.run_dir.with_suffix(".pid").write_text("4194305\n")
    assert "killed or crashed" in last_exit()


def test_without_systemd_a_clean_exit_is_not_taken_for_a_stop(host, monkeypatch):
    """The daemon leaves the same traces when another program unmounts its file system."""
    monkeypatch.setattr(units, "SYSTEMD", host.run_dir / "absent")
    (host.run_dir / "cfs-restart-flag").touch()
    silence = no_answer.inspect_silence(UnreachableError(host.run_dir, "", OSError()))
    assert "stopped or unmounted" in no_answer.silence_advice(silence).details[1]


STARTING = LogLine(0, "systemd", "Starting pve-cluster.service...")
FAILED = LogLine(0, "systemd", "Failed to start pve-cluster.service.")
STARTED = LogLine(0, "systemd", "Started pve-cluster.service.")
NO_SHARE = LogLine(0, "ls", "ls: cannot access '/no-such-share': No such file or directory")
NO_LIBRARY = LogLine(0, "pmxcfs", "{}: cannot open shared object file: No such file or directory")


@pytest.fixture
def silence_after(host, monkeypatch):
    """Return the facts after these lines of the journal, once reset-failed has hidden the rest."""

    def silence_after(*lines):
        monkeypatch.setattr(units, "SYSTEMD", host.run_dir)
        monkeypatch.setattr(units, "run_tool", lambda *words: "Result=success\n")
        monkeypatch.setattr(units, "journal", lambda *filters, count: lines)
        return no_answer.inspect_silence(UnreachableError(host.run_dir, "", OSError()))

    return silence_after


@pytest.mark.parametrize(
    ("lines", "is_advised"),
    [
        ([STARTING, NO_SHARE, FAILED], False),
        ([NO_SHARE, STARTING, FAILED], False),  # the order on a busy host
        ([STARTING, NO_SHARE, FAILED, STARTING], False),
        ([STARTING, NO_SHARE, FAILED, STARTING, STARTED], True),
        ([STARTING, STARTED, FAILED], True),  # only the limit on starts
    ],
)
def test_a_start_that_has_just_failed_is_not_advised_again(silence_after, lines, is_advised):
    advice = no_answer.start_advice(silence_after(*lines), ())
    assert bool(advice.fix) == is_advised
    assert (NO_SHARE.text in advice.details) != is_advised


@pytest.mark.parametrize(
    "before",
    [[NO_SHARE._replace(time_s=-60)], [NO_SHARE._replace(time_s=60)], [STARTING, NO_SHARE, FAILED]],
    ids=["long ago", "before a change of the clock", "of another start"],
)
def test_an_earlier_error_is_not_given_as_the_cause(silence_after, before):
    advice = no_answer.start_advice(silence_after(*before, STARTING, FAILED), ())
    assert FAILED.text in advice.details
    assert NO_SHARE.text not in advice.details


@pytest.mark.parametrize(("name", "is_missing"), [("libnone.so.1", True), ("libc.so.6", False)])
def test_a_library_is_blamed_until_it_is_back(silence_after, name, is_missing):
    line = NO_LIBRARY._replace(text=NO_LIBRARY.text.format(name))
    assert bool(silence_after(STARTING, line, FAILED).missing) == is_missing


def test_a_damaged_database_names_the_last_backup_and_no_clean_exit(host, monkeypatch, capsys):
    monkeypatch.setattr(units, "SYSTEMD", host.run_dir / "absent")
    (host.run_dir / "cfs-restart-flag").touch()
    host.database.write_bytes(b"garbage\n" * 100)
    LastBackup(Path("/no-such-share/last.tar.gz"), last_good="good.tar.gz").save(host.state_dir)
    options = [f"--run-dir={host.run_dir}", f"--state-dir={host.state_dir}"]
    said = CommandLine(monkeypatch, capsys, main)("explain", "--json", *options).out
    assert "/no-such-share/last.tar.gz, but it cannot be found now" in said
    assert "good.tar.gz" in said
    assert "cleanly" not in said


@pytest.mark.parametrize(
    ("words", "is_pasted"), [("explain", True), ("members --json", True), ("debug on", False)]
)
def test_a_user_without_permission_is_told_to_repeat_the_same_command(
    host, monkeypatch, words, is_pasted
):
    monkeypatch.setattr("sys.argv", ["/usr/bin/pmxcfs-ctl", *words.split()])
    silence = no_answer.inspect_silence(UnreachableError(host.run_dir, "", PermissionError()))
    advice = no_answer.silence_advice(silence)
    [line] = advice.commands if is_pasted else advice.details
    assert line.endswith(f"sudo pmxcfs-ctl {words}")


# From systemd 252, whose first line names the unit at which it began to search.
CYCLE = [
    "early.service: Found ordering cycle on pve-cluster.service/start",
    "early.service: Found dependency on early.service/start",
    "early.service: Job pve-cluster.service/start deleted to break ordering cycle starting with "
    "early.service/start",
]


@pytest.mark.parametrize(("unit", "has_run"), [("pve-cluster", 0), ("pve-cluster", 1), ("cron", 0)])
def test_an_ordering_cycle_is_blamed_if_it_has_kept_the_service_from_starting(
    host, monkeypatch, unit, has_run
):
    lines = [LogLine(0, "systemd", text.replace("pve-cluster", unit)) for text in CYCLE]
    shown = f"Result=success\nInactiveExitTimestampMonotonic={has_run}\n"
    monkeypatch.setattr(units, "SYSTEMD", host.run_dir)
    monkeypatch.setattr(units, "run_tool", lambda *words: shown)
    monkeypatch.setattr(units, "journal", lambda *filters, count: lines)
    silence = no_answer.inspect_silence(UnreachableError(host.run_dir, "", OSError()))
    advice = no_answer.start_advice(silence, ())
    is_blamed = unit == "pve-cluster" and not has_run
    assert ("ordering cycle" in advice.sentence) == is_blamed
    assert ("pve-cluster.service, early.service" in " ".join(advice.details)) == is_blamed
    assert advice.fix == "systemctl start pve-cluster"
