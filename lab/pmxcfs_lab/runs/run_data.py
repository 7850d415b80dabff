"""Loads the recording of a run for the validators, and defines the type of their results."""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Any, Literal, TypeVar

from pmxcfs_lab.faults.fault import nodes_in
from pmxcfs_lab.runs import run_format
from pmxcfs_lab.runs.host_stalls import Stalls
from pmxcfs_lab.runs.run_format import (
    CallEvent,
    Change,
    FaultEvent,
    FinalState,
    Observation,
    Run,
    Violation,
)

Outcome = Literal["ok", "fail", "unknown", "unanswered"]

Item = TypeVar("Item")
Key = TypeVar("Key")

HEALED, NOT_HEALED = "healed", "not healed before the end"
REFUSED = "refused: not supported by this lab"


@dataclass(frozen=True, slots=True)
class Call:
    """One file or IPC operation of a test client, built from its start and end events."""

    id: int  # unique in the run
    client: str
    node: str
    name: str
    path: str
    began_s: float
    ended_s: float = inf  # when it was answered, however late
    outcome: Outcome = "unanswered"  # "unknown": it may or may not have taken effect
    errno: str | None = None
    value: str = ""  # identifies the content that was written or read

    @property
    def is_ok(self) -> bool:
        """Whether the call succeeded."""
        return self.outcome == "ok"

    @property
    def took_ms(self) -> float:
        """The latency of the call."""
        return (self.ended_s - self.began_s) * 1000


def calls_of(events: Iterable[CallEvent]) -> list[Call]:
    """Combine recorded start and end events into client calls, sorted by start time."""
    calls: dict[int, Call] = {}
    for event in events:
        who = (event.id, event.client, event.node, event.call, event.path, event.t)
        call = calls.get(event.id) or Call(*who, value=event.value or "")
        # Older recordings mark a late answer as "unknown" without an errno. Ignore that event.
        if event.phase != "invoke" and (event.phase, event.errno) != ("unknown", None):
            errno = event.errno
            value = event.value or call.value
            call = replace(call, ended_s=event.t, outcome=event.phase, errno=errno, value=value)
        calls[event.id] = call
    return sorted(calls.values(), key=lambda call: (call.began_s, call.id))


