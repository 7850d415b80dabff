"""The Bokeh plots of the report, which share one time axis and one toolbar.

Every colour has a contrast ratio of at least 3 on both the light and the dark theme. Shapes or
hatching carry the same information as the colours, so that readers with red-green colour blindness
can tell outcomes apart.

Bokeh's pages work offline, are about 2 MB in size, and can zoom into thousands of data points.
Plotly's script alone is 4.8 MB.
"""

import math
from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any

from bokeh import models
from bokeh.layouts import gridplot
from bokeh.models.annotations import BoxAnnotation
from bokeh.models.annotations import Span as Line
from bokeh.models.renderers import DataRenderer
from bokeh.plotting import figure
from bokeh.themes import Theme
from bokeh.transform import factor_cmap, factor_hatch

from pmxcfs_lab.runs.renewing import FENCED_AFTER_S, RENEW, STATUS
from pmxcfs_lab.runs.run_data import Call, FaultInterval, Interval, Recording, renewal_gaps
from pmxcfs_lab.runs.run_format import Observation, Run, Stall
from pmxcfs_lab.runs.run_statistics import NO_ANSWER, SYNCED, HealthInterval, rates

Style = dict[str, Any]
"""Keyword arguments for a Bokeh plot or glyph."""

OUTCOMES = {
    "ok": ("#3f7fd0", "circle"),
    "fail": ("#cf6a00", "x"),
    "unknown": ("#8b5cf6", "triangle"),
    "unanswered": ("#6b7f86", "square"),
}
"""The colour and marker for each outcome of a call."""

CONDITIONS = {
    SYNCED: ("#1f8a70", "blank"),
    "synchronising": ("#3f7fd0", "dot"),
    "no quorum": ("#bf6d00", "right_diagonal_line"),
    "pmxcfs down": ("#7a7f87", "cross"),
    "corosync down": ("#8a6f6f", "diagonal_cross"),
    NO_ANSWER: ("#9aa0a8", "horizontal_dash"),
}
"""The colour and hatch pattern for each condition of a node."""

NODES = (
    *("#0b78c4", "#d0560a", "#0e9070", "#c25a94", "#a67c00"),
    *("#5b8fb0", "#7b5ea7", "#8c6d46", "#6c757d"),
)
FAULT, VIOLATION, LEADER, QUIET = "#c2418f", "#dc2f3c", "#a67c00", "#7d8793"
STALL = "#bf6d00"

MS = 1000.0
"""Milliseconds per second. Bokeh's time axes use milliseconds."""

MS_MIN = 0.01
"""The lowest plotted latency. Faster calls are clamped to it, since a log axis has no 0."""

CHARACTER_WIDTH = 0.008
"""The approximate width of one character, as a fraction of the plot's width."""

FAULT_ROWS_MAX = 3
SPAN = "@start{%M:%S.%3N} to @end{%M:%S.%3N}"

LEGEND_COLUMNS = 4
"""The number of legend columns that fit on a narrow page."""

TIMES: Style = dict.fromkeys(("seconds", "minsec", "minutes", "days", "months", "years"), "%M:%S")
TIMES |= {"milliseconds": "%M:%S.%3N", "hourmin": "%H:%M:%S", "hours": "%H:%M:%S"}

THEME = Theme(
    json={
        "attrs": {
            "Plot": {
                "background_fill_color": None,
                "border_fill_color": None,
                "outline_line_color": None,
                "min_border_right": 18,
            },
            "Title": {"text_color": QUIET, "text_font_size": "14px"},
            "Axis": {
                "axis_line_color": QUIET,
                "major_tick_line_color": QUIET,
                "minor_tick_line_color": None,
                "major_label_text_color": QUIET,
                "major_label_text_font_size": "12px",
            },
            "Grid": {"grid_line_color": QUIET, "grid_line_alpha": 0.2},
            "Legend": {
                "background_fill_color": None,
                "border_line_color": None,
                "label_text_color": QUIET,
                "label_text_font_size": "12px",
                "orientation": "horizontal",
                "location": "left",
                "padding": 0,
                "click_policy": "hide",
            },
        }
    }
)


