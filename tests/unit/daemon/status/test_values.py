"""Published values, metrics, and the version counter of the membership."""

from errno import EFBIG, ENOMEM

import pytest

from pmxcfs.core.errors import OperationError, ProtocolError
from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.status.state import EARLY_KEYS_MAX, ClusterInfo, ClusterNode, ClusterStatus
from pmxcfs.daemon.status.values import (
    KEYS_MAX,
    TABLE_BYTES_MAX,
    VALUE_BYTES_MAX,
    Metrics,
    Update,
    Value,
    decode_update,
    encode_update,
)

NOW_S = 1_700_000_000
ONE, TWO, THREE = (NodeId(number) for number in (1, 2, 3))


def cluster(*node_ids):
    return ClusterInfo("clu", 1, tuple(ClusterNode(number, f"node{number}") for number in node_ids))


@pytest.fixture
def status():
    made = ClusterStatus("node1", ip="10.0.0.1")
    made.learn_nodes(cluster(ONE, TWO))
    return made


def test_value_version_counts_its_updates(status):
    for data in (b"a", b"b", b"b"):
        status.publish(b"kv/x", data, NOW_S)
        status.receive(TWO, Update(b"kv/x", data), NOW_S)
    table = status.values.get(TWO)
    assert table.values == status.own_values.values == {b"kv/x": Value(b"b", 2)}


def test_empty_value_removes_the_key_and_resets_its_version(status):
    for data in (b"a", b"b", b"", b"c"):
        status.publish(b"kv/x", data, NOW_S)
    assert status.own_values.values == {b"kv/x": Value(b"c", 0)}


def test_a_node_that_leaves_the_cluster_loses_its_values(status):
    status.receive(TWO, Update(b"kv/x", b"a"), NOW_S)
    status.learn_online({ONE})
    status.learn_nodes(cluster(ONE, TWO, THREE))
    assert status.values.get(TWO) is not None, "it is only offline"
    status.learn_nodes(cluster(ONE, THREE))
    status.learn_nodes(cluster(ONE, TWO, THREE))
    assert status.values.get(TWO) is None


def test_values_received_before_the_node_is_configured_are_kept(status):
    status.learn_online({ONE, THREE})
    status.receive(THREE, Update(b"nodeip", b"10.0.0.3\0"), NOW_S)
    status.receive(THREE, Update(b"kv/x", b"a"), NOW_S)
    assert status.values.get(THREE) is None
    status.learn_nodes(cluster(ONE, TWO, THREE))
    assert status.membership.ip_of("node3") == b"10.0.0.3"
    assert status.values.get(THREE) is not None


def test_full_buffer_of_an_unconfigured_node_still_takes_newer_values(status):
    status.learn_online({ONE, THREE})
    status.receive(THREE, Update(b"nodeip", b"10.0.0.9\0"), NOW_S)
    for number in range(EARLY_KEYS_MAX):
        status.receive(THREE, Update(b"kv/%d" % number, b"a"), NOW_S)
    status.receive(THREE, Update(b"nodeip", b"10.0.0.3\0"), NOW_S)
    status.learn_nodes(cluster(ONE, TWO, THREE))
    assert status.membership.ip_of("node3") == b"10.0.0.3"


def test_values_of_an_unknown_node_are_dropped_when_it_leaves(status):
    status.receive(THREE, Update(b"kv/x", b"a"), NOW_S)
    status.learn_online({ONE})
    status.learn_nodes(cluster(ONE, TWO, THREE))
    assert status.values.get(THREE) is None


def test_a_value_above_the_limit_is_refused(status):
    status.publish(b"kv/x", bytes(VALUE_BYTES_MAX), NOW_S)
    with pytest.raises(OperationError) as refusal:
        status.publish(b"kv/y", bytes(VALUE_BYTES_MAX + 1), NOW_S)
    assert refusal.value.errno == EFBIG
    with pytest.raises(ProtocolError):
        status.receive(TWO, Update(b"kv/y", bytes(VALUE_BYTES_MAX + 1)), NOW_S)
    assert list(status.own_values.values) == [b"kv/x"]


def test_long_key_is_truncated(status):
    update = status.publish(b"k" * 300, b"v", NOW_S)
    assert update.key == b"k" * 255
    assert decode_update(encode_update(update)[1]) == update


@pytest.mark.parametrize("payload", [b"", b"k\0", b"k" * 256 + b"value", b"k" + bytes(254)])
def test_update_with_an_incomplete_key_is_refused(payload):
    with pytest.raises(ProtocolError):
        decode_update(payload)


def test_bytes_after_the_key_terminator_are_ignored():
    assert decode_update(b"k\0" + b"\xee" * 254 + b"v") == Update(b"k", b"v")


@pytest.mark.parametrize("value", [b"", b"10.0.0.2", b"1" * 255 + b"\0"])
@pytest.mark.parametrize("is_early", [False, True])
def test_a_bad_address_is_refused(status, value, is_early):
    with pytest.raises(ProtocolError):
        status.receive(THREE if is_early else TWO, Update(b"nodeip", value), NOW_S)
    with pytest.raises(OperationError) as refusal:
        status.publish(b"nodeip", value, NOW_S)
    assert refusal.value.errno == ENOMEM
    status.learn_nodes(cluster(ONE, TWO, THREE))
    assert status.membership.ip_of("node1") == b"10.0.0.1"


