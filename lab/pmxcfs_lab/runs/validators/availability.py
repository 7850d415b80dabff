"""The validator for availability: one sick node does not keep the others from renewing locks.

The promise only holds while corosync is quorate and stable. That is taken from corosync's own ring
ids, and not from the daemon, which could otherwise excuse itself.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from math import inf
from operator import attrgetter

from pmxcfs_lab.runs.durability import (
    NOTICED_AFTER_S,
    PARTIAL_PARTITIONS,
    PARTITIONS,
    SPLIT_BRAIN,
    LossRules,
)
from pmxcfs_lab.runs.renewing import RENEW
from pmxcfs_lab.runs.run_data import (
    Call,
    FaultInterval,
    Finding,
    Interval,
    Recording,
    grouped,
    renewal_gaps,
)
from pmxcfs_lab.runs.run_format import Observation

RENEWED_WITHIN_S = 10.0

STALLS = frozenset({"disk_stall", "slow_syncs", "root_freeze", "cold_cache"})
STALL_TOLERATED_S = 300.0
"""The faults that do not even stop their own node, and for how long."""

UNSTABLE = PARTIAL_PARTITIONS | {"link_quality"}
"""Fault kinds during which corosync may deliver nothing, although it still shows its old ring."""


def renewals(recording: Recording, finding: Finding) -> None:
    """While corosync is quorate and stable, a healthy node renews its lock within 10 s.

    So does a node with a stalled disk.
    """
    attempts = recording.calls_named(RENEW)
    rules = LossRules(recording)
    stalls = recording.stalls

    def running_s(part: Interval) -> float:
        return part.length_s - stalls.stalled_s(part.began_s, part.ended_s)

    for calls in grouped(attempts, attrgetter("client")).values():
        node = calls[0].node
        limit_s = RENEWED_WITHIN_S + float(calls[0].value)  # plus the client's own pause
        own = (call.ended_s for call in recording.calls if call.client == calls[0].client)
        excuses = list(_excuses(recording, node, rules))
        for gap in renewal_gaps(calls, min(max(own), recording.final.t))[node]:
            if gap.length_s > limit_s:
                lost = _without_lock(recording, calls, gap, rules)
                parts = _remainders(gap, [*excuses, *lost])
                too_long = [part for part in parts if part.length_s > limit_s]
                if not too_long:
                    finding.excused += 1
                    continue
                worst = max(too_long, key=running_s)
                words = (
                    f"{node} did not renew its lock for {gap.length_s:.1f} s, although it was "
                    f"healthy and corosync was stable for {worst.length_s:.1f} s of that time"
                )
                stalled_s = stalls.explaining_s(worst.began_s, worst.ended_s, limit_s)
                finding.violated(worst.began_s + limit_s, words, node, stalled_s=stalled_s)
            finding.examined += 1


def _excuses(recording: Recording, node: str, rules: LossRules) -> Iterator[Interval]:
    """Yield the intervals in which nothing is promised to a node."""
    samples = [sample for sample in recording.observations if sample.node == node]
    yield from _without_stable_ring(samples)
    for span in recording.spans:
        if _may_stop_all(span) or any(map(span.affects, rules.c_daemons)):
            yield span
        if span.kind in {*STALLS, "disk_slow"} and span.affects(node):
            if span.length_s > STALL_TOLERATED_S:
                yield Interval(span.began_s + STALL_TOLERATED_S, span.ended_s)
        elif span.kind not in PARTITIONS and span.affects(node):
            mounted = (one.t for one in samples if one.t > span.ended_s and one.up.get("pmxcfs"))
            yield Interval(span.began_s, next(mounted, inf))


def _may_stop_all(span: FaultInterval) -> bool:
    # systemd replaces a hung daemon after 20 s, so the bound is 30 s on a real host. The lab keeps
    # systemd from that, and the 10 s begin when the hang ends.
    is_hung = span.kind == "hang" and span.fault.get("service") == "pmxcfs"
    return is_hung or span.kind in {*UNSTABLE, "stale_winner"}  # which stops unnamed nodes too


def _without_stable_ring(samples: Sequence[Observation]) -> Iterator[Interval]:
    """Yield the intervals between a node's quorate rings. A ring fails before corosync notices."""
    ended_s = -inf
    for ring, group in groupby(samples, attrgetter("ring")):
        seen = list(group)
        if ring is not None:
            yield Interval(ended_s, seen[0].t)
            ended_s = inf if seen[-1] is samples[-1] else seen[-1].t - NOTICED_AFTER_S
    yield Interval(ended_s, inf)


def _without_lock(
    recording: Recording, calls: Sequence[Call], gap: Interval, rules: LossRules
) -> Iterator[Interval]:
    """Yield the rest of a gap from when the lock itself was gone or expired, if it was allowed to.

    The client then waits for up to two minutes, as HA would, if its host had not been reset.
    """
    may_be_lost = not rules.must_survive(calls[0]) or any(
        span.kind in SPLIT_BRAIN and span.began_s < gap.ended_s for span in recording.spans
    )
    for call in calls:
        is_gone = call.errno == "EEXIST" or (call.errno == "ENOENT" and may_be_lost)
        if is_gone and gap.overlaps(call.began_s, call.began_s):
            yield Interval(call.ended_s, gap.ended_s)


def _remainders(whole: Interval, parts: Iterable[Interval]) -> Iterator[Interval]:
    """Yield what is left of an interval without these parts. Some results may be empty."""
    at_s = whole.began_s
    for part in sorted(parts, key=attrgetter("began_s")):
        if part.overlaps(at_s, whole.ended_s):
            yield Interval(at_s, max(at_s, part.began_s))
            at_s = min(part.ended_s, whole.ended_s)
    yield Interval(at_s, whole.ended_s)
