"""When packets are lost, our daemon logs the phrases that scripts look for in the C daemon's log.

Each phrase has its own test, since libqb drops a line of the C daemon while another of its threads
is logging, and the retries end at the moment when quorum is lost.
"""

import os
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.links import LinkQuality
from pmxcfs_lab.provider import Capability

from tests.e2e.nodes import PYTHON

pytestmark = [
    pytest.mark.needs("reference"),
    pytest.mark.tier("release"),
    pytest.mark.lab_has(Capability.NAMESPACES),
]

OURS, THEIRS = "node1", "node2"
WITHIN_S = 90 * PATIENCE

PUBLISH = """
import contextlib, os, time
from pmxcfs_lab.ipc_client import SET_STATUS, IpcConnection
connection = IpcConnection()
while not os.path.exists("/run/enough"):
    with contextlib.suppress(TimeoutError):  # the C daemon does not answer while it retries
        connection.ask(SET_STATUS, b"kv/beat".ljust(256, bytes(1)) + b"1" * 30000)
    time.sleep(0.01)
"""


def mixed_cluster(clusters, **options):
    return clusters.make(3, binaries={THEIRS: os.environ["PMXCFS_REFERENCE"]}, **options)


def test_lost_quorum_is_logged_in_the_c_daemons_words(pmxcfs_clusters):
    lab = mixed_cluster(pmxcfs_clusters)
    lab.mark_logs()
    lab.partition(OURS, THEIRS, "node3")
    for node in (OURS, THEIRS):
        assert lab.wait_for_log(node, "lost quorum").endswith("[status] notice: node lost quorum")


def test_refused_messages_are_logged_in_the_c_daemons_words(pmxcfs_clusters):
    """The loss is total, so that corosync's queue fills up while it waits for the token.

    Under random loss the counts differ: unlike the C daemon, ours holds back status values during
    a synchronisation.
    """
    lab = mixed_cluster(pmxcfs_clusters, switch=True, token_ms=40000)

    def both_have_counted():
        for node in (OURS, THEIRS):
            log = lab.logs(node)["pmxcfs"].read_text()
            counts = re.findall(r"\[status\] notice: cpg_send_message retry (\d+)$", log, re.M)
            assert {"10", "20", "30"} <= set(counts), (node, counts)

    with ThreadPoolExecutor() as threads:
        publishers = [
            threads.submit(lab.run, node, PYTHON, "-c", PUBLISH, timeout_s=4 * WITHIN_S)
            for node in (OURS, THEIRS)
        ]
        try:
            Active(lab).inject(LinkQuality(loss=1.0))
            eventually(both_have_counted, within_s=WITHIN_S)
        finally:
            for node in (OURS, THEIRS):
                lab.run(node, "touch", "/run/enough")
            Active(lab).heal_all(waits=False)
            for publisher in publishers:
                publisher.result()
