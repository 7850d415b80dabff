"""Black-box tests that corosync's events reach every component of a daemon in a cluster.

Each test here fails if a single line is missing in the daemon's wiring. Those that need no cluster
are in tests/fuse/daemon/test_wiring.py.
"""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Capability, Service

from pmxcfs.core.storage.kept.past_file import PastFile
from tests.e2e.nodes import stopped
from tests.support.clock_jumps import ClockJumpDaemon

pytestmark = [
    pytest.mark.lab_has(Capability.NAMESPACES),
    pytest.mark.pmxcfs(nodes=2),
]

DAEMON = [Service.PMXCFS]
WITHIN_S = 30

ASK = """
import json, socket
with socket.socket(socket.AF_UNIX) as client:
    client.connect("/run/pve-cluster/control.sock")
    client.sendall(b'{"version": 1, "request": "status"}\\n')
    print(client.makefile().readline())
"""
"""A script that gets the status as `pmxcfs-ctl status --json` does.

It takes a tenth of the time, and does not query corosync.
"""

REFUSES_THE_STATUS_GROUP = """
#define _GNU_SOURCE
#include <corosync/cpg.h>
#include <dlfcn.h>
#include <string.h>

cs_error_t cpg_join(cpg_handle_t handle, const struct cpg_name *group) {
    __typeof__(cpg_join) *join = dlsym(dlopen("libcpg.so.4", RTLD_NOW), "cpg_join");
    return strcmp(group->value, "pve_kvstore_v1") ? join(handle, group) : CS_ERR_ACCESS;
}
"""


def status_of(lab, node):
    asked = lab.exec(node, lab.interpreter, "-I", "-S", "-c", ASK)
    assert asked.stdout.strip(), asked.stderr
    return json.loads(asked.stdout)["status"]


def restart(lab, node, **how):
    lab.stop(node, DAEMON)
    lab.start(node, DAEMON, **how)


@contextmanager
def token_timeout(lab, timeout_ms):
    """Change the token timeout at run time, because a long one slows corosync's startup."""

    def change(to_ms):
        for node in lab.plan.names:
            lab.run(node, "corosync-cmapctl", "-s", "totem.token", "u32", str(to_ms))

    change(timeout_ms)
    try:
        yield
    finally:
        change(lab.plan.options.token_ms)


def test_status_reports_an_error_only_for_the_failing_connection(pmxcfs_cluster, tmp_path):
    library = tmp_path / "refuse.so"
    build = ["gcc", "-shared", "-fPIC", "-o", library, "-x", "c", "-"]
    subprocess.run(build, input=REFUSES_THE_STATUS_GROUP, text=True, check=True)
    restart(pmxcfs_cluster, "node2", environment={"LD_PRELOAD": str(library)})

    def check():
        status = status_of(pmxcfs_cluster, "node2")
        assert status["writable"]
        assert [each["service"] for each in status["corosync"] if each["trouble"]] == ["status"]

    eventually(check, within_s=WITHIN_S)


def test_both_groups_report_the_name_of_the_awaited_node(pmxcfs_cluster):
    def check():
        waits = status_of(pmxcfs_cluster, "node1")["waits"]
        names = {wait["who"]: " ".join(wait["waits_for"]).partition(" (")[0] for wait in waits}
        assert (names.get("tree"), names.get("status")) == ("node2", "node2")

    with stopped(pmxcfs_cluster, "node2"):
        restart(pmxcfs_cluster, "node1")
        eventually(check, within_s=WITHIN_S)


def test_changes_count_as_unshared_until_another_node_has_them(pmxcfs_cluster):
    lab = pmxcfs_cluster

    def restart_alone():
        restart(lab, "node1", local=True)
        lab.wait(["node1"], alone=True)
        eventually(lambda: status_of(lab, "node1"))  # the mount can precede the control socket

    restart_alone()
    lab.run("node1", "mkdir", "/etc/pve/alone")
    assert status_of(lab, "node1")["unshared_since"] is not None
    restart(lab, "node1")
    lab.wait()
    assert status_of(lab, "node1")["unshared_since"] is None
    restart_alone()
    assert status_of(lab, "node1")["unshared_since"] is None


def test_a_clean_stop_stores_which_nodes_were_in_sync_and_which_were_absent(
    pmxcfs_cluster, tmp_path
):
    lab = pmxcfs_cluster

    def write_and_stop(name):
        """Return the record that node1 leaves in config.db.past."""
        lab.run("node1", "mkdir", f"/etc/pve/{name}")
        lab.stop("node1", DAEMON)
        stored = lab.run("node1", "cat", "/var/lib/pve-cluster/config.db.past")
        (tmp_path / "config.db.past").write_bytes(stored)
        return json.loads(PastFile(tmp_path / "config.db").read().partition(b"\n")[0])

    record = write_and_stop("shared")
    assert (record["is_open"], record["together"]) == (False, [2])

    lab.start("node1", DAEMON)
    lab.wait()
    lab.stop("node2", DAEMON)  # its corosync still provides the quorum
    record = write_and_stop("unshared")
    assert (record["is_open"], record["together"]) == (False, [])
    assert 2 in [node_id for node_id, *_ in record["left"]]


def test_change_timeout_follows_the_corosync_token_timeout(pmxcfs_cluster, tmp_path):
    """The daemon's clock is advanced, and its log then shows the timeout that it had set."""
    lab, leaping = pmxcfs_cluster, ClockJumpDaemon(tmp_path)

    def knows_the_nodes():
        return b'"nodelist"' in lab.exec("node1", "cat", "/etc/pve/.members").stdout

    def limit_s():
        leaping.leap()
        lab.quick_statuses(["node1"])  # the daemon reads its clock when it handles a request
        found = re.search(
            r"a change timed out.*waited_s=(\d+)", lab.logs("node1")["pmxcfs"].read_text()
        )
        assert found
        return int(found[1])

    with ThreadPoolExecutor() as pool, token_timeout(lab, 60_000):
        restart(lab, "node1", program=str(leaping.program))
        lab.wait()
        eventually(knows_the_nodes, within_s=WITHIN_S)  # they are read together with the timeouts
        with stopped(lab, "node2", service=Service.COROSYNC):
            pool.submit(lab.exec, "node1", "mkdir", "/etc/pve/late")
            assert eventually(limit_s, within_s=WITHIN_S) > 60