def grouped(items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Group items by key, preserving their order."""
    found: dict[Key, list[Item]] = {}
    for item in items:
        found.setdefault(key(item), []).append(item)
    return found


@dataclass(frozen=True, slots=True)
class Interval:
    """A time interval, in seconds since the start of the run."""

    began_s: float
    ended_s: float

    @property
    def length_s(self) -> float:
        """The duration of the interval."""
        return self.ended_s - self.began_s

    def overlaps(self, began_s: float, ended_s: float) -> bool:
        """Whether this interval overlaps the given one."""
        return self.began_s <= ended_s and began_s <= self.ended_s


def renewal_gaps(attempts: Sequence[Call], end_s: float) -> dict[str, list[Interval]]:
    """Return the intervals between each node's lock renewals, from its first attempt to `end_s`."""
    gaps = {}
    for node, calls in grouped(attempts, lambda call: call.node).items():
        times = [calls[0].began_s, *sorted(call.ended_s for call in calls if call.is_ok)]
        gaps[node] = [Interval(*pair) for pair in pairwise([*times, max(end_s, times[-1])])]
    return gaps


@dataclass(frozen=True, slots=True)
class FaultInterval(Interval):
    """The interval in which a fault was active: from its injection until it was healed.

    If the fault was never healed, the interval lasts until the end of the run.
    """

    fault: Mapping[str, Any]
    state: str = HEALED  # HEALED, NOT_HEALED or REFUSED

    @property
    def kind(self) -> str:
        """The name of the fault's type, such as `kill` or `isolate`."""
        return str(self.fault["name"])

    @property
    def title(self) -> str:
        """The fault's kind, and its nodes if it has any: `kill node3`, or `kill agent on node3`."""
        some = self.fault.get("one") or self.fault.get("nodes") or ()
        groups = " | ".join(map(", ".join, self.fault.get("groups") or [some]))
        program = f"{self.fault['service']} on " if self.hits_a_program else ""
        return f"{self.kind} {program}{self.fault.get('node') or groups}".strip()

    @property
    def hits_a_program(self) -> bool:
        """Whether the fault only concerns one of the user's programs."""
        return self.fault.get("service", "all") not in ("all", "pmxcfs", "corosync")

    @property
    def details(self) -> str:
        """The fault's parameters as display text, such as `service pmxcfs`; omits kind and node."""
        rest = self.fault.keys() - {"name", "node"}
        fields = {key.strip("_"): value for key, value in self.fault.items() if key in rest}
        return re.sub('["{}:]', "", json.dumps(fields))

    def affects(self, node: str) -> bool:
        """Whether the fault affects this node. A fault that names no node affects all nodes."""
        named = nodes_in(self.fault) | set(re.findall(r'"(node\d+)"', json.dumps(self.fault)))
        is_harmless = self.kind == "held_lock" or self.kind.startswith("port_")  # to the daemons
        return not (is_harmless or self.hits_a_program) and (node in named or not named)


def spans_of(events: Iterable[FaultEvent], end_s: float) -> list[FaultInterval]:
    """Return the interval of each fault, in chronological order.

    A fault that was never healed lasts until `end_s`, the end of the run. A fault that the lab
    could not inject has a duration of zero.
    """
    spans: list[FaultInterval] = []
    for event in events:
        if event.event == "heal":
            for place, span in enumerate(spans):
                if (span.fault, span.state) == (event.fault, NOT_HEALED):
                    spans[place] = replace(span, ended_s=event.t, state=HEALED)
                    break
        elif event.event == "inject":
            spans.append(FaultInterval(event.t, max(event.t, end_s), event.fault, NOT_HEALED))
        else:
            spans.append(FaultInterval(event.t, event.t, event.fault, REFUSED))
    return sorted(spans, key=lambda span: span.began_s)


@dataclass(frozen=True, slots=True)
class Recording:
    """Everything that was recorded about a run: the input of the validators."""

    run: Run
    calls: Sequence[Call]
    observations: Sequence[Observation]
    faults: Sequence[FaultInterval]  # including the faults that the lab could not inject
    final: FinalState
    logs: Mapping[str, Mapping[str, str]]  # texts of the nodes' log files, by node and file name
    stalls: Stalls = field(default_factory=Stalls)  # of the host
    changes: Sequence[Change] = ()  # in /etc/pve, up to the first violation

    @property
    def spans(self) -> list[FaultInterval]:
        """The intervals of the run's faults, without the faults that the lab could not inject."""
        return [span for span in self.faults if span.state != REFUSED]

    def calls_named(self, *names: str) -> list[Call]:
        """Return the clients' calls of the given operations, such as "read" or "lock"."""
        return [call for call in self.calls if call.name in names]


def read_recording(folder: Path) -> Recording:
    """Load the recording of a run from its folder; LabError if it is missing or damaged.

    An aborted run may lack final.json. In that case, `final.nodes` of the result is empty.
    """
    run = run_format.read_run(folder)
    history = list(run_format.read_history(folder))
    samples = list(run_format.read_observations(folder))
    events = list(run_format.read_faults(folder))
    if (folder / run_format.FINAL).exists():
        final = run_format.read_final(folder)
    else:
        records: Iterable[CallEvent | Observation | FaultEvent] = (*history, *samples, *events)
        final = FinalState(max((record.t for record in records), default=0.0), {})
    logs = {
        node: {
            path.name: path.read_text(errors="replace")
            for path in sorted((folder / run_format.NODES / node).glob("*.log"))
            if not path.name.startswith("service-")  # the user's programs may log what they like
        }
        for node in run.nodes
    }
    faults = spans_of(events, final.t)
    stalls = Stalls(run_format.read_stalls(folder))
    changes = list(run_format.read_changes(folder))
    return Recording(run, calls_of(history), samples, faults, final, logs, stalls, changes)


def digests(tree: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Return a mapping from each file path in a node's /etc/pve to the file's SHA-256."""
    return {path: entry["sha256"] for path, entry in tree.items() if "sha256" in entry}


@dataclass(slots=True)
class Finding:
    """The result of checking one invariant."""

    validator: str
    examined: int = 0  # the number of calls, files, locks or log lines that were checked
    excused: int = 0  # the number of items that no guarantee covers, because of faults
    violations: list[Violation] = field(default_factory=list)
    inconclusive: list[Violation] = field(default_factory=list)

    def violated(
        self, t: float, text: str, node: str | None = None, *, stalled_s: float = 0.0
    ) -> None:
        """Record a violation at time `t`, optionally on one node.

        For a missed deadline, `stalled_s` is the stalled time that can explain it, if any.
        """
        self._add(Violation(self.validator, t, text, node, None, round(stalled_s, 3)))

    def violated_by(
        self, call: Call, text: str, t: float | None = None, *, stalled_s: float = 0.0
    ) -> None:
        """Record a violation of the invariant, together with the client call that revealed it."""
        t = call.ended_s if t is None else t
        self._add(Violation(self.validator, t, text, call.node, call.id, round(stalled_s, 3)))

    def _add(self, found: Violation) -> None:
        (self.inconclusive if found.is_inconclusive else self.violations).append(found)