def draw(
    recording: Recording,
    calls: Sequence[Call],
    chosen: Sequence[Call],
    nodes: Sequence[HealthInterval],
    duration_s: float,
) -> models.GridPlot:
    """Return all plots for the HTML report of a test run, stacked vertically.

    `calls` are all file and IPC calls of the clients; rates and percentiles are computed from them.
    `chosen` is the subset that is drawn with one marker per call. `nodes` says when each node was
    healthy or not.
    """
    end = duration_s * MS
    x = models.Range1d(start=0.0, end=end, bounds=(0.0, end), min_interval=20, name="x")
    slices = models.ColumnDataSource(rates(calls, duration_s))
    source = _call_source(chosen)
    timelines = [_fault_plot(x, recording.spans, duration_s), _node_plot(x, recording.run, nodes)]
    if recording.stalls.measured_s >= 1:
        timelines.insert(1, _stall_plot(x, recording.stalls.all))
    below = [
        *([_renewal_plot(x, recording.run.nodes, calls)] if recording.calls_named(RENEW) else []),
        *([_client_plot(x, source), _latency_plot(x, source, slices)] if calls else []),
        _version_plot(x, recording.run.nodes, recording.observations),
    ]
    line: Style = {"dimension": "height", "line_color": VIOLATION}
    marks: list[Any] = [
        BoxAnnotation(
            left=fault.began_s * MS,
            right=fault.ended_s * MS,
            fill_color=FAULT,
            fill_alpha=0.09,
            line_color=None,
            level="underlay",
        )
        for fault in recording.spans
    ]
    marks += [Line(location=v.t * MS, line_dash="dashed", **line) for v in recording.run.violations]
    marks += [
        Line(location=found.t * MS, line_dash="dotted", dimension="height", line_color=STALL)
        for found in recording.run.inconclusive
    ]
    marks.append(Line(line_width=2, visible=False, name="moment", **line))
    for plot, mark in product([*timelines, *below], marks):
        plot.add_layout(mark)
    return gridplot(
        [*timelines, *([_overview(x, slices, end)] if calls else []), *below],
        ncols=1,
        sizing_mode="stretch_width",
        toolbar_options={"logo": None},
    )


def _plot(x: models.Range1d, title: str, height: int, options: Style) -> figure:
    """Return an empty plot with the time axis `x`; all plots that share `x` zoom together."""
    style: Style = {
        "tools": "xbox_zoom,xwheel_zoom,reset",
        "sizing_mode": "stretch_width",
        **options,
    }
    plot = figure(title=title, height=height, x_range=x, x_axis_type="datetime", **style)
    plot.xaxis.formatter = models.DatetimeTickFormatter(**TIMES)
    return plot


def _timeline(x: models.Range1d, title: str, names: Iterable[str], row_px: int) -> figure:
    """Return an empty timeline plot with a labelled row for each of `names`, from the top down."""
    names = list(names) or [""]
    plot = _plot(x, title, row_px * len(names) + 90, {"y_range": names[::-1]})
    plot.ygrid.grid_line_color = None
    return plot


def _hover(plot: figure, marks: list[DataRenderer], **rows: str) -> None:
    """Add a tooltip to the given glyphs; each keyword argument is one row of the tooltip."""
    times: Style = dict.fromkeys(("@start", "@end"), "datetime")
    plot.add_tools(models.HoverTool(renderers=marks, tooltips=list(rows.items()), formatters=times))


def _legend_above(plot: figure, columns: int = LEGEND_COLUMNS) -> None:
    """Move the legend above the plot. A click on an entry hides its glyphs.

    The number of columns is fixed, since Bokeh does not adapt it to the page's width.
    """
    if plot.legend:
        legend = plot.legend[0]
        legend.ncols = columns
        plot.add_layout(legend, "above")


