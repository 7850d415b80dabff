"""`cluster edit` rolls back a corosync.conf that another node's corosync cannot load."""

import re

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually

pytestmark = pytest.mark.lab_has("namespaces")

TREE_FILE, HOST_FILE = "/etc/pve/corosync.conf", "/etc/corosync/corosync.conf"

IMPATIENT_CTL = f"""
from pmxcfs.tools import ctl as command_line
from pmxcfs.tools.cluster import conf_update
conf_update.LOAD_TIMEOUT_S = {4 * PATIENCE}
command_line.main()
"""
"""pmxcfs-ctl with a shorter timeout for the reload."""


def settings(lab, node, path):
    return lab.run(node, "grep", "-v", "config_version", path)


def test_an_edit_that_one_node_cannot_load_is_rolled_back_on_all_nodes(pmxcfs_cluster):
    lab = pmxcfs_cluster
    before = settings(lab, "node1", TREE_FILE)
    for node in ("node1", "node2"):
        lab.run(node, "mkdir", "/var/log/partial")  # the log directory is missing on node3
    script = (
        r"/to_logfile:/d; /logfile:/d; /^logging/a to_logfile: yes\nlogfile: /var/log/partial/log"
    )
    edited = lab.run("node1", "sed", script, TREE_FILE)
    command = (
        lab.interpreter,
        "-P",
        "-c",
        IMPATIENT_CTL,
        "cluster",
        "edit",
        "--file",
        "-",
        "--yes",
    )

    ended = lab.exec("node1", *command, stdin=edited, timeout_s=180 * PATIENCE)

    output = (ended.stdout + ended.stderr).decode()
    assert ended.exit_status == 1, output
    assert "+logfile: /var/log/partial/log" in output
    assert re.search(r"has not loaded [^:]*node3", " ".join(output.split())), output

    def is_rolled_back():
        for node in lab.plan.names:
            assert settings(lab, node, TREE_FILE) == settings(lab, node, HOST_FILE) == before

    eventually(is_rolled_back, within_s=20)
    lab.run("node3", "touch", "/etc/pve/still-writable")
