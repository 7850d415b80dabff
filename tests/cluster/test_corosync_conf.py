"""A corosync.conf that reaches the hosts never stops the cluster, whatever mistake it has."""

import re
from itertools import count, islice

import pytest

from pmxcfs.core.corosync_conf.parser import Configuration, read, version_of
from pmxcfs.core.corosync_conf.rules import problems
from tests.support.editing_mistakes import slips

ACCEPTED, REFUSED = 3, 3
HOST_FILE = "/etc/corosync/corosync.conf"


@pytest.fixture
def good(corosyncs):
    """The valid configuration that all hosts have. It is restored after the test."""
    text = corosyncs.run(1, "cat", HOST_FILE)
    yield text
    for node_id in corosyncs.node_ids:
        corosyncs.run(node_id, "rm", HOST_FILE)  # otherwise its higher version would win
    restart_with(corosyncs, text)


def with_version(text, version):
    return re.sub(r"config_version: \d+", f"config_version: {version}", text)


def restart_with(corosyncs, text):
    for node_id in corosyncs.node_ids:
        assert corosyncs.publish(node_id, text, notify=False) == "WRITTEN"
    for node_id in corosyncs.node_ids:
        corosyncs.kill(node_id)
    for node_id in corosyncs.node_ids:
        corosyncs.start(node_id)
    for node_id in corosyncs.node_ids:
        corosyncs.await_ring(node_id, corosyncs.node_ids)


def test_all_nodes_restart_with_each_accepted_configuration(corosyncs, good):
    def is_of_interest(text):
        """Whether the configuration still has all nodes, and a version that can be published."""
        found = read(text.encode())
        return isinstance(found, Configuration) and found.version > 0 and len(found.nodes) == 3

    texts = (text for _, text in slips(good, seed=3) if not problems(text.encode()))
    versions = count(version_of(good.encode()) + 1)
    for text in islice(filter(is_of_interest, texts), ACCEPTED):
        restart_with(corosyncs, with_version(text, next(versions)))


def test_invalid_configuration_is_not_written(corosyncs):
    text = corosyncs.run(1, "cat", HOST_FILE)
    newer = with_version(text, version_of(text.encode()) + 1)
    bad = (slip for _, slip in slips(newer, seed=3) if problems(slip.encode()))
    for slip in islice(bad, REFUSED):
        assert corosyncs.publish(1, slip, notify=True) == "BROKEN"
    assert corosyncs.run(1, "cat", HOST_FILE) == text
