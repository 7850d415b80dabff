"""The daemon as a process: daemonising, signals, priority, and state across restarts."""

import json
import os
import select
import signal
import stat
import subprocess
from pathlib import Path

import pytest
from pmxcfs_lab.errors import WaitTimeoutError
from pmxcfs_lab.eventually import eventually

from pmxcfs.core.host.instance import claim_database
from pmxcfs.daemon.node.cluster import SERVED_S_MAX
from pmxcfs.tools.system.client import ask
from tests.support.daemon import WITHIN_S
from tests.support.daemon_tools import proxy_of

QUORUMTOOL = """\
#!/bin/sh
echo "Votequorum information"
echo "         0          1            Qdevice"
"""

COROSYNC_CONF = """\
totem {
  version: 2
  config_version: 3
}
nodelist {
  node {
    name: testnode
    nodeid: 1
    ring0_addr: 127.0.0.1
  }
}
quorum {
  provider: corosync_votequorum
}
"""


@pytest.fixture
def daemon(new_daemon):
    """A daemon that has not been started yet."""
    return new_daemon()


def start_in_background(daemon):
    """Run the daemon's command, and wait until it has daemonised."""
    command = [word for word in daemon.command if word != "-f"]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=2 * WITHIN_S, check=False
    )


@pytest.mark.tier("quick")
def test_command_daemonises_once_the_mount_is_usable(daemon):
    """The daemon has no controlling terminal, and keeps its working directory."""
    assert start_in_background(daemon).returncode == 0
    pid_file = daemon.run_dir.with_name("run.pid")
    pid = int(pid_file.read_text())
    with os.fdopen(os.pidfd_open(pid)) as ended:
        try:
            (daemon.mountpoint / "a").write_text("x")
            assert (pid_file.read_text(), stat.S_IMODE(pid_file.stat().st_mode)) == (
                f"{pid}\n",
                0o644,
            )
            assert os.getsid(pid) == pid
            process = Path(f"/proc/{pid}")
            assert {(process / "fd" / number).readlink() for number in "012"} == {Path(os.devnull)}
            assert (process / "cwd").readlink() == Path.cwd()
        finally:
            os.kill(pid, signal.SIGTERM)
            if not select.select([ended], [], [], WITHIN_S)[0]:
                raise WaitTimeoutError("the daemon did not exit")


@pytest.mark.tier("quick")
def test_failed_background_start_returns_status_and_message_of_the_daemon(
    daemon,
):
    daemon.state_dir.mkdir()
    (daemon.state_dir / "config.db").write_bytes(b"this is no database" * 500)
    failed = start_in_background(daemon)
    assert failed.returncode == 65
    assert "config.db" in failed.stderr
    assert not daemon.is_mounted


def test_sql_dump_after_clean_stop_restores_the_same_tree(daemon):
    """Tools that move a node to another cluster keep such a dump, and remove config.db alone."""
    daemon.start("-l")
    (daemon.mountpoint / "d").mkdir()
    (daemon.mountpoint / "d" / "näme").write_bytes(bytes(range(256)))
    (daemon.mountpoint / "empty").touch()
    names = ("d", "d/näme", "empty")
    before = [(daemon.mountpoint / name).stat().st_ino for name in names]
    assert daemon.stop() == 0
    database = daemon.state_dir / "config.db"
    dump = subprocess.run(["sqlite3", database, ".dump"], check=True, capture_output=True).stdout
    database.unlink()
    subprocess.run(["sqlite3", database], input=dump, check=True)
    daemon.start("-l")
    assert (daemon.mountpoint / "d" / "näme").read_bytes() == bytes(range(256))
    assert [(daemon.mountpoint / name).stat().st_ino for name in names] == before


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM])
def test_unhandled_signal_has_its_default_action(daemon, number):
    daemon.start("-l")
    (daemon.mountpoint / "a").write_text("x")
    assert daemon.stop(number) == -number
    assert daemon.run_dir.with_name("run.pid").exists()  # as after any crash


def test_sigpipe_is_ignored(daemon):
    daemon.start("-l")
    os.kill(daemon.pid, signal.SIGPIPE)
    (daemon.mountpoint / "a").write_text("x")
    assert daemon.stop() == 0


@pytest.mark.tier("quick")
def test_the_restart_flag_is_set_after_a_crash_and_after_a_stop(daemon):
    flag = daemon.run_dir / "cfs-restart-flag"
    daemon.start("-l")
    # So that no tool waits for a restart.
    assert not ask(daemon.run_dir, "status")["status"]["restart_flag"]
    daemon.kill()
    with flag.open() as seen_by_waiting_client:
        daemon.start("-l")
        # A client that times out only removes the flag if the file that it opened is still linked.
        assert os.fstat(seen_by_waiting_client.fileno()).st_nlink == 0
    flag.unlink()
    assert daemon.stop() == 0
    assert flag.exists()


def policies_of(pid):
    """Return the scheduling policies of all threads of a process."""
    threads = [int(path.name) for path in Path(f"/proc/{pid}/task").iterdir()]
    return {os.sched_getscheduler(thread) & ~os.SCHED_RESET_ON_FORK for thread in threads}