def _overview(x: models.Range1d, slices: models.ColumnDataSource, end: float) -> figure:
    """Return the plot of calls per second, with a range selector that zooms the other plots.

    `slices` has the call rates, with one row per time slice of the test run. `end` is the run's
    length in milliseconds.
    """
    whole = models.Range1d(start=0.0, end=end)
    plot = _plot(whole, "Calls a second", 150, {"y_range": models.DataRange1d(start=0)})
    plot.vbar_stack(
        list(OUTCOMES),
        x="at_ms",
        width=end / len(slices.data["at_ms"]),
        source=slices,
        color=[colour for colour, _ in OUTCOMES.values()],
        line_color=None,
        legend_label=list(OUTCOMES),
    )
    plot.toolbar.tools = [models.RangeTool(x_range=x, start_gesture="pan")]
    _legend_above(plot)
    return plot


def _bars(plot: figure, parts: Sequence[Interval], fields: Sequence[str], style: Style) -> None:
    """Draw a horizontal bar on a timeline for each time interval in `parts`.

    `fields` names attributes of the intervals. The first one selects the bar's row. The second one
    is the bar's label, shown if it fits without zooming in. The tooltip shows all of them.
    """
    columns = {field: [getattr(part, field) for part in parts] for field in fields}
    row, text, *_ = fields
    whole: Any = plot.x_range
    letter_s = CHARACTER_WIDTH * whole.end / MS
    labels = [
        words if (len(words) + 1) * letter_s < part.ended_s - part.began_s else ""
        for words, part in zip(columns[text], parts, strict=True)
    ]
    source = models.ColumnDataSource({**_times(parts), **columns, "label": labels})
    bars = plot.hbar(row, left="start", right="end", height=0.75, source=source, **style)
    white: Style = {"text_color": "white", "text_font_size": "12px", "text_baseline": "middle"}
    plot.text("start", row, text="label", source=source, x_offset=5, **white)
    _hover(plot, [bars], **{field: f"@{field}" for field in fields}, time=SPAN)


def _times(parts: Sequence[Interval | Call | Stall]) -> Style:
    return {
        "start": [part.began_s * MS for part in parts],
        "end": [part.ended_s * MS for part in parts],
    }


def _fault_plot(x: models.Range1d, faults: Sequence[FaultInterval], duration_s: float) -> figure:
    """Return the timeline of faults. They share rows, so the nodes stay on the first screen."""
    free_from_s = [-math.inf] * FAULT_ROWS_MAX
    rows = []
    labels = []
    places = []
    for fault in faults:
        width_s = (len(fault.title) + 1) * CHARACTER_WIDTH * duration_s
        left_s = max(0.0, min(fault.began_s, duration_s - width_s))
        free = [row for row, from_s in enumerate(free_from_s) if from_s <= left_s]
        if free:
            free_from_s[free[0]] = max(fault.ended_s, left_s + width_s)
        rows.append(free[0] if free else FAULT_ROWS_MAX - 1)
        labels.append(fault.title if free else "")  # the tooltip has it
        places.append(left_s * MS)
    count = max(rows, default=0) + 1
    y = models.Range1d(start=count - 0.8, end=-0.8)
    plot = _plot(x, "Faults" if faults else "Faults: none", 32 + 26 * count, {"y_range": y})
    plot.axis.visible = plot.ygrid.visible = False
    told = {key: [getattr(fault, key) for fault in faults] for key in ("title", "details", "state")}
    source = models.ColumnDataSource(
        {**_times(faults), **told, "row": rows, "label": labels, "place": places}
    )
    bars = plot.hbar("row", left="start", right="end", height=0.35, source=source, color=FAULT)
    font: Style = {"text_color": FAULT, "text_font_size": "12px", "text_font_style": "bold"}
    plot.text("place", "row", text="label", source=source, y_offset=-6, **font)
    _hover(plot, [bars], fault="@title @details", state="@state", time=SPAN)
    return plot


