"""Duration histograms and request counters."""

import itertools

import pytest

from pmxcfs.daemon.process.counters import BOUNDS_S, BUCKETS, SHORTEST_NS, Durations, RequestCounts


@pytest.mark.parametrize(
    ("duration_ns", "bucket"),
    [
        (0, 0),
        (SHORTEST_NS - 1, 0),
        (SHORTEST_NS, 1),
        (2 * SHORTEST_NS - 1, 1),
        (2 * SHORTEST_NS, 2),
        ((SHORTEST_NS << (BUCKETS - 1)) - 1, BUCKETS - 1),
        (SHORTEST_NS << (BUCKETS - 1), BUCKETS),
        (10**15, BUCKETS),
    ],
)
def test_duration_is_counted_in_its_bucket(duration_ns, bucket):
    durations = Durations()
    durations.note(duration_ns)
    assert [number for number, count in enumerate(durations.counts) if count] == [bucket]
    assert durations.total_ns == duration_ns


def test_bucket_bounds_are_in_seconds_and_double():
    assert len(BOUNDS_S) == BUCKETS
    assert BOUNDS_S[0] == SHORTEST_NS / 1e9
    assert all(later == 2 * earlier for earlier, later in itertools.pairwise(BOUNDS_S))


def test_only_failures_are_errors():
    requests = RequestCounts()
    requests.note("read", 10, 0)
    requests.note("read", 10, 5)
    assert sum(requests.durations["read"].counts) == 2
    assert requests.errors == {("read", 5): 1}
