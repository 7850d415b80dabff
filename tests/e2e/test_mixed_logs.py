"""When packets are lost, our daemon logs the phrases that scripts look for in the C daemon's log.

The loss is total, so that corosync's queue fills up while it waits for the token. Under random loss
the counts differ: unlike the C daemon, ours holds back status values during a synchronisation.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.links import LinkQuality
from pmxcfs_lab.provider import Capability

from .nodes import PYTHON

pytestmark = [
    pytest.mark.needs("reference"),
    pytest.mark.thorough,
    pytest.mark.lab_has(Capability.NAMESPACES),
]

OURS, THEIRS = "node1", "node2"
RETRY, LOST_QUORUM = "cpg_send_message retry", "node lost quorum"
WITHIN_S = 75 * PATIENCE

PUBLISH = """
import contextlib, os, time
from pmxcfs_lab.ipc_client import SET_STATUS, IpcConnection
connection = IpcConnection()
while not os.path.exists("/run/enough"):
    with contextlib.suppress(TimeoutError):  # the C daemon does not answer while it retries
        connection.ask(SET_STATUS, b"kv/beat".ljust(256, bytes(1)) + b"1" * 30000)
    time.sleep(0.01)
"""


def test_packet_loss_is_logged_in_the_c_daemons_words(pmxcfs_clusters):
    binaries = {THEIRS: os.environ["PMXCFS_REFERENCE"]}
    lab = pmxcfs_clusters.make(3, binaries=binaries, switch=True, token_ms=10000)

    def counts(phrase):
        return {node: lab.logs(node)["pmxcfs"].read_text().count(phrase) for node in (OURS, THEIRS)}

    def has_lost_quorum():
        assert all(counts(LOST_QUORUM).values()), counts(LOST_QUORUM)

    with ThreadPoolExecutor() as threads:
        publishers = [
            threads.submit(lab.run, node, PYTHON, "-c", PUBLISH, timeout_s=4 * WITHIN_S)
            for node in (OURS, THEIRS)
        ]
        try:
            Active(lab).inject(LinkQuality(loss=1.0))
            eventually(has_lost_quorum, within_s=WITHIN_S)
        finally:
            for node in (OURS, THEIRS):
                lab.run(node, "touch", "/run/enough")
            Active(lab).heal_all(waits=False)
            for publisher in publishers:
                publisher.result()
    retries = counts(RETRY)
    assert retries[THEIRS]
    assert retries[OURS] >= max(3, retries[THEIRS] / 2)
