"""The registry of validators, and the function that applies them to a run."""

from collections.abc import Callable, Mapping, Sequence

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.runs.run_data import Facts, Finding
from pmxcfs_lab.runs.run_format import Examined, Violation
from pmxcfs_lab.runs.validators import files, guests, locks, nodes, turns

BY_NAME: Mapping[str, Callable[[Facts, Finding], None]] = {
    judge.__name__: judge
    for judge in (
        files.survival,
        files.monotony,
        files.merging,
        locks.holders,
        locks.progress,
        turns.turns,
        guests.guests,
        nodes.equality,
        nodes.keeping,
        nodes.bounds,
        nodes.crashes,
    )
}
"""The validators by name. The first sentence of each docstring is shown as its invariant."""


def about(name: str) -> str:
    """Return the one-sentence description of an invariant."""
    return str(BY_NAME[name].__doc__).partition(".")[0]


def known(names: Sequence[str]) -> Sequence[str]:
    """Return the names unchanged. Raise LabError if one is not the name of a validator."""
    for name in names:
        if name not in BY_NAME:
            raise LabError(f'There is no validator "{name}".', f"Known: {', '.join(BY_NAME)}.")
    return names


def examine(
    facts: Facts, names: Sequence[str] = ()
) -> tuple[tuple[Examined, ...], list[Violation]]:
    """Check the named invariants (default: all) against a run's recording."""
    invariants, violations = [], []
    for name in known(names) or BY_NAME:
        found = Finding(name)
        BY_NAME[name](facts, found)
        counts = (found.examined, found.excused, len(found.violations))
        invariants.append(Examined(name, about(name), *counts))
        violations += found.violations
    return tuple(invariants), violations
