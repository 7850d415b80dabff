"""A fault is in effect when it returns, and a strict lab refuses what the C daemon refuses."""

import os
import subprocess
import sys

import pytest
from pmxcfs_lab import LabError, wait_until

SERVER = """
import socket
servers = [socket.create_server(("", port)) for port in (7001, 7002)]
print(flush=True)
input()
"""
CLIENT = "import socket, sys; socket.create_connection(('node3', int(sys.argv[1])), timeout=1)"

WRONG = """
import pytest
pytestmark = pytest.mark.pmxcfs(nodes=1, local=True)

def test_chmod(pmxcfs_cluster):
    pmxcfs_cluster.run(1, "sh", "-c", "touch /etc/pve/a && chmod 644 /etc/pve/a")

def test_unmounted(pmxcfs_cluster):
    pmxcfs_cluster.stop(1)
    pmxcfs_cluster.write(1, "/etc/pve/stray", "")
    pmxcfs_cluster.start(1)
    pmxcfs_cluster.wait(give_up_on_exit=True)

def test_typo(pmxcfs_cluster):
    pmxcfs_cluster.fault("call_fails", node=1, path="typo")
"""


def run_pytest(folder, *options):
    (folder / "test_it.py").write_text(WRONG)
    environment = {key: value for key, value in os.environ.items() if key != "PMXCFS_LAB_STRICT"}
    argv = [sys.executable, "-m", "pytest", "-q", *options]
    return subprocess.run(argv, cwd=folder, env=environment, capture_output=True, text=True).stdout


@pytest.mark.lab_has("namespaces")
def test_wrong_tests_fail_by_default_and_the_summary_names_the_daemon(tmp_path):
    said = run_pytest(tmp_path)
    assert "2 failed, 1 passed, 1 error" in said
    for words in ("not permitted", "contains 'stray'", "had no effect", "Python pmxcfs, strict"):
        assert words in said
    assert "2 passed" in run_pytest(tmp_path, "--pmxcfs-no-strict", "-k", "not typo")
    said = run_pytest(tmp_path, "--pmxcfs-binary=nod1=/bin/true")
    assert "3 errors" in said
    assert 'names "nod1", but the cluster has no such node. Did you mean "node1"?' in said


@pytest.mark.parametrize(
    "switch",
    [
        False,
        pytest.param(True, marks=[pytest.mark.lab_has("networks"), pytest.mark.tier("release")]),
    ],
)
def test_a_partition_cuts_only_what_it_names_and_is_noticed_when_it_returns(
    pmxcfs_clusters, switch
):
    lab = pmxcfs_clusters.make(3, switch=switch)

    def reaches(port):
        return bool(lab.exec(1, lab.interpreter, "-c", CLIENT, port))

    def writers():
        return [node for node, done in lab.exec_all("touch", "/etc/pve/probe").items() if done]

    argv = lab.attach_argv(3, [lab.interpreter, "-c", SERVER])
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        server.stdout.readline()
        wait_until(lambda: reaches(7001))
        with lab.fault("isolate", node=3, only="corosync"):
            assert (writers(), reaches(7001)) == (["node1", "node2"], True)
        lab.partition("3", only=7001)
        assert (len(writers()), reaches(7001), reaches(7002)) == (3, False, True)
        lab.heal()
        assert reaches(7001)
        server.communicate(b"\n")
    with pytest.raises(LabError, match='Did you mean "corosync"'):
        lab.fault("isolate", node=3, only="corosink")
    pmxcfs_clusters.remove(lab)
