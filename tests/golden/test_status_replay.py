"""Replay of the recorded status group: our messages and status files match the C daemon's.

See `replay_status` for the method, and for the parts that are not deterministic.
"""

import json
from collections import Counter

import pytest

from pmxcfs.daemon import virtual_files
from tests.golden.status_recordings import (
    CLUSTER,
    JSON,
    NOT_JSON,
    VECTORS,
    lives_of,
    original,
)
from tests.support.recorded.replay_status import StatusProcess

SENT = {
    1: {"NORMAL": 42, "SYNC_START": 13, "STATE": 13},
    2: {"NORMAL": 14, "SYNC_START": 1, "STATE": 13},
    3: {"NORMAL": 14, "STATE": 8},
}
"""How many messages each node sent, by type; all of them are compared."""


VIEWS = [
    ("01", 1, "02"),
    ("02", 2, "03"),
    ("08-node1", 1, "09"),
    ("08-node2", 2, "09"),
    ("10-node3", 3, "11"),
    ("13-node1", 1, "14"),
    ("13-node2", 2, "14"),
    ("13-node3", 3, "14"),
]
"""The recorded views, each with its node and the first step after its recording."""


@pytest.mark.parametrize("node", [1, 2, 3])
def test_sent_status_messages_match_those_of_the_c_daemon(node):
    sent = Counter()
    for life in lives_of(node):
        process = StatusProcess(life, CLUSTER, original)
        process.relive()
        sent += process.sent
    assert sent == SENT[node]


@pytest.mark.parametrize(("view", "node", "next_step"), VIEWS)
def test_status_files_match_those_of_the_c_daemon(view, node, next_step):
    shown = json.loads((VECTORS / f"views/{view}.json").read_text())["special"]
    recorded = {name: text.encode() for name, text in shown.items()}
    process = StatusProcess(next(lives_of(node)), CLUSTER, original)
    process.relive(until=next_step)
    status = process.node.status
    status.membership.is_quorate = True  # the C daemon does not count this change

    assert virtual_files.members_text(status) == recorded[".members"]
    assert virtual_files.clusterlog_text(status) == recorded[".clusterlog"].replace(NOT_JSON, JSON)
    metrics = virtual_files.rrd_text(status, process.now_s)
    assert sorted(metrics.splitlines()) == sorted(recorded[".rrd"].rstrip(b"\0").splitlines())
    assert status_part(process.version_text()) == status_part(recorded[".version"])


def test_recorded_cluster_log_is_rendered_as_valid_json():
    process = StatusProcess(next(lives_of(1)), CLUSTER, original)
    process.relive(until="14")
    messages = [
        entry["msg"]
        for entry in json.loads(virtual_files.clusterlog_text(process.node.status))["data"]
        if entry["tag"] in ("pveproxy", "tag") and not entry["msg"].startswith("L")
    ]
    assert messages == ["utf8 ä€ end", 'quote " back\\ tab#009 nl#010 end']


def status_part(text):
    """Return start time, clinfo, and what follows the observed files."""
    start, clinfo = text.splitlines()[1:3]
    return [start, clinfo, text.partition(b'"kvstore"')[2]]