def _stall_plot(x: models.Range1d, stalls: Sequence[Stall]) -> figure:
    """Return the timeline of the host's stalls. A bar's height is the share of time lost."""
    y = models.Range1d(start=0, end=1)
    plot = _plot(x, "Host stalls: the share of time that the lab lost", 70, {"y_range": y})
    plot.axis.visible = plot.ygrid.visible = False
    source = models.ColumnDataSource(
        {
            **_times(stalls),
            "kind": [stall.kind for stall in stalls],
            "share": [stall.stalled_s / (stall.ended_s - stall.began_s) for stall in stalls],
        }
    )
    style: Style = {"fill_color": STALL, "line_color": None}
    bars = plot.quad(left="start", right="end", bottom=0, top="share", source=source, **style)
    _hover(plot, [bars], host="@kind", lost="@share{0 %}", time=SPAN)
    return plot


def _node_plot(x: models.Range1d, run: Run, nodes: Sequence[HealthInterval]) -> figure:
    """Return the timeline of the nodes' states.

    A bar's colour shows the node's health, and its text lists the cluster members that the node
    sees. A line along the bar marks the times at which the node is the leader.
    """
    plot = _timeline(
        x, "Nodes and their members", run.nodes, max(14, min(34, 130 // len(run.nodes)))
    )
    plot.height = (plot.height or 0) + 20  # for the second line of the legend
    conditions = list(CONDITIONS)
    colours, hatches = zip(*CONDITIONS.values(), strict=True)
    _bars(
        plot,
        nodes,
        ("node", "members", "condition", "leader"),
        {
            "fill_color": factor_cmap("condition", colours, conditions),
            "line_color": None,
            "hatch_pattern": factor_hatch("condition", hatches, conditions),
            "hatch_color": "white",
            "hatch_alpha": 0.35,
            "legend_group": "condition",
        },
    )
    ids = {name: str(run.node_ids.get(name, name.removeprefix("node"))) for name in run.nodes}
    leads = [part for part in nodes if ids.get(part.node) == part.leader]
    source = models.ColumnDataSource(
        {**_times(leads), "place": [(part.node, 0.4) for part in leads]}
    )
    line: Style = {"color": LEADER, "line_width": 3, "legend_label": "leader"}
    plot.segment("start", "place", "end", "place", source=source, **line)
    plot.legend.click_policy = "none"  # all conditions share one glyph
    _legend_above(plot, columns=3)
    return plot


def _renewal_plot(x: models.Range1d, nodes: Sequence[str], calls: Sequence[Call]) -> figure:
    """Return the plot of each node's time since it last renewed its lock, against HA's limit."""
    end_s = max(call.ended_s for call in calls if call.name in (RENEW, STATUS))
    gaps = renewal_gaps([call for call in calls if call.name == RENEW], end_s)
    longest = {node: max(gap.length_s for gap in own) for node, own in gaps.items()}
    y = models.Range1d(start=0, end=1.1 * max(FENCED_AFTER_S, *longest.values()))
    legend_px = 20 * math.ceil((len(gaps) + 1) / LEGEND_COLUMNS)
    plot = _plot(x, "Seconds without a lock renewal", 210 + legend_px, {"y_range": y})
    for place, node in enumerate(nodes):
        if node in gaps:
            plot.line(
                [t * MS for gap in gaps[node] for t in (gap.began_s, gap.ended_s)],
                [seconds for gap in gaps[node] for seconds in (0, gap.length_s)],
                color=NODES[place % len(NODES)],
                line_width=1.5 + 4.5 * (1 - (place + 1) / len(nodes)),
                legend_label=f"{node}: {longest[node]:.0f} s",
            )
    plot.hspan([FENCED_AFTER_S], line_color=VIOLATION, line_width=2, legend_label="HA resets")
    _legend_above(plot)
    return plot


def _call_source(calls: Sequence[Call]) -> models.ColumnDataSource:
    """Return the Bokeh data source for the plotted calls."""
    fields = ("id", "client", "node", "path", "errno", "outcome")
    columns = _times(calls) | {field: [getattr(call, field) for call in calls] for field in fields}
    columns["call"] = [call.name for call in calls]
    columns["ms"] = [max(call.took_ms, MS_MIN) for call in calls]
    return models.ColumnDataSource(columns, name="calls")


def _scatter(plot: figure, source: models.ColumnDataSource, y: str) -> None:
    """Draw a marker for each client call, with a colour and shape that show its outcome.

    The x axis is the call's start time. `y` names the column of `source` for the y axis: "client",
    or "ms" for the call's duration.
    """
    marks: list[DataRenderer] = []
    # `chosenCalls` in page.js hides the calls that do not match the report's filter form.
    chosen = models.CustomJSFilter(code="return chosenCalls(source)")
    for outcome, (colour, mark) in OUTCOMES.items():
        if outcome in source.data["outcome"]:
            group = models.GroupFilter(column_name="outcome", group=outcome)
            view = models.CDSView(filter=group & chosen)
            style: Style = {
                "source": source,
                "view": view,
                "color": colour,
                "legend_label": outcome,
            }
            if y == "client":
                plot.segment("start", y, "end", y, line_width=3, line_alpha=0.55, **style)
            size = 5 if outcome == "ok" else 8
            marks.append(plot.scatter("start", y, marker=mark, size=size, alpha=0.7, **style))
    _legend_above(plot)
    _hover(
        plot,
        marks,
        call="@call @path",
        result="@outcome @errno",
        took="@ms{0,0.00} ms",
        client="@client on @node",
        at="@start{%M:%S.%3N}",
        number="@id",
    )


def _client_plot(x: models.Range1d, source: models.ColumnDataSource) -> figure:
    """Return the plot of calls: one row per client, and a line for the duration of each call."""
    clients = sorted(set(source.data["client"]))
    plot = _timeline(x, "Calls by client", clients, max(12, min(20, 420 // max(1, len(clients)))))
    _scatter(plot, source, "client")
    return plot


def _latency_plot(
    x: models.Range1d, source: models.ColumnDataSource, slices: models.ColumnDataSource
) -> figure:
    """Return the plot of each call's latency, with the 99th percentile as a line.

    `source` has one row per call. `slices` has one row per time slice, with its percentile.
    """
    plot = _plot(x, "Latency", 300, {"y_axis_type": "log"})
    words = "return tick >= 1000 ? `${tick / 1000} s` : `${Number(tick.toPrecision(3))} ms`"
    plot.yaxis.formatter = models.CustomJSTickFormatter(code=words)
    line: Style = {"color": LEADER, "line_width": 1.8, "legend_label": "99th percentile"}
    plot.line("at_ms", "p99_ms", source=slices, **line)
    _scatter(plot, source, "ms")
    return plot


def _version_plot(x: models.Range1d, nodes: Sequence[str], seen: Sequence[Observation]) -> figure:
    """Return the plot of each node's file tree version over time.

    Each node's line has a different width, so that overlapping lines stay visible.
    """
    legend_px = 20 * math.ceil(len(nodes) / LEGEND_COLUMNS)
    plot = _plot(x, "Tree version", 190 + legend_px, {"window_axis": "x"})
    plot.yaxis.formatter = models.BasicTickFormatter(use_scientific=False)
    for place, node in enumerate(nodes):
        samples = [sample for sample in seen if sample.node == node]
        versions = [
            math.nan if sample.tree_version is None else sample.tree_version for sample in samples
        ]
        width = 1.5 + 7.5 * (1 - (place + 1) / len(nodes))
        colour = NODES[place % len(NODES)]
        line: Style = {"color": colour, "line_width": width, "legend_label": node}
        plot.step([sample.t * MS for sample in samples], versions, mode="after", **line)
    _legend_above(plot)
    return plot