@pytest.mark.tier("quick")
@pytest.mark.parametrize(
    ("through", "policy"),
    [
        ([], os.SCHED_RR),
        (["nice", "-n", "1"], os.SCHED_OTHER),
        (["prlimit", "--rtprio=0", "setpriv", "--bounding-set=-sys_nice"], os.SCHED_OTHER),
    ],
    ids=["by default", "not with a nice value", "not without permission"],
)
def test_only_start_and_stop_have_real_time_priority(daemon, through, policy):
    if subprocess.run(["chrt", "--rr", "1", "true"], capture_output=True, check=False).returncode:
        policy = os.SCHED_OTHER  # this host forbids real-time scheduling
    daemon.state_dir.mkdir(0o700)
    with claim_database(daemon.state_dir / "config.db"):
        starting = subprocess.Popen([*through, *daemon.command], stderr=subprocess.PIPE, text=True)
        with starting:
            assert starting.stderr is not None
            try:
                assert any("waiting for it to exit" in line for line in starting.stderr)
                assert os.sched_getscheduler(starting.pid) == policy
            finally:
                starting.kill()

    daemon.start("-l", through=through)

    def is_ordinary():
        assert policies_of(daemon.pid) | policies_of(proxy_of(daemon)) == {os.SCHED_OTHER}

    eventually(is_ordinary, within_s=WITHIN_S)
    os.kill(daemon.pid, signal.SIGTERM)
    os.waitid(os.P_PID, daemon.pid, os.WEXITED | os.WNOWAIT)
    assert os.sched_getscheduler(daemon.pid) == policy
    assert daemon.wait() == 0


@pytest.mark.tier("quick")
def test_external_database_reader_causes_no_data_loss(daemon):
    """The C daemon loses rows here: it forks after opening the database, so it holds no locks."""
    daemon.start("-l")
    for name in ("before", "after"):
        (daemon.mountpoint / name).write_text(name)
        query = ["sqlite3", str(daemon.state_dir / "config.db"), "SELECT count(*) FROM tree"]
        subprocess.run(query, check=True, capture_output=True)
    daemon.kill()
    daemon.start("-l")
    assert (daemon.mountpoint / "after").read_text() == "after"


def test_new_database_imports_host_corosync_conf_unless_in_local_mode(
    daemon,
):
    text = "totem {\n  config_version: 1\n}\n"
    daemon.corosync_conf.write_text(text)
    daemon.start("-l")
    assert not (daemon.mountpoint / "corosync.conf").exists()
    (daemon.mountpoint / "a").write_text("x")
    assert daemon.stop() == 0
    (daemon.state_dir / "config.db").unlink()
    daemon.start(without_network=True)
    assert (daemon.mountpoint / "corosync.conf").read_text() == text
    with pytest.raises(PermissionError):
        (daemon.mountpoint / "a").write_text("no corosync runs, so there is no quorum")


@pytest.mark.tier("quick")
def test_new_corosync_conf_takes_effect_at_the_next_start(daemon):
    daemon.start()
    assert (daemon.mountpoint / "local").readlink() == Path("nodes/testnode")
    (daemon.mountpoint / "corosync.conf").write_text(COROSYNC_CONF)
    (daemon.mountpoint / "a").write_text("still for itself")
    assert daemon.stop() == 0
    assert not daemon.corosync_conf.exists()
    daemon.start(without_network=True)
    with pytest.raises(PermissionError):
        (daemon.mountpoint / "a").write_text("a cluster now, and no corosync")

    def is_published():
        assert daemon.corosync_conf.exists()
        assert daemon.corosync_conf.read_text() == COROSYNC_CONF

    eventually(is_published, within_s=WITHIN_S)


@pytest.mark.tier("quick")
def test_member_joins_right_after_startup_and_reports_qdevice_votes(daemon, tmp_path):
    tool = tmp_path / "corosync-quorumtool"
    tool.write_text(QUORUMTOOL)
    tool.chmod(0o755)
    daemon.environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    daemon.corosync_conf.write_text("quorum {\n  device {\n    model: net\n  }\n}\n")
    daemon.start(without_network=True)

    def has_tried():
        services = ask(daemon.run_dir, "status")["status"]["corosync"]
        tried_s = {each["service"]: each["since_s"] for each in services}
        assert tried_s
        assert None not in tried_s.values()
        assert "pmxcfs_quorum_device_votes 1.0" in ask(daemon.run_dir, "metrics")["metrics"]
        return tried_s

    tried_s = eventually(has_tried, within_s=WITHIN_S)
    assert tried_s["status"] - tried_s["quorum"] < SERVED_S_MAX


@pytest.mark.tier("quick")
def test_unshared_since_survives_a_restart(daemon):
    """Otherwise a synchronisation would drop the unshared changes without keeping the tree."""
    since = set()
    for name in ("corosync.conf", "a", "b"):
        daemon.start("-l")
        (daemon.mountpoint / name).touch()
        if name != "corosync.conf":
            since.add(ask(daemon.run_dir, "status")["status"]["unshared_since"])
        assert daemon.stop() == 0
    assert None not in since
    assert len(since) == 1


@pytest.mark.tier("quick")
def test_each_start_has_unique_start_time_and_cluster_log_ids(daemon):
    seen, numbers = [], set()
    for _ in range(3):
        daemon.start("-l")
        seen.append(json.loads((daemon.mountpoint / ".version").read_text())["starttime"])
        log = json.loads((daemon.mountpoint / ".clusterlog").read_text())["data"]
        numbers |= {entry["uid"] for entry in log}
        daemon.kill()
    assert len(set(seen)) == len(numbers) == 3


def test_the_first_argument_of_the_process_is_pmxcfs(daemon):
    daemon.start()
    assert Path(f"/proc/{daemon.pid}/cmdline").read_bytes().startswith(b"pmxcfs\0-f\0")
