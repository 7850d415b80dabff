"""A whole cluster shuts down node by node on slow disks, and keeps each acknowledged save.

The C daemon takes the same steps, as a control.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest
from pmxcfs_lab.provider import Capability, Service

from bench.slow_disk import SlowDisk
from tests.e2e.mixture import NAMES
from tests.e2e.nodes import end
from tests.support.stop_timeout import StopTimeout

pytestmark = [pytest.mark.tier("release"), pytest.mark.lab_has(Capability.NAMESPACES)]

DAEMONS = ["python", pytest.param("c", marks=pytest.mark.needs("reference"))]
DATABASE = "/var/lib/pve-cluster/config.db"


class Scene:
    """Three nodes whose syncs can be delayed, each with systemd's stop timeout."""

    def __init__(self, lab, disk, timeouts):
        self.lab, self.disk, self.saved = lab, disk, set()
        self._timeouts = timeouts
        for node in NAMES:
            end(lab, node, [Service.PMXCFS])
        for node in NAMES:
            environment = disk.environment | timeouts[node].environment
            lab.start(node, [Service.PMXCFS], environment=environment)
        lab.wait()
        self.save("node1", "early")  # the C daemon syncs its new write-ahead log

    def save(self, node, name):
        self.lab.write(node, f"/etc/pve/{name}", name)
        self.saved.add(name)

    def stop_daemon(self, node):
        def has_ended():
            return self.lab.services(node)["pmxcfs"]["pid"] is None

        self.lab.signal(node, [Service.PMXCFS], "SIGTERM")
        if not self._timeouts[node].wait(has_ended):
            self.lab.kill(node, [Service.PMXCFS])

    def shut_down(self, node):
        """Stop both services, and empty the run directory. A shutdown flushes unsynced writes."""
        self.stop_daemon(node)
        self.lab.stop(node)
        self.lab.run(node, "sh", "-c", "rm -f /run/pve-cluster/config.db-spool*")

    def names_without_wal(self, node):
        script = f"cp {DATABASE} /run/alone.db; sqlite3 /run/alone.db 'SELECT name FROM tree'"
        return {*self.lab.run(node, "sh", "-c", script).decode().split()}

    def boot_and_check(self):
        self.disk.take(0)
        for node in NAMES:
            self.lab.start(node)
        self.lab.wait()
        for node in NAMES:
            for name in self.saved:
                assert self.lab.exec(node, "cat", f"/etc/pve/{name}").stdout == name.encode()
            assert b"-redo." not in self.lab.run(node, "ls", "/var/lib/pve-cluster")


@pytest.fixture(params=DAEMONS)
def scene(request, pmxcfs_clusters, tmp_path_factory):
    folder = tmp_path_factory.mktemp("stop")
    binaries = dict.fromkeys(NAMES, os.environ["PMXCFS_REFERENCE"]) if request.param == "c" else {}
    with ExitStack() as stack:
        timeouts = {
            each: stack.enter_context(closing(StopTimeout(folder / each))) for each in NAMES
        }
        disk = SlowDisk(folder)
        lab = pmxcfs_clusters.make(3, binaries=binaries)
        stack.callback(pmxcfs_clusters.remove, lab)
        stack.callback(partial(disk.take, 0))
        yield Scene(lab, disk, timeouts)


@pytest.mark.parametrize("sync_s", [1, 7, 15, 60])
def test_a_save_after_the_first_node_has_left_survives(scene, sync_s):
    scene.disk.take(1000 * sync_s)
    scene.save("node1", "first")
    scene.shut_down("node1")
    scene.save("node2", "second")
    with ThreadPoolExecutor() as pool:
        list(pool.map(scene.shut_down, NAMES[1:]))
    scene.boot_and_check()


@pytest.mark.parametrize("sync_s", [7, 60])
def test_a_save_of_the_last_daemon_survives(scene, sync_s):
    scene.disk.take(1000 * sync_s)
    with ThreadPoolExecutor() as pool:
        list(pool.map(scene.stop_daemon, NAMES[:2]))
    scene.save("node3", "last")
    for node in reversed(NAMES):
        scene.shut_down(node)
    scene.boot_and_check()


def test_saves_go_on_while_they_interrupt_slow_checkpoints(scene):
    scene.disk.take(9000)
    for number in range(8):  # each pause begins a checkpoint, and the next save falls into it
        began_s = time.monotonic()
        scene.save("node1", f"save{number}")
        assert time.monotonic() - began_s < 5
        time.sleep(10)
    scene.disk.take(0)


def test_a_full_log_makes_saves_wait_for_syncs_and_with_the_c_daemon_locks_too(scene, request):
    def duration_s(script):
        began_s = time.monotonic()
        status = scene.lab.exec("node1", "sh", "-c", script, timeout_s=200).exit_status
        return time.monotonic() - began_s, status

    def save_until_one_waits():
        save = "dd if=/dev/urandom of=/etc/pve/large bs=100k count=1"
        return any(duration_s(save)[0] > 15 for _ in range(100))

    scene.lab.run("node1", "mkdir", "-p", "/etc/pve/priv/lock/ha")
    scene.disk.take(20_000)
    renewals = []
    with ThreadPoolExecutor() as pool:
        has_waited = pool.submit(save_until_one_waits)
        while not has_waited.done():
            renewals.append(duration_s("touch /etc/pve/priv/lock/ha"))
            time.sleep(1)
    assert has_waited.result()
    assert not any(status for _, status in renewals)
    print("the longest renewal:", max(renewals)[0])
    assert (max(renewals)[0] > 15) == (request.node.callspec.params["scene"] == "c")


def test_a_stop_during_a_checkpoint_leaves_a_complete_database_file(scene):
    scene.disk.take(7000)
    scene.save("node1", "first")
    time.sleep(9)  # a checkpoint begins after 8 s
    scene.save("node1", "second")
    scene.shut_down("node1")
    assert scene.saved <= scene.names_without_wal("node1")
