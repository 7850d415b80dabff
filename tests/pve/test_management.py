"""Proxmox's own programs work alike on clusters of ours, of the C daemon, and of both.

They are not part of this repository: PVE_PERL_LIB names a directory with their modules.
"""

import os
import re
import subprocess
import time
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

CALLS = Path(__file__).with_name("calls.pl")
LAB_COMMAND = Path(__file__).parents[2] / ".venv/bin/pmxcfs-lab"
LOCK_LIFETIME_S = 120
WITHIN_S = 60

CLUSTERS = {"ours": (), "mixed": (2,), "theirs": (1, 2, 3)}
"""The nodes that run the C daemon."""


class Cluster:
    """Three nodes, driven with the lab's own command."""

    def __init__(self, name):
        self.name = f"pve-{name}-{os.getpid()}"

    def lab(self, *words):
        command = [LAB_COMMAND, "--lab", self.name, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)

    def start(self, node, *command):
        environment = f"PERL5LIB={os.environ['PVE_PERL_LIB']}"
        words = ["--lab", self.name, "exec", str(node), "--", "env", environment, *command]
        return subprocess.Popen(
            [LAB_COMMAND, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def run(self, node, *command):
        """Return a command's output, without the parts that depend on Perl's version or the log."""
        output, _ = self.start(node, *command).communicate(timeout=200)
        noise = re.compile(r" is experimental at |^setlogsock\(\)|^trying to acquire cfs lock")
        return "\n".join(line for line in output.splitlines() if not noise.search(line)).strip()

    def call(self, node, *words):
        return self.run(node, "perl", str(CALLS), *words)

    def program(self, node, module, *words):
        """Run one of Proxmox's commands: `pvecm` is PVE::CLI::pvecm."""
        program = f"use PVE::CLI::{module}; PVE::CLI::{module}->run_cli_handler();"
        return self.run(node, "perl", "-e", program, "--", *words)

    def eventually(self, node, expected, *command):
        """Wait until a command on a node prints this text, as broadcast data arrives late."""

        def check():
            assert self.run(node, *command) == expected, command

        eventually(check, within_s=WITHIN_S)


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(name, marks=[pytest.mark.needs("reference")] if theirs else [])
        for name, theirs in CLUSTERS.items()
    ],
)
def cluster(request):
    theirs = CLUSTERS[request.param]
    binaries = [f"--binary={node}={os.environ['PMXCFS_REFERENCE']}" for node in theirs]
    cluster = Cluster(request.param)
    try:
        up = cluster.lab("up", *binaries)
        assert up.returncode == 0, up.stdout + up.stderr
        nodes = [f"nodes/node{number}" for number in (1, 2, 3)]
        guests = [f"{node}/{kind}" for node in nodes for kind in ("qemu-server", "lxc")]
        for path in ("priv", "priv/lock", "ha", "nodes", *nodes, *guests):
            assert cluster.run(1, "mkdir", f"/etc/pve/{path}") == ""
        yield cluster
    finally:
        cluster.lab("down")


def test_lock_of_killed_holder_blocks_others_until_it_expires(cluster):
    assert cluster.call(1, "die-with-lock", "backup").startswith("held")
    died_s = time.monotonic()
    assert "got lock request timeout" in cluster.call(2, "lock", "backup", "3")
    assert cluster.call(3, "lock", "other", "5") == "granted"
    assert cluster.call(2, "lock", "backup", str(LOCK_LIFETIME_S + 30)) == "granted"
    assert time.monotonic() - died_s >= LOCK_LIFETIME_S


def test_a_daemon_of_another_node_sees_that_an_observed_file_changed(cluster):
    daemon = cluster.start(3, "perl", str(CALLS), "await-change", "user.cfg")
    assert daemon.stdout is not None
    with daemon, daemon.stdout:
        while "waiting" not in (line := daemon.stdout.readline()):
            assert line, "it ended at once"
        assert cluster.call(1, "write", "user.cfg", "user:root@pam:1:0::::::") == "written"
        assert "changed: user:root@pam:1:0::::::" in daemon.stdout.read()


def test_guests_move_between_nodes_using_proxmox_config_classes(cluster):
    assert cluster.call(1, "create-guest", "qemu", "100") == "created"
    assert cluster.call(2, "create-guest", "lxc", "101") == "created"
    assert cluster.call(3, "create-guest", "lxc", "100") == "VM 100 already exists on node 'node1'"
    assert cluster.call(1, "move-guest", "qemu", "100", "node3") == "moved"
    assert cluster.call(2, "move-guest", "lxc", "101", "node1") == "moved"
    for node in (1, 2, 3):
        assert cluster.call(node, "guests") == "100 qemu node3\n101 lxc node1"


def test_users_and_their_rights_are_the_same_on_all_nodes(cluster):
    assert cluster.program(1, "pveum", "user", "add", "ann@pve", "--comment", 'a "b", c') == ""
    assert cluster.program(2, "pveum", "role", "add", "Watcher", "--privs", "VM.Audit") == ""
    words = ("acl", "modify", "/vms/100", "--users", "ann@pve", "--roles", "Watcher")
    assert cluster.program(3, "pveum", *words) == ""
    acl = '[{"path":"/vms/100","propagate":1,"roleid":"Watcher","type":"user","ugid":"ann@pve"}]'
    for node in (1, 2, 3):
        assert cluster.program(node, "pveum", "acl", "list", "--output-format", "json") == acl


def test_pvecm_node_changes_reach_the_configuration_of_every_host(
    cluster,
):
    assert "node3" in cluster.program(2, "pvecm", "nodes")
    assert re.search(r"Quorate: +Yes", cluster.program(3, "pvecm", "status"))
    count = ("grep", "-c", "name: node", "/etc/corosync/corosync.conf")
    cluster.program(1, "pvecm", "addnode", "node4", "--nodeid", "4", "--link0", "10.97.0.4")
    for node in (1, 2, 3):
        cluster.eventually(node, "4", *count)
    cluster.program(2, "pvecm", "delnode", "node4")
    for node in (1, 2, 3):
        cluster.eventually(node, "3", *count)


def test_one_node_manages_high_availability_and_all_see_its_status(cluster):
    assert cluster.call(2, "ha-locks") == "manager 1 agent 1"
    assert cluster.call(1, "ha-locks") == "manager 0 agent 1"
    assert cluster.call(2, "ha-report") == "reported"
    for node in (1, 3):
        status = cluster.program(node, "ha_manager", "status")
        assert re.search(r"^quorum OK$", status, re.MULTILINE)
        assert re.search(r"^master node2 \(active", status, re.MULTILINE)
