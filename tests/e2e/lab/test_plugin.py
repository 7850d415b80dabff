"""The pytest plugin as other projects use it: a test file in an empty directory."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.links import Isolate
from pmxcfs_lab.host.record import existing_labs
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.provider import Capability, Service
from pmxcfs_lab.runs.collecting import save_databases

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

PYTEST = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest", "-p", "no:trio"]
WITHIN_S = 120

ONE_NODE = """
import os, time
from pathlib import Path
import pytest

pytestmark = pytest.mark.pmxcfs(nodes=1, local=True)
"""

FAILS = """
@pytest.mark.parametrize("path", ["../a b"])
def test_fails(pmxcfs_nodes, path):
    pmxcfs_nodes["node1"].run_expect([0], "echo precious >/etc/pve/file")
    assert False

def test_goes_on(pmxcfs_nodes):
    assert not pmxcfs_nodes["node1"].file("/etc/pve/file").exists

def test_fails_without_a_cluster():
    assert False
"""

WAITS = """
def test_waits(pmxcfs_cluster):
    Path("new").write_text(pmxcfs_cluster.name)
    Path("new").rename("name")
    time.sleep(120)
"""

SAVES_NAME = """
def test_uses_a_cluster(pmxcfs_cluster):
    Path("name").write_text(pmxcfs_cluster.name)

def test_fails():
    assert False
"""

CHECKS_REMOVAL = """
from pathlib import Path
from pmxcfs_lab.host.record import existing_labs

def test_the_cluster_is_gone():
    assert Path("name").read_text() not in existing_labs()
