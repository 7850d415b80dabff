"""Checks that a run has tested something. Without calls, every invariant would hold."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from operator import attrgetter

from pmxcfs_lab.runs.run_data import Call, Recording, grouped
from pmxcfs_lab.runs.run_format import InvariantResult, Violation

TRAFFIC = "traffic"
"""The validator name for violations that are failures of the clients themselves."""

STALL_ERRORS = frozenset({None, "EIO", "EBUSY", "EACCES", "EAGAIN", "ETIMEDOUT", "ECANCELED"})
"""How calls can fail if stalls break the ring. None is no answer, ECANCELED a failed command."""


def idle_clients(recording: Recording, crashed: Collection[str] = ()) -> Iterator[Violation]:
    """Yield a violation for each client that achieved nothing, other than the `crashed` ones."""
    t = recording.final.t
    stalled_s = recording.stalls.dominating_s(0.0, t)
    calls_of = grouped(recording.calls, attrgetter("client"))
    if not calls_of and not crashed:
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
