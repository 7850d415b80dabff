"""Statistics for the report: call counts, latencies, and the condition of nodes over time."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from math import isnan, nan
from operator import attrgetter, itemgetter
from typing import get_args

from pmxcfs_lab.runs.run_data import Call, Interval, Outcome, grouped
from pmxcfs_lab.runs.run_format import Observation

MARKS_MAX = 12_000
"""The maximum number of calls plotted per outcome. A browser draws this many in about 0.1 s."""

SLICES_MAX = 600
"""The maximum number of time slices for rates and percentiles: about one per two pixels."""

CALLS_PER_SLICE_MIN = 25
"""The minimum average number of calls per time slice, for a meaningful percentile."""

SILENCE_S = 3.0
"""If two observations of a node are further apart than this, it is drawn as not answering."""

SYNCED, NO_ANSWER = "in sync", "gave no answer"


def sample_calls(calls: Sequence[Call], named: Collection[int] = ()) -> list[Call]:
    """Return a sample of the clients' calls for the report's plots.

    A browser cannot draw a million markers. The sample keeps the calls that matter: failed calls,
    the slowest calls, and the calls that a violation refers to, whose ids are in `named`.
    """
    chosen = set(named)
    for found in grouped(calls, attrgetter("outcome")).values():
        if len(found) > MARKS_MAX:
            slowest = sorted(found, key=attrgetter("took_ms"))[-MARKS_MAX // 2 :]
            found = slowest + found[:: 2 * len(found) // MARKS_MAX + 1]
        chosen.update(call.id for call in found)
    return [call for call in calls if call.id in chosen]


def latencies(calls: Iterable[Call]) -> tuple[float, float, float]:
    """Return the median, 99th percentile and maximum latency of successful calls, in ms."""
    ms = sorted(call.took_ms for call in calls if call.is_ok) or [nan]
    return ms[len(ms) // 2], ms[len(ms) * 99 // 100], ms[-1]


def call_table(calls: Iterable[Call]) -> list[dict[str, str | int]]:
    """Return the report's table of client calls: outcomes and latencies for each operation.

    There is one row per operation, such as "read", the most frequent first. The column "unanswered"
    is omitted if every call was answered.
    """
    rows: list[dict[str, str | int]] = []
    for found in sorted(grouped(calls, attrgetter("name")).values(), key=len, reverse=True):
        outcomes = Counter(call.outcome for call in found)
        errnos = Counter(call.errno for call in found if call.outcome == "fail")
        median, late, slowest = map(duration_text, latencies(found))
        rows.append(
            {
                "call": found[0].name,
                "count": len(found),
                "ok": outcomes["ok"],
                "failed": ", ".join(f"{errno} {count:,}" for errno, count in errnos.most_common()),
                "unknown": outcomes["unknown"],
                "unanswered": outcomes["unanswered"],
                "median": median,
                "99 %": late,
                "slowest": slowest,
            }
        )
    if not any(row["unanswered"] for row in rows):
        for row in rows:
            del row["unanswered"]
    return rows


def rates(calls: Sequence[Call], duration_s: float) -> dict[str, list[float]]:
    """Divide a run into equal time slices, and return the call rates and latency of each slice.

    The result maps column names to lists with one value per slice. `at_ms` is the middle of the
    slice, and `p99_ms` the 99th percentile of its latencies. The other columns are calls per
    second, one column for each outcome, such as "ok" or "fail".
    """
    count = max(1, min(SLICES_MAX, int(duration_s * 4), len(calls) // CALLS_PER_SLICE_MIN))
    slice_s = duration_s / count
    slices: list[list[Call]] = [[] for _ in range(count)]
    for call in calls:
        slices[min(int(call.ended_s / slice_s), count - 1)].append(call)
    outcomes = [Counter(call.outcome for call in part) for part in slices]
    return {
        "at_ms": [1000 * slice_s * (place + 0.5) for place in range(count)],
        "p99_ms": [latencies(part)[1] for part in slices],
        **{name: [counts[name] / slice_s for counts in outcomes] for name in get_args(Outcome)},
    }


@dataclass(frozen=True, slots=True)
class HealthInterval(Interval):
    """A time interval in which the report shows a node with the same health label."""

    node: str
    condition: str = NO_ANSWER  # a short label, such as "no quorum"
    members: str = ""  # node ids, separated by spaces
    leader: str = "-"  # a node id


def condition(seen: Observation) -> str:
    """Return the report's health label for one sample of a node's state.

    If several labels apply, the most severe one is returned.
    """
    if not seen.up.get("corosync", True):
        return "corosync down"
    if not seen.up.get("pmxcfs", True):
        return "pmxcfs down"
    if not seen.quorate:
        return "no quorum"
    return SYNCED if seen.sync in ("synced", None) else "synchronising"


def health_intervals(observations: Iterable[Observation], until_s: float) -> list[HealthInterval]:
    """Return the intervals in which each node's health label was constant, up to `until_s`."""
    parts = []
    for node, samples in grouped(observations, attrgetter("node")).items():
        moments = [replace(samples[0], t=0.0), *samples, replace(samples[-1], t=until_s)]
        shown = [
            (
                sample.t,
                after.t,
                _labels_of(sample) if after.t - sample.t <= SILENCE_S else (NO_ANSWER,),
            )
            for sample, after in pairwise(moments)
        ]
        for what, group in groupby(shown, key=itemgetter(2)):
            times = list(group)
            parts.append(HealthInterval(times[0][0], times[-1][1], node, *what))
    return parts


def _labels_of(sample: Observation) -> tuple[str, ...]:
    members = " ".join(str(number) for number in sorted(sample.members))
    return condition(sample), members, str(sample.leader or "-")


def format_elapsed(t: float) -> str:
    """Format seconds since the start of a run as minutes and seconds, such as "1:05.3"."""
    tenths = round(t * 10)
    return f"{tenths // 600}:{tenths % 600 // 10:02d}.{tenths % 10}"


def duration_text(ms: float | None) -> str:
    """Format a latency with at most three significant digits."""
    if ms is None or isnan(ms):
        return "-"
    return f"{ms / 1000:.3g} s" if ms >= 999.5 else f"{ms:.3g} ms"
