"""Measures several daemons in turns, since a machine's speed drifts, and formats the result."""

import statistics
import sys
from collections.abc import Callable, Mapping
from typing import TypeVar

Subject = TypeVar("Subject")

Programs = Mapping[str, str | None]
"""The path of each daemon by its name. None is the one that is installed with this Python."""

Row = dict[str, float]
Table = dict[str, Row]
"""Figures by label and daemon."""

MEAN = " (mean)"
"""Added to the label of a median, this labels the mean of the same calls."""


def positive(text: str) -> int:
    """Convert an option that is a count."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def take_turns(
    title: str, subjects: Mapping[str, Subject], measure: Callable[[Subject], Row], turns: int
) -> Table:
    """Measure each daemon's subject once in each turn, and return the medians."""
    figures: dict[str, dict[str, list[float]]] = {}
    for turn in range(1, turns + 1):
        print(f"{title}, turn {turn} of {turns}", file=sys.stderr, flush=True)
        for who, subject in subjects.items():
            for label, figure in measure(subject).items():
                figures.setdefault(label, {}).setdefault(who, []).append(figure)
    return {
        label: {who: statistics.median(series) for who, series in row.items()}
        for label, row in figures.items()
    }


def without_means(table: Table) -> Table:
    """Return a table without the means that accompany its medians."""
    return {label: row for label, row in table.items() if not label.endswith(MEAN)}


def as_markdown(table: Table) -> str:
    """Return a table in which each later daemon also has its ratio to the first.

    A mean stands in parentheses behind its median.
    """
    first, *others = next(iter(table.values()))
    lines = [f"| | {first} |" + "".join(f" {who} | ratio |" for who in others)]
    lines.append("|" + "---|---|" * (1 + len(others)))
    for label, row in without_means(table).items():
        rows = [row, table[label + MEAN]] if label + MEAN in table else [row]
        cells = [label, _cell([_rounded(each[first]) for each in rows])]
        for who in others:
            cells.append(_cell([_rounded(each[who]) for each in rows]))
            cells.append(_cell([f"{each[who] / each[first]:.2f}" for each in rows]))
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, ""])


def _cell(figures: list[str]) -> str:
    median, *means = figures
    return " ".join([median, *(f"({mean})" for mean in means)])


def _rounded(figure: float) -> str:
    return f"{float(f'{figure:.3g}'):,g}".replace(",", " ")