def test_membership_version_increases_only_if_an_address_changes(status):
    before = status.membership.version
    for _ in range(2):
        status.receive(TWO, Update(b"nodeip", b"10.0.0.2\0"), NOW_S)
        status.publish(b"nodeip", b"10.0.0.1\0", NOW_S)
    assert status.membership.version == before + 1


def test_initial_membership_version_of_a_single_node_is_3():
    status = ClusterStatus("node1", ip="10.0.0.1")
    status.learn_nodes(cluster(ONE))
    status.learn_online({ONE})
    assert status.membership.version == 3


def test_an_address_is_kept_by_name(status):
    status.receive(TWO, Update(b"nodeip", b"10.0.0.2\0"), NOW_S)
    status.learn_nodes(cluster(ONE))
    status.learn_nodes(cluster(ONE, TWO))
    assert status.membership.ip_of("node2") == b"10.0.0.2"


def test_old_metrics_are_no_longer_shown():
    metrics = Metrics()
    metrics.receive(b"old", b"1\0", NOW_S)
    metrics.receive(b"new", b"2:U\0", NOW_S + 1)
    assert metrics.dump(NOW_S + 300).text == b"old:1\nnew:2:U\n"
    assert metrics.dump(NOW_S + 301).text == b"old:1\nnew:2:U\n", "as it was a second ago"
    assert metrics.dump(NOW_S + 302).text == b""


def test_metrics_are_shown_at_once_after_the_clock_stepped_back():
    metrics = Metrics()
    assert metrics.dump(NOW_S).is_new
    assert not metrics.dump(NOW_S + 1).is_new
    metrics.receive(b"k", b"1\0", NOW_S - 100)
    assert metrics.dump(NOW_S - 100).text == b"k:1\n"


@pytest.mark.parametrize("value", [b"", b"1:2", b"1" * 4095 + b"\0"])
def test_bad_metrics_are_refused(status, value):
    with pytest.raises(ProtocolError):
        status.receive(TWO, Update(b"rrd/k", value), NOW_S)
    with pytest.raises(OperationError) as refusal:
        status.publish(b"rrd/k", value, NOW_S)
    assert refusal.value.errno == ENOMEM
    assert status.metrics.dump(NOW_S).text == b""


def test_metrics_of_an_unknown_node_are_dropped(status):
    assert not status.receive(THREE, Update(b"rrd/k", b"1\0"), NOW_S)
    assert status.receive(TWO, Update(b"rrd/l", b"2\0"), NOW_S)
    assert status.metrics.dump(NOW_S).text == b"l:2\n"


def test_number_of_keys_per_node_is_limited(status):
    for number in range(KEYS_MAX):
        status.receive(TWO, Update(b"kv/%d" % number, b"a"), NOW_S)
    with pytest.raises(
        ProtocolError, match=r"node 2 exceeds the limit for status values: .* has 1024 keys"
    ):
        status.receive(TWO, Update(b"kv/more", b"a"), NOW_S)
    status.receive(TWO, Update(b"kv/0", b"bb"), NOW_S)
    status.receive(TWO, Update(b"kv/1", b""), NOW_S)
    status.receive(TWO, Update(b"kv/more", b"a"), NOW_S)
    table = status.values.get(TWO)
    assert (len(table.values), table.values[b"kv/0"].data) == (KEYS_MAX, b"bb")


def test_bytes_of_values_per_node_are_limited(status):
    whole = bytes(VALUE_BYTES_MAX)
    for number in range(TABLE_BYTES_MAX // (VALUE_BYTES_MAX + 4)):
        status.receive(TWO, Update(b"%04d" % number, whole), NOW_S)
    with pytest.raises(ProtocolError, match="exceeds the limit for status values"):
        status.receive(TWO, Update(b"more", whole), NOW_S)
    status.receive(TWO, Update(b"more", b"a"), NOW_S)
    with pytest.raises(ProtocolError, match="exceeds the limit for status values"):
        status.receive(TWO, Update(b"more", whole), NOW_S)
    status.receive(TWO, Update(b"0000", b"a"), NOW_S)
    status.receive(TWO, Update(b"more", whole), NOW_S)
    table = status.values.get(TWO)
    kept_bytes = sum(len(key) + len(value.data) for key, value in table.values.items())
    assert TABLE_BYTES_MAX - VALUE_BYTES_MAX < kept_bytes <= TABLE_BYTES_MAX


def test_excess_metric_keys_are_refused_until_old_ones_expire(monkeypatch):
    monkeypatch.setattr("pmxcfs.daemon.status.values.SAMPLES_MAX", 3)
    metrics = Metrics()
    for number in range(3):
        metrics.receive(b"%d" % number, b"1\0", NOW_S)
    metrics.receive(b"0", b"2\0", NOW_S)
    with pytest.raises(ProtocolError, match="already 3 keys"):
        metrics.receive(b"3", b"1\0", NOW_S + 300)
    metrics.receive(b"3", b"1\0", NOW_S + 301)
    assert metrics.dump(NOW_S + 301).text == b"3:1\n"