"""


def run_pytest(folder, tests, *options, through=()):
    """Run tests of which some fail; return the output."""
    (folder / "test_it.py").write_text(ONE_NODE + tests)
    ended = subprocess.run(
        [*through, *PYTEST, *options],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=WITHIN_S,
        check=False,
    )
    assert ended.returncode == 1, ended.stdout + ended.stderr
    return ended.stdout


def processes_of(name):
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            found += [path.parent.name] if name.encode() in path.read_bytes() else []
        except (FileNotFoundError, ProcessLookupError):
            continue
    return found


def test_the_next_test_gets_the_same_cluster_without_faults_and_files(pmxcfs_clusters):
    lab = pmxcfs_clusters.shared()
    lab.run("node1", "sh", "-c", "mkdir -p /etc/pve/priv/lock/held; touch '/etc/pve/-a b'")
    Active(lab).inject(Isolate("node3"))
    lab.signal("node3", [Service.PMXCFS], "SIGSTOP")
    lab.stop("node2", [Service.PMXCFS])
    lab.start("node2", [Service.PMXCFS], local=True)
    lab.kill("node1", [Service.PMXCFS])

    assert pmxcfs_clusters.shared() is lab
    assert Active(lab).faults() == []
    assert {row.members for row in lab.statuses()} == {lab.plan.names}
    assert {tuple(tree) for tree in lab.trees().values()} == {("corosync.conf",)}
    pmxcfs_clusters.remove(lab)


def test_a_cluster_that_cannot_be_repaired_is_replaced(pmxcfs_clusters):
    lab = pmxcfs_clusters.shared(nodes=1, local=True)
    lab.stop("node1")
    lab.write("node1", "/var/lib/pve-cluster/config.db", b"not a database" * 100)

    new = pmxcfs_clusters.shared(nodes=1, local=True)
    new.run("node1", "touch", "/etc/pve/file")
    assert lab.name not in existing_labs()
    pmxcfs_clusters.remove(new)


def test_failure_report_names_saved_logs_and_databases(tmp_path):
    said = run_pytest(tmp_path, FAILS, "--show-capture=no", "--pmxcfs-databases")
    assert "2 failed, 1 passed" in said
    [folder] = map(Path, re.findall(r"The logs are in (.*)", said))
    assert folder.parents[1] == tmp_path / "build/evidence"
    assert "ready" in (folder / "node1/pmxcfs.log").read_text()
    extract = ["extract", folder / "node1/config.db", tmp_path / "tree"]
    subprocess.run([Path(sys.executable).with_name("pmxcfs-db"), *extract], check=True)
    assert (tmp_path / "tree/file").read_text() == "precious\n"
    assert folder.parent.name not in existing_labs()
    assert processes_of(folder.parent.name) == []


def test_keep_option_preserves_cluster_of_failed_test_with_xdist(tmp_path):
    said = run_pytest(tmp_path, FAILS, "--pmxcfs-keep", "-n2", "--tb=no")
    [name] = re.findall(r"--lab (\S+) down", said)
    lab = open_lab(name, print)
    try:
        assert "2 failed, 1 passed" in said
        assert not lab.down(only_if_orphaned=True)
        assert lab.run("node1", "cat", "/etc/pve/file") == b"precious\n"
    finally:
        lab.down()


@pytest.mark.tier("quick")
def test_the_cluster_is_removed_after_the_last_test_of_its_file(tmp_path):
    """A later file checks it, because the guard process also removes clusters when pytest exits."""
    (tmp_path / "test_later.py").write_text(CHECKS_REMOVAL)
    output = run_pytest(tmp_path, SAVES_NAME, "test_it.py", "test_later.py")
    assert "1 failed, 2 passed" in output, output


@pytest.mark.parametrize(
    ("number", "options"),
    [
        (signal.SIGINT, []),
        (signal.SIGKILL, []),
        pytest.param(signal.SIGINT, ["-n2"], marks=pytest.mark.tier("release")),
        pytest.param(signal.SIGTERM, ["-n2"], marks=pytest.mark.tier("release")),
    ],
)
def test_cluster_is_removed_however_pytest_terminates(tmp_path, number, options):
    (tmp_path / "test_it.py").write_text(ONE_NODE + WAITS)
    as_in_a_terminal = ["env", "--default-signal=INT", *PYTEST, *options]
    with subprocess.Popen(as_in_a_terminal, cwd=tmp_path, start_new_session=True) as tests:

        def has_begun():
            assert (tmp_path / "name").exists()

        try:
            eventually(has_begun, within_s=WITHIN_S)
        finally:
            os.killpg(tests.pid, number)
    name = (tmp_path / "name").read_text()

    def is_gone():
        assert processes_of(name) == []
        assert name not in existing_labs()

    eventually(is_gone, within_s=WITHIN_S)


def without(change):
    """Return a command that runs another one after a change that only it can see."""
    return ["unshare", "--mount", "sh", "-ec", f'{change}; exec "$@"', "sh"]


@pytest.mark.parametrize(
    ("through", "sentence"),
    [
        (["unshare", "--user"], "A lab needs the right to create namespaces: run this with sudo"),
        (
            without("mount --bind /dev/null /usr/sbin/corosync"),
            "A lab needs corosync: run `apt-get install corosync`.",
        ),
        (without("mount --bind -o nodev /dev/fuse /dev/fuse"), "A lab needs FUSE: run `modprobe"),
    ],
    ids=["root", "corosync", "fuse"],
)
def test_missing_prerequisite_is_reported_with_the_command_that_needs_no_privileges(
    tmp_path, through, sentence
):
    said = run_pytest(tmp_path, WAITS, through=through)
    error = re.search(r"ERROR at setup of test_waits _+\n(.*?)\n=", said, re.S)[1]
    line, _, command = error.splitlines()
    assert line.startswith(sentence)
    assert " nested -- " in command


def test_failing_custom_binary_is_reported_with_its_last_log_line(tmp_path):
    (tmp_path / "daemon").write_text("#!/bin/sh\necho 'no such library'\nexit 127\n")
    (tmp_path / "daemon").chmod(0o755)
    said = run_pytest(tmp_path, WAITS, "--pmxcfs-binary=1=daemon")
    assert "node1: pmxcfs exited 127. Its log ends with: no such library" in said
    assert "The logs are in" in said


def test_a_node_starts_from_a_database_with_the_changes_in_its_logs(pmxcfs_clusters, tmp_path):
    crashed = pmxcfs_clusters.make(nodes=1, local=True)
    crashed.write("node1", "/etc/pve/file", b"precious")
    crashed.kill("node1")
    save_databases(crashed, "node1", tmp_path / "saved")
    pmxcfs_clusters.remove(crashed)

    lab = pmxcfs_clusters.make(nodes=1, databases={"node1": tmp_path / "saved/config.db"})
    assert lab.run("node1", "cat", "/etc/pve/file") == b"precious"
    pmxcfs_clusters.remove(lab)


def test_failed_cluster_start_is_reported_only_for_its_own_test(tmp_path):
    tests = """
@pytest.mark.pmxcfs(daemon="--nonsense")
def test_does_not_start(pmxcfs_cluster): pass

@pytest.mark.pmxcfs(nonsense=True)
def test_has_a_wrong_setting(pmxcfs_cluster): pass
"""
    [folder] = re.findall(r"The logs are in (.*)", run_pytest(tmp_path, tests))
    assert folder.endswith("test_does_not_start")


FAILS_IN_A_FAULT = """
@pytest.mark.pmxcfs(file="lab.yml")
def test_fails(pmxcfs_cluster, pmxcfs_nodes):
    assert pmxcfs_nodes["pve1"].file("/etc/pve/qemu-server/100.conf").exists
    with pmxcfs_cluster.fault("stop", node=1):
        pmxcfs_cluster.wait_for_log(1, "never", within_s=0)
"""


def test_the_report_and_the_kept_cluster_are_as_at_the_failure(tmp_path):
    (tmp_path / "lab.yml").write_text("nodes: [pve1]\nguests: 1\n")
    said = run_pytest(tmp_path, FAILS_IN_A_FAULT, "--pmxcfs-keep", "--tb=short")
    lab = open_lab(re.search(r"--lab (\S+) down", said)[1])
    try:
        assert "pve1: corosync down, pmxcfs down" in said
        assert re.search(r"[\d:.]{12}  \*\*\* injected stop node=pve1", said)
        assert "`pmxcfs-lab logs" not in said
        assert [row.pmxcfs for row in lab.statuses()] == ["down"]
    finally:
        lab.down()
