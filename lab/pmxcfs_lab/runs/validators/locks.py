"""Validators for locks: mutual exclusion, and freedom from starvation.

A lock is a directory in /etc/pve/priv/lock. The client that creates the directory holds the lock
until it removes the directory. If the client crashes, the lock stays held until it expires.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter

from pmxcfs.core.tree.locks import LOCK_LIFETIME_S
from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import Call, Finding, Interval, Recording, grouped

FREE_WITHIN_S = LOCK_LIFETIME_S + 45.0
"""The time after its holder's crash within which another client must acquire a lock."""

FAULT_FREE_S_MIN = 10.0
"""A client that tries to get a lock for this much fault-free time must acquire it at least once."""

TRIES_MIN = 20
"""It must also have tried this often. Locks are not fair, so a slow client can lose a few races."""

HEALED_S = 5.0
"""How long after its end a fault may still have effects."""


@dataclass(frozen=True, slots=True)
class Hold(Interval):
    """An interval in which a client certainly holds a lock.

    It ends when the client begins to release the lock, or when the lock expires.
    """

    taken: Call  # the call that acquired the lock
    is_released: bool  # whether the release certainly reached a majority


def holds_of(recording: Recording, durability: LossRules) -> Mapping[str, list[Hold]]:
    """Return the intervals in which clients held each lock, by path, in chronological order.

    An interval's `is_released` is True if the client's unlock succeeded and, according to
    `durability`, reached a majority of the nodes. Otherwise the lock may remain until it expires.
    """
    found: list[Hold] = []
    taken: dict[tuple[str, str], Call] = {}
    for call in recording.calls:
        key = (call.client, call.path)
        if call.name == "lock" and call.is_ok:
            taken[key] = call
        elif call.name == "unlock" and key in taken:
            lock = taken.pop(key)
            is_released = call.is_ok and durability.has_majority(call)
            ended_s = min(call.began_s, lock.began_s + LOCK_LIFETIME_S)
            found.append(Hold(lock.ended_s, ended_s, lock, is_released))
    for call in taken.values():
        found.append(Hold(call.ended_s, call.began_s + LOCK_LIFETIME_S, call, False))
    found.sort(key=attrgetter("began_s"))
    return grouped(found, lambda hold: hold.taken.path)


def holders(recording: Recording, finding: Finding) -> None:
    """A lock has at most one holder."""
    durability = LossRules(recording)
    for path, holds in holds_of(recording, durability).items():
        sure = [hold for hold in holds if durability.is_exclusive(hold.taken)]
        finding.examined += len(sure)
        finding.excused += len(holds) - len(sure)
        last: Hold | None = None  # of the earlier holds, the one that ends last
        for hold in sure:
            if last and hold.began_s < last.ended_s:
                words = (
                    f"Two clients held /etc/pve/{path} at once: "
                    f"{hold.taken.client} acquired the lock "
                    f"while {last.taken.client} held it"
                )
                finding.violated_by(hold.taken, words)
            last = max(last or hold, hold, key=attrgetter("ended_s"))


def progress(recording: Recording, finding: Finding) -> None:
    """Every client that waits for a lock acquires it, even if the lock's holder has crashed."""
    all_holds = holds_of(recording, LossRules(recording))
    contended = recording.calls_named("lock", "unlock", "abandon")
    for path, calls in grouped(contended, attrgetter("path")).items():
        holds = all_holds.get(path, [])
        for hold in (hold for hold in holds if not hold.is_released):
            due_s = _due_s(hold.began_s, recording)
            is_free = _free_again_at(hold.began_s, holds, recording) < due_s
            if hold.ended_s <= due_s < calls[-1].began_s and not is_free:
                words = f"The abandoned lock {path} did not expire in time"
                taken_s = [each.began_s for each in holds if each.taken.began_s > hold.began_s]
                until_s = min([*taken_s, calls[-1].began_s])
                limit_s = due_s - hold.began_s
                stalled_s = recording.stalls.explaining_s(hold.began_s, until_s, limit_s)
                finding.violated_by(hold.taken, words, due_s, stalled_s=stalled_s)
        if all(call.name != "abandon" for call in calls):
            _check_starvation(path, holds, calls, recording, finding)


def _due_s(left_s: float, recording: Recording) -> float:
    """Return the deadline for another client to acquire a lock that was abandoned at `left_s`.

    The deadline allows for the lock's expiry time plus a margin. If a fault is active before the
    deadline, that whole period starts again when the fault ends.
    """
    due_s = left_s + FREE_WITHIN_S
    for span in recording.spans:
        # The fault may restart a daemon, which then starts the lock's expiry timer again.
        if left_s < span.ended_s and span.began_s < due_s:
            due_s = max(due_s, span.ended_s + FREE_WITHIN_S)
    return due_s


def _free_again_at(left_s: float, holds: Sequence[Hold], recording: Recording) -> float:
    """Return the time by which a lock, abandoned at time `left_s`, counts as free again.

    That is when a client next acquired it, or when it must have expired, whichever is earlier.
    """
    taken_s = (hold.began_s for hold in holds if hold.taken.began_s > left_s)
    return min(_due_s(left_s, recording), *taken_s, float("inf"))


def _check_starvation(
    path: str, holds: Sequence[Hold], calls: Sequence[Call], recording: Recording, finding: Finding
) -> None:
    """Report each client that tried to acquire the lock `path` for long enough, but never got it.

    Long enough means FAULT_FREE_S_MIN seconds and TRIES_MIN tries in total. Time during a fault
    does not count. Neither does time in which the lock may have been orphaned: its holder crashed,
    or a call on the lock had an unknown outcome.
    """
    is_open = ("unknown", "unanswered")
    left = [(call.began_s, call.ended_s) for call in calls if call.outcome in is_open]
    left += [(hold.began_s, hold.began_s) for hold in holds if not hold.is_released]
    troubled = [
        Interval(began_s, _free_again_at(left_s, holds, recording)) for began_s, left_s in left
    ]
    troubled += [Interval(span.began_s, span.ended_s + HEALED_S) for span in recording.spans]
    winners = {hold.taken.client for hold in holds}
    for client in sorted({call.client for call in calls}):
        tries = [call for call in calls if call.client == client and call.name == "lock"]
        pauses_s = [
            later.began_s - call.began_s
            for call, later in pairwise(tries)
            if not any(time.overlaps(call.began_s, later.began_s) for time in troubled)
        ]
        calm_s = sum(pauses_s)
        if calm_s >= FAULT_FREE_S_MIN and len(pauses_s) + 1 >= TRIES_MIN:
            finding.examined += 1
            if client not in winners:
                words = (
                    f"The client {client} never acquired the lock {path}, "
                    f"although it tried for {calm_s:.0f} s while no fault was active"
                )
                finding.violated(tries[-1].began_s, words, tries[0].node)
