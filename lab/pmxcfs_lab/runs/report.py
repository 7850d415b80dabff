"""Renders a run's report as a self-contained HTML page: the verdict, then plots and tables."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from math import inf
from pathlib import Path

import jinja2
from bokeh.embed import file_html
from bokeh.resources import INLINE

from pmxcfs_lab.host import private
from pmxcfs_lab.runs import plots, run_format, verdicts
from pmxcfs_lab.runs.plots import THEME
from pmxcfs_lab.runs.run_data import REFUSED, Call, FaultInterval, read_recording
from pmxcfs_lab.runs.run_statistics import (
    NO_ANSWER,
    SYNCED,
    HealthInterval,
    call_table,
    duration_text,
    format_elapsed,
    health_intervals,
    latencies,
    sample_calls,
)
from pmxcfs_lab.runs.scenario import BY_NAME, CHAOS
from pmxcfs_lab.runs.story import story_of
from pmxcfs_lab.runs.validators import catalogue

PAGE = Path(__file__).parent / "page"

CHANGES_SHOWN_MAX = 200


def write_report(folder: Path) -> Path:
    """Write report.html into a run's folder and return its path."""
    path = folder / run_format.REPORT
    private.write(path, page(folder).encode())
    return path


def page(folder: Path) -> str:
    """Return the HTML report for the run in a folder."""
    recording = read_recording(folder)
    run = recording.run
    invariants = recording.run.invariants
    if not invariants and recording.final.nodes:  # run.json of earlier releases lacks these results
        invariants, _ = catalogue.examine(recording)
    findings = (*run.violations, *run.inconclusive)
    duration_s = max(1.0, run.duration_s, recording.final.t, *(found.t for found in findings))
    nodes = health_intervals(recording.observations, duration_s)
    # An unanswered call is drawn as lasting until the end of the run.
    calls = [
        one if one.ended_s < inf else replace(one, ended_s=duration_s) for one in recording.calls
    ]
    chosen = sample_calls(calls, {found.op for found in findings if found.op is not None})
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(PAGE), autoescape=True, undefined=jinja2.StrictUndefined
    )
    named = re.search(r"--scenario (\S+)", run.command)  # all that earlier releases have stored
    scenario = run.scenario or (named[1] if named else CHAOS.name)
    words = {
        "run": run,
        "scenario": scenario,
        "about": run.about or (BY_NAME[scenario].about if scenario in BY_NAME else ""),
        "checked": sum(bool(each.examined or each.violated) for each in invariants),
        "idle": [each.validator for each in invariants if not (each.examined or each.violated)],
        "started": f"{datetime.fromtimestamp(run.started_unix_s, UTC):%Y-%m-%d %H:%M:%S UTC}",
        "duration_s": duration_s,
        "clock": format_elapsed,
        "violations": [*map(_row_of, run.violations)],
        "inconclusive": [*map(_row_of, run.inconclusive)],
        "stalls": verdicts.describe_stalls(recording.stalls, duration_s),
        "advice": verdicts.ADVICE,
        "invariants": [
            asdict(each) for each in invariants if each.examined or each.excused or each.violated
        ],
        "story": story_of(recording, CHANGES_SHOWN_MAX),
        "tiles": tiles(calls, recording.faults, nodes),
        "choices": {
            "node": sorted({call.node for call in calls}),
            "client": sorted({call.client for call in calls}),
            "call": sorted({call.name for call in calls}),
        },
        "drawn": len(chosen),
        "total": len(calls),
        "calls": call_table(calls),
        "faults": [
            {
                "from": f.began_s,
                "to": f.ended_s,
                "fault": f.title,
                "what": f.details,
                "then": f.state,
            }
            for f in recording.faults
        ],
        "files": [
            str(path.relative_to(folder))
            for path in sorted(folder.rglob("*"))
            if path.is_file() and path.name != run_format.REPORT
        ],
    }
    drawing = plots.draw(recording, calls, chosen, nodes, duration_s)
    template = environment.get_template("page.html")
    return file_html(drawing, INLINE, template=template, template_variables=words, theme=THEME)


def _row_of(found: run_format.Violation) -> dict[str, object]:
    text = verdicts.describe_finding(found)
    return {"at": found.t, "what happened": text, "node": found.node, "check": found.validator}


def tiles(
    calls: Sequence[Call], faults: Sequence[FaultInterval], nodes: Sequence[HealthInterval]
) -> list[tuple[str, str, str]]:
    """Return the key statistics for the top of the HTML report, each as (value, label, note)."""
    total = len(calls)
    outcomes = Counter(call.outcome for call in calls)
    open_ = outcomes["unknown"] + outcomes["unanswered"]
    median, late, slowest = map(duration_text, latencies(calls))
    refused = sum(fault.state == REFUSED for fault in faults)
    whole_s = sum(part.length_s for part in nodes)
    synced_s = sum(part.length_s for part in nodes if part.condition == SYNCED)
    silent_s = sum(part.length_s for part in nodes if part.condition == NO_ANSWER)
    silence = f"; no answer in {_percentage(silent_s, whole_s)}" if silent_s else ""
    of_calls = [
        (f"{total:,}", "calls", f"of {len({call.client for call in calls})} clients"),
        (f"{outcomes['ok']:,}", "ok", _percentage(outcomes["ok"], total)),
        (f"{outcomes['fail']:,}", "failed", _percentage(outcomes["fail"], total)),
        (f"{open_:,}", "without a result", f"{outcomes['unanswered']:,} never answered"),
        (median, "median", "of ok calls"),
        (late, "99th percentile", f"slowest {slowest}"),
    ]
    return [
        *(of_calls if calls else ()),
        (f"{len(faults) - refused}", "faults", f"{refused} refused"),
        (_percentage(synced_s, whole_s) or "-", "in sync", f"of the nodes' time{silence}"),
    ]


def _percentage(part: float, whole: float) -> str:
    return f"{100 * part / whole:.1f} %" if whole else ""
