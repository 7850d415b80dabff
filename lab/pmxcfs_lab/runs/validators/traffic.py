"""Judges the clients themselves: they must test something, and only fail because of a fault."""

from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from math import inf
from operator import attrgetter

from pmxcfs_lab.runs.run_data import Call, Interval, Recording, grouped
from pmxcfs_lab.runs.run_format import InvariantResult, Violation

TRAFFIC = "traffic"
"""The validator name for violations that are failures of the clients themselves."""

STALL_ERRORS = frozenset({None, "EIO", "EBUSY", "EACCES", "EAGAIN", "ETIMEDOUT", "ECANCELED"})
"""How calls can fail if stalls break the ring. None is no answer, ECANCELED a failed command."""

EARLY_S = 0.1
"""The lab's switch begins a fault a moment before the runner records it."""

RECOVERED_WITHIN_S = 2.0
STALL_ECHO_S = 10.0


def idle_clients(recording: Recording, crashed: Collection[str] = ()) -> Iterator[Violation]:
    """Yield a violation for each client that achieved nothing, other than the `crashed` ones."""
    t = recording.final.t
    stalled_s = recording.stalls.dominating_s(0.0, t)
    calls_of = grouped(recording.calls, attrgetter("client"))
    if not calls_of and not crashed and (recording.run.traffic or not recording.run.checks):
        text = "No client made a single call, so the run has tested nothing."
        yield Violation(TRAFFIC, t, text, stalled_s=stalled_s)
        return
    for client, node in recording.run.clients.items():
        if client not in calls_of and client not in crashed:
            text = f"The client {client} made no call, so it has tested nothing."
            yield Violation(TRAFFIC, t, text, node, stalled_s=stalled_s)
    for client, calls in calls_of.items():
        if client not in crashed and not any(map(has_worked, calls)):
            [(error, _)] = Counter(call.errno or "no answer" for call in calls).most_common(1)
            how = (
                f"as `{calls[0].path}` never exited with 0; any output is in clients/"
                if calls[0].name == "command"
                else f"mostly with {error}"
            )
            text = f"All {len(calls)} calls of the client {client} failed, {how}."
            may_be_stalled = all(call.errno in STALL_ERRORS for call in calls)
            explaining_s = stalled_s if may_be_stalled else 0.0
            yield Violation(TRAFFIC, t, text, calls[0].node, stalled_s=explaining_s)


def has_worked(call: Call) -> bool:
    """Whether a call has succeeded, or has lost a race for a lock or a VMID, as one side must."""
    return call.is_ok or (call.name in ("lock", "create") and call.errno == "EEXIST")


def idle_invariants(
    invariants: Sequence[InvariantResult], t: float, stalled_s: float = 0.0
) -> Iterator[Violation]:
    """Yield a violation if the traffic gave none of the chosen invariants anything to examine.

    `stalled_s` is the stalled time that can explain this, if any.
    """
    if not any(each.examined or each.excused or each.violated for each in invariants):
        names = ", ".join(each.validator for each in invariants)
        text = f"Nothing was checked: the run has not exercised {names}."
        yield Violation(TRAFFIC, t, text, stalled_s=stalled_s)


def failures_without_fault(recording: Recording) -> Iterator[Violation]:
    """Yield a violation for each client of the user that has failed in a healthy cluster.

    A fault excuses a client until its first success afterwards, since it can orphan a lock.
    `Recovery` reports a client that never has one, and `idle_clients` one that never worked.
    """
    troubles = sorted(_troubles(recording), key=attrgetter("began_s"))
    for client, calls in grouped(recording.calls, attrgetter("client")).items():
        if client not in recording.run.own_clients or not any(map(has_worked, calls)):
            continue
        failed = [*_unexcused(calls, troubles)]
        if not failed:
            continue
        first = next((call for call in failed if not _stall_before(call, recording)), failed[0])
        stalled_s = _stall_before(first, recording)
        what = f"`{first.path}`" if first.name == "command" else f"{first.name} of {first.path}"
        how = "" if first.name == "command" else f" with {first.errno}"
        text = (
            f"{len(failed)} of {len(calls)} calls of the client {client} failed while there was no "
            f"fault, first {what}{how}. Any output is in clients/."
        )
        yield Violation(TRAFFIC, first.ended_s, text, first.node, first.id, round(stalled_s, 3))


def _troubles(recording: Recording) -> Iterator[Interval]:
    """Yield the faults, and the times after the first one at which the cluster was recovering."""
    first_s = min((span.began_s for span in recording.spans), default=inf)
    for span in recording.spans:
        yield Interval(span.began_s - EARLY_S, span.ended_s + RECOVERED_WITHIN_S)
    for samples in grouped(recording.observations, attrgetter("node")).values():
        for before, one in pairwise(samples):
            is_healthy = one.quorate and one.sync in (None, "synced") and one.ring == before.ring
            if one.t > first_s and not is_healthy:
                yield Interval(before.t, one.t + RECOVERED_WITHIN_S)


def _unexcused(calls: Sequence[Call], troubles: Sequence[Interval]) -> Iterator[Call]:
    """Yield the failures that no trouble explains. Both lists are sorted by their start."""
    later = deque(troubles)
    troubled_until_s = -inf
    has_recovered = True
    for call in calls:
        while later and later[0].began_s <= call.ended_s:
            troubled_until_s = max(troubled_until_s, later.popleft().ended_s)
            has_recovered = False
        if call.is_ok:
            has_recovered = has_recovered or call.began_s > troubled_until_s
        elif has_recovered and call.outcome != "unanswered" and call.errno != "EEXIST":
            yield call  # `bounds` judges calls without an answer, and EEXIST is a lost race


def _stall_before(call: Call, recording: Recording) -> float:
    """Return the stalled time that can explain a failure: the ring has broken during a stall."""
    began_s = call.began_s - STALL_ECHO_S
    is_broken = any(
        began_s <= one.t <= call.ended_s + RECOVERED_WITHIN_S and not (one.quorate and one.ring)
        for one in recording.observations
    )
    has_frozen = any(
        began_s <= freeze.ended_s and freeze.began_s <= call.ended_s
        for freeze in recording.stalls.freezes
    )
    may_be_stalled = call.errno in STALL_ERRORS and (is_broken or has_frozen)
    return recording.stalls.stalled_s(began_s, call.ended_s) if may_be_stalled else 0.0
