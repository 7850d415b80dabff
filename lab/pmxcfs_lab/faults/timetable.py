"""Schedules the start and end of faults, so that a test run can be repeated with equal timing.

The lab's userspace Ethernet switch executes the schedule, because it sees all traffic. It can thus
time a fault between two packets, as in "wait 50 ms, then let three more Ethernet frames pass".

The switch itself starts and ends network faults. For other faults, such as killing a daemon, it
only reports that they are due, and the caller acts on the report.
"""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Literal

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.errors import LabTimeoutError
from pmxcfs_lab.faults.catalogue import to_json
from pmxcfs_lab.faults.fault import Fault, resolved
from pmxcfs_lab.faults.links import LinkFault
from pmxcfs_lab.network.switch import TimetableEntry, frame_at
from pmxcfs_lab.plan import Plan

FRAMES_LATER_MAX = 15
"""The largest random offset of a scheduled fault, in Ethernet frames, within a 10 ms clock tick.

An idle cluster sends about one frame per tick.
"""

EVENT_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Timed:
    """A scheduled injection or healing of a fault."""

    moment: int  # when the event is due, as a timestamp from `frame_at`
    event: Literal["inject", "heal"]
    fault: Fault


def draw_moment(chance: Random, virtual_s: float) -> int:
    """Return a random timestamp at which to start or end a fault, just after `virtual_s` seconds.

    The timestamp means "wait `virtual_s` seconds from the start of the schedule, then let up to N
    Ethernet frames pass", encoded as one integer. N is random, so that faults hit different points
    of a message exchange.
    """
    return frame_at(virtual_s, chance.randint(0, FRAMES_LATER_MAX))


def is_applied_by_switch(fault: Fault) -> bool:
    """Return whether `fault` only affects network links, as packet loss does.

    The lab's Ethernet switch starts and ends all such faults on schedule. The caller must start and
    end the other faults.
    """
    return isinstance(fault, LinkFault)


def begin(lab: Cluster, seed: int, timetable: Sequence[Timed]) -> None:
    """Load a timetable of faults into the lab's userspace Ethernet switch, and start it now.

    `seed` determines which frames the faults drop, delay or corrupt.
    """
    lab.switch().ask("begin", seed=seed, entries=[_entry(timed, lab.plan) for timed in timetable])
    lab.layout.timetable.touch()


def fired(lab: Cluster, since: int = 0) -> list[dict[str, Any]]:
    """Return the scheduled fault starts and ends that have come due, oldest first.

    `since` is the number of events to skip. Each event is a dict with these keys:

    - "event": "inject" or "heal"
    - "fault": the fault as JSON
    - "virtual_t": when it was due, in seconds from the start of the schedule
    - "frame": the same time as an integer: 1000 per 10 ms, plus 1 for each Ethernet frame that the
      lab's switch had to let pass after that time

    For a given timetable, the complete list is identical in every run.
    """
    notes: list[dict[str, Any]] = lab.switch().ask("fired", since=since)
    return notes


def events(lab: Cluster, within_s: float) -> Iterator[dict[str, Any]]:
    """Yield each scheduled start or end of a fault when it comes due.

    Raises LabError if none comes due for `within_s` seconds.
    """
    seen = 0
    until_s = time.monotonic() + within_s
    while time.monotonic() < until_s:
        for event in fired(lab, since=seen):
            yield event
            seen = seen + 1
            until_s = time.monotonic() + within_s
        time.sleep(EVENT_POLL_S)
    raise LabTimeoutError(f"No scheduled fault began or ended within {within_s:.0f} s.")


def _entry(timed: Timed, plan: Plan) -> TimetableEntry:
    fault = resolved(timed.fault, plan)
    begins = timed.event == "inject"
    rules = fault.rules(plan) if begins and isinstance(fault, LinkFault) else ()
    note = {"event": timed.event, "fault": to_json(fault)}
    return TimetableEntry(timed.moment, repr(fault), rules, note)
