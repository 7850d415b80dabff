"""Draws benchmark results as SVG charts."""

import pygal

Figures = dict[str, dict[str, dict[str, dict[str, float]]]]


def ratios_as_svg(figures: Figures) -> str:
    """Return a self-contained SVG with a logarithmic bar chart of the ratios to the C daemon.

    Args:
        figures: by setting, daemon ("ours", "reference") and workload, from ``bench.fs``.
    """
    chart = pygal.HorizontalBar(
        logarithmic=True, js=[], width=900, height=900, legend_at_bottom=True, print_values=True
    )
    chart.title = "Time of an operation, ours / reference (less is better)"
    chart.value_formatter = lambda ratio: f"{ratio:.2f}"
    workloads = [*dict.fromkeys(name for sides in figures.values() for name in sides["ours"])]
    chart.x_labels = workloads
    for setting, sides in figures.items():
        ours, theirs = sides["ours"], sides["reference"]
        ratios = {name: row["mean_us"] / theirs[name]["mean_us"] for name, row in ours.items()}
        chart.add(setting, [ratios.get(name) for name in workloads])
    text: str = chart.render(is_unicode=True)
    return text


def growth_as_svg(figures: dict[str, dict[str, dict[str, float]]]) -> str:
    """Return an SVG of latencies by tree and cluster size, with a line per workload and daemon.

    Args:
        figures: by daemon, by size, by workload, as ``bench.growth`` writes them.
    """
    chart = pygal.Line(
        logarithmic=True, js=[], width=1000, height=700, legend_at_bottom=True, x_label_rotation=20
    )
    chart.title = "Median latency in microseconds"
    chart.x_labels = list(figures["ours"])
    for who, places in figures.items():
        dashes = {} if who == "ours" else {"stroke_style": {"dasharray": "3, 6"}}
        for workload in next(iter(places.values())):
            values = [latencies[workload] for latencies in places.values()]
            chart.add(f"{workload}, {who}", values, **dashes)
    text: str = chart.render(is_unicode=True)
    return text


def series_as_svg(series: dict[str, list[dict[str, float]]]) -> str:
    """Return an SVG of each daemon's samples over time, relative to their initial values.

    Args:
        series: the samples of ``bench.long_run`` by node, each with its minute.
    """
    chart = pygal.XY(js=[], width=1000, height=600, legend_at_bottom=True, show_dots=False)
    chart.title = "Relative to the first tenth of the run"
    chart.x_title = "minutes"
    for node, looks in series.items():
        first = looks[len(looks) // 10]
        for what in first:
            if what not in ("minute", "changes", "rejoins", "lines logged"):
                values = [
                    (look["minute"], look.get(what, 0) / (first[what] or 1)) for look in looks
                ]
                chart.add(f"{what}, {node}", values)
    text: str = chart.render(is_unicode=True)
    return text
