"""The command line: options, their defaults, and the exit status for wrong ones."""

from pathlib import Path

import pytest

from pmxcfs.core.options import parse


def test_default_paths_match_the_c_daemon():
    options = parse([])
    assert options.mountpoint == Path("/etc/pve")
    assert options.database == Path("/var/lib/pve-cluster/config.db")
    assert options.lock_file == Path("/var/lib/pve-cluster/.pmxcfs.lockfile")
    assert options.pid_file == Path("/run/pve-cluster.pid")
    assert options.corosync_conf == Path("/etc/corosync/corosync.conf")
    assert options.rrd_dir == Path("/var/lib/rrdcached/db")
    assert options.rrdcached_socket == Path("/var/run/rrdcached.sock")
    assert [options.is_local, options.is_foreground, options.is_debug] == [False] * 3


def test_fsync_wait_defaults_to_ten_seconds():
    assert parse([]).fsync_wait_s == 10
    assert parse(["--fsync-wait", "2.5"]).fsync_wait_s == 2.5
    assert parse(["--fsync-wait=0"]).fsync_wait_s == 0


def test_relative_paths_are_resolved_against_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = parse(["--state-dir", "state", "--run-dir=run", "--nodename", "testnode"])
    assert options.database == tmp_path / "state" / "config.db"
    assert options.pid_file == tmp_path / "run.pid"
    assert options.node_name == "testnode"


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (["--help"], 0),
        (["-x"], 64),
        (["--mount", "/x"], 64),
        (["--state-dir"], 64),
        (["--fsync-wait", "-1"], 64),
        (["--fsync-wait", "nan"], 64),
        (["--fsync-wait", "301"], 64),
        (["stray"], 255),
        (["-f", "stray"], 255),
    ],
)
def test_usage_error_has_an_exit_status_distinct_from_crashes(arguments, status, capsys):
    with pytest.raises(SystemExit) as ended:
        parse(arguments)
    assert ended.value.code == status
    captured = capsys.readouterr()
    assert "usage: pmxcfs" in (captured.err if status else captured.out)


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["--of-another-release"], "--of-another-release"),
        (["--of-another-release", "5"], "--of-another-release"),
        (["--of-another-release=5"], "--of-another-release"),
        (["--fsync-wait", "soon"], "--fsync-wait"),
        (["--fuse-binding=of-another-release"], "--fuse-binding"),
        (["--state-dir"], "--state-dir"),
        (["--local=no"], "--local"),
        (["-lx"], "-lx"),
        (["stray"], "stray"),
        (["--gather-writes"], "--gather-writes"),  # earlier releases accepted these two
        (["--keep-mounts"], "--keep-mounts"),
    ],
)
@pytest.mark.parametrize("is_first", [False, True])
def test_service_ignores_and_reports_invalid_options(words, named, *, is_first):
    """Otherwise an upgrade or downgrade could leave a node without its file system."""
    right = ["--history", "64", "--ignore-chmod"]
    options = parse(["-f", *words, *right] if is_first else ["-f", *right, *words], is_service=True)
    assert (options.history_mib, options.ignores_chmod, options.is_local) == (64, True, False)
    assert named in options.ignored[0]
    assert options.state_dir == Path("/var/lib/pve-cluster")


@pytest.mark.parametrize(("text", "arguments"), [("1", ["--strict"]), ("0", []), ("", [])])
def test_the_environment_can_make_the_service_strict(monkeypatch, text, arguments):
    expected = parse(arguments)
    monkeypatch.setenv("PMXCFS_STRICT", text)
    assert parse([], is_service=True) == expected


@pytest.mark.parametrize("address", ["0.0.0.0:19221", "[::]:19221", "192.0.2.1:19221"])
def test_metrics_may_only_listen_on_a_loopback_address(address, capsys):
    with pytest.raises(SystemExit):
        parse([f"--metrics-listen={address}"])
    assert "use a loopback address" in " ".join(capsys.readouterr().err.split())
