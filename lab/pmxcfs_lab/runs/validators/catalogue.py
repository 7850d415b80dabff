"""The registry of validators, and the function that applies them to a run."""

from collections.abc import Callable, Mapping, Sequence

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.runs.run_data import Finding, Recording
from pmxcfs_lab.runs.run_format import InvariantResult, Violation
from pmxcfs_lab.runs.validators import availability, counters, files, guests, locks, nodes, turns

BY_NAME: Mapping[str, Callable[[Recording, Finding], None]] = {
    validator.__name__: validator
    for validator in (
        files.survival,
        files.monotony,
        files.merging,
        locks.holders,
        locks.progress,
        turns.turns,
        guests.guests,
        counters.counters,
        nodes.equality,
        nodes.keeping,
        availability.renewals,
        nodes.bounds,
        nodes.crashes,
    )
}
"""The validators by name. The first sentence of each docstring is shown as its invariant."""


def about(name: str) -> str:
    """Return the one-sentence description of an invariant."""
    return str(BY_NAME[name].__doc__).partition(".")[0]


def validate_names(names: Sequence[str]) -> Sequence[str]:
    """Return the names unchanged. Raise LabError if one is not the name of a validator."""
    for name in names:
        if name not in BY_NAME:
            raise LabError(f'There is no validator "{name}".', f"Known: {', '.join(BY_NAME)}.")
    return names


def examine(
    recording: Recording, names: Sequence[str] = ()
) -> tuple[tuple[InvariantResult, ...], list[Violation]]:
    """Check the named invariants (default: all) against a run's recording.

    The list contains the violations, and the inconclusive findings.
    """
    invariants = []
    violations = []
    for name in validate_names(names) or BY_NAME:
        found = Finding(name)
        BY_NAME[name](recording, found)
        counts = (found.examined, found.excused, len(found.violations), len(found.inconclusive))
        invariants.append(InvariantResult(name, about(name), *counts))
        violations += [*found.violations, *found.inconclusive]
    return tuple(invariants), violations
