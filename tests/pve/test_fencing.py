"""Proxmox's HA daemons keep feeding their watchdog while pmxcfs is restarted under them."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service

pytestmark = pytest.mark.needs("root", "fuse", "corosync", "perl")

CALLS = Path(__file__).with_name("calls.pl")
NODES = ("node1", "node2", "node3")
FENCE_S = 60
"""The time without a heartbeat after which watchdog-mux lets the node be reset."""

PREPARE = """
mkdir -p /run/lock/pve-manager /run/lock/qemu-server /var/log/pve/tasks /run/fed
cd /etc/pve; mkdir -p priv/lock ha nodes/$(hostname)/qemu-server
echo 'memory: 64' >nodes/$(hostname)/qemu-server/10$1.conf
printf 'vm: 10%s\\n\\tstate started\\n\\tmax_relocate 0\\n\\n' $1 >>ha/resources.cfg
"""
WATCHDOG = """
import socketserver, time
class Client(socketserver.BaseRequestHandler):
    def handle(self):
        with open(f"/run/fed/{time.monotonic()}", "w", buffering=1) as times:
            while self.request.recv(1) == b"\\0":
                print(time.monotonic(), file=times)
socketserver.ThreadingUnixStreamServer("/run/watchdog-mux.sock", Client).serve_forever()
"""
"""A script that replaces watchdog-mux, and records when each client feeds the watchdog."""


@pytest.fixture
def lab():
    lab = open_lab(f"pve-fencing-{os.getpid()}", lambda text: None)
    try:
        lab.up(make_plan(lab.name, len(NODES), {}))
        perl = ("env", f"PERL5LIB={os.environ['PVE_PERL_LIB']}", "perl", str(CALLS), "ha-daemon")
        for number, node in enumerate(NODES, 1):
            lab.run(node, "sh", "-c", PREPARE, "-", str(number))
            lab.trees_are_equal()
            for program in ((sys.executable, "-c", WATCHDOG), (*perl, "CRM"), (*perl, "LRM")):
                lab.run(node, "sh", "-c", 'setsid "$@" >>/run/ha.log 2>&1 &', "-", *program)
        yield lab
        for node in NODES:  # pytest shows it after a failure
            print(node, lab.run(node, "cat", "/run/ha.log").decode())
    finally:
        lab.down()


def feedings(lab):
    """Return the times at which each client has fed its watchdog."""
    listing = "for file in /run/fed/*; do [ ! -s $file ] || echo $(cat $file); done"
    lines = [line for node in NODES for line in lab.run(node, "sh", "-c", listing).splitlines()]
    return [[float(word) for word in line.split()] for line in lines]


def wait_until_all_have_fed(lab):
    """Wait for the agents of all nodes and one manager."""
    began_s = time.monotonic()

    def have_fed():
        count = sum(times[-1] > began_s for times in feedings(lab))
        assert count == len(NODES) + 1, lab.run("node1", "cat", "/run/ha.log")

    eventually(have_fed, within_s=2 * FENCE_S, every_s=1)


def restart(lab, node):
    lab.stop(node, [Service.PMXCFS])
    lab.start(node)


def test_no_node_is_fenced_by_a_restart_of_its_daemon(lab):
    wait_until_all_have_fed(lab)
    with ThreadPoolExecutor(len(NODES)) as pool:
        list(pool.map(lambda node: restart(lab, node), NODES))
    wait_until_all_have_fed(lab)

    lab.stop("node3", [Service.PMXCFS])  # causes the longest startup wait on the other nodes
    for node in NODES[:2]:
        restart(lab, node)
    lab.run("node1", "sh", "-c", "until touch /etc/pve/written; do sleep 0.1; done")
    lab.start("node3")
    wait_until_all_have_fed(lab)

    # A manager that misses its lock disarms its watchdog, and opens a new one later.
    assert max(b - a for times in feedings(lab) for a, b in pairwise(times)) < FENCE_S
