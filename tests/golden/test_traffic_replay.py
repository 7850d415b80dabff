"""Replay of the traffic of three C daemons in a cluster under faults.

They left and rejoined, were isolated and killed, lost corosync, synchronised two different trees of
the same version, and broke a lock. `tests/e2e/c_daemon/test_recorded_traffic.py` makes new
recordings of this kind.
"""

from collections import Counter
from pathlib import Path

import pytest

from tests.support.recorded.recordings import (
    cluster_in,
    recordings_in,
    relive,
    relive_status,
    unpack,
)

ARCHIVE = Path(__file__).parent / "vectors/traffic.tar.xz"

SENT = {"NORMAL": 1246, "SYNC_START": 22, "STATE": 54, "UPDATE": 110, "UPDATE_COMPLETE": 22}
TOLD = {"NORMAL": 80, "SYNC_START": 22, "STATE": 54}
"""How many messages the ten processes sent in each group, by type; all of them are compared."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("traffic")
    unpack(ARCHIVE, path)
    return path


@pytest.fixture(scope="module")
def corosync_conf(folder):
    return (folder / "corosync.conf").read_bytes()


@pytest.fixture(scope="module")
def recordings(folder):
    return list(recordings_in(folder))


def test_sent_messages_and_final_trees_match_the_c_daemon(recordings, corosync_conf):
    sent = Counter()
    for recording in recordings:
        sent.update(relive(recording, corosync_conf))
    assert sent == SENT


def test_sent_status_messages_match_those_of_the_c_daemon(recordings, corosync_conf):
    told = Counter()
    for recording in recordings:
        told.update(relive_status(recording, cluster_in(corosync_conf)))
    assert told == TOLD
