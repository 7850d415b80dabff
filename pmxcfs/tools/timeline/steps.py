"""Joins the history's revisions and the states in backups into one series of changes for each unit.

The history has every save, with its author. A backup, or the present tree, only shows a state: if
that differs from the previous one, the unit has changed at an unknown time in between.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.pve.guests import guest_of, lock_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.timeline.recorded import (
    ABSENT,
    EMPTY,
    PAUSE_MS,
    UNKNOWN,
    ActionId,
    State,
    Timeline,
    Transition,
    in_order,
)

SAVES_OF_CALL_MS: Final = 150
"""One call of ``qm`` saves within this time, and the next call takes longer to start."""

Unit = int | bytes
"""A VMID, or the path of any other file or directory."""


class Version(NamedTuple):
    """A unit's state at some time. ``archive`` is a backup that contains it."""

    path: bytes
    state: State
    time_ms: int
    archive: Path | None = None


class Step(NamedTuple):
    """One change of a unit, which was made after ``old.time_ms``, and at ``time_ms`` or before.

    Attributes:
        first: its first revision; None if the history has not recorded it.
        last: its last revision, which has the author.
        action: the command or task to which it belongs.
    """

    unit: Unit
    old: Version
    new: Version
    time_ms: int
    first: Revision | None = None
    last: Revision | None = None
    action: ActionId | None = None


class Sighting(NamedTuple):
    """The states in a backup, or in the present tree. A unit that is not listed was absent."""

    time_ms: int
    archive: Path | None
    states: Mapping[Unit, tuple[bytes, State]]


class Gap(NamedTuple):
    """A period that the history does not cover."""

    since_ms: int = 0
    until_ms: float = inf

    def contains(self, time_ms: int) -> bool:
        """Whether a moment is within the period."""
        return self.since_ms <= time_ms < self.until_ms


def unit_of(path: bytes) -> Unit:
    """Return the unit whose file is at a path."""
    guest = parse_guest_path(path)
    return guest.vmid if guest else path


def transitions_by_unit(timeline: Timeline, paths: Iterable[bytes]) -> dict[Unit, list[Transition]]:
    """Return the recorded changes of these paths, oldest first. A guest has those of all nodes."""
    units: dict[Unit, list[Transition]] = defaultdict(list)
    for path in paths:
        units[unit_of(path)] += timeline.paths[path]
    return {unit: in_order(changes) for unit, changes in units.items()}


def recorded_steps(unit: Unit, changes: Sequence[Transition], timeline: Timeline) -> Iterator[Step]:
    """Combine a unit's revisions into steps, one for each command.

    ``qm set`` saves twice, and an editor empties or renames the file first. So a step goes on
    within its action for as long as the unit is in such an intermediate state.
    """
    start = 0
    for place, change in enumerate(changes, 1):
        first = changes[start]
        if place < len(changes) and _goes_on(first, change, changes[place], timeline):
            continue
        start = place
        revision = change.revision
        old = Version(first.path, first.before, first.revision.since_ms or first.revision.time_ms)
        new = Version(change.path, change.after, revision.time_ms)
        if _differ(old, new) or old.state is UNKNOWN:
            yield Step(unit, old, new, new.time_ms, first.revision, revision, change.action)


def joined(
    unit: Unit, recorded: Iterable[Step], sightings: Iterable[Sighting], gaps: Sequence[Gap]
) -> Iterator[Step]:
    """Yield a unit's recorded steps, and those that only the sightings show, oldest first."""
    waiting = deque(
        Version(*each.states.get(unit, (b"", ABSENT)), each.time_ms, each.archive)
        for each in sightings
    )
    last: list[Version] = []

    def until(time_ms: float) -> list[Version]:
        seen = []
        while waiting and waiting[0].time_ms < time_ms:
            seen.append(waiting.popleft())
        return seen

    for step in recorded:
        if earlier := until(step.old.time_ms):
            yield from _unrecorded(unit, [*last, *earlier, step.old], gaps)
        # Backups divide a change that the history only noticed after a gap.
        if within := until(step.time_ms):
            yield from _unrecorded(unit, [step.old, *within, step.new], gaps)
        else:
            yield step
        last = [step.new]
    yield from _unrecorded(unit, [*last, *waiting], gaps)


def net_change(steps: Sequence[Step]) -> Step | None:
    """Return the steps of one unit as a single one; None if they cancel each other."""
    first, last = steps[0], steps[-1]
    is_change = _differ(first.old, last.new) or first.old.state is UNKNOWN
    return last._replace(old=first.old, first=first.first) if is_change else None


def _unrecorded(unit: Unit, versions: Sequence[Version], gaps: Sequence[Gap]) -> Iterator[Step]:
    known = [each for each in versions if each.state is not UNKNOWN]
    for old, new in pairwise(known):
        if _differ(old, new):
            # Once the history had begun again, it would have recorded the change.
            ends = (gap.until_ms for gap in gaps if gap.contains(old.time_ms))
            yield Step(unit, old, new, int(min(new.time_ms, next(ends, inf))))


def _differ(old: Version, new: Version) -> bool:
    return old.state != new.state or (old.state is not ABSENT and old.path != new.path)


def _goes_on(first: Transition, change: Transition, later: Transition, timeline: Timeline) -> bool:
    """Whether ``later`` belongs to the step that has led from ``first`` to ``change``."""
    revision, author = later.revision, later.revision.author
    is_same_action = later.action == change.action
    if is_same_action and (author.is_task or revision.is_sync or change.after in (ABSENT, EMPTY)):
        return True
    if not parse_guest_path(change.path):
        return False
    pause_ms = revision.time_ms - change.revision.time_ms
    is_same_program = is_same_action and author == change.revision.author
    if not (is_same_program or (author.is_task and pause_ms <= PAUSE_MS)):
        return False
    text, before = timeline.text_of(change.after), timeline.text_of(first.before)
    if lock_of(text) not in (None, lock_of(before)):  # a command locks a guest for its task
        return True
    is_one_call = author.is_proxmox and not author.is_web and pause_ms <= SAVES_OF_CALL_MS
    return is_same_program and (is_one_call or not _pending(text) <= _pending(before))


def _pending(text: bytes) -> set[bytes]:
    blocks = guest_of(text).blocks[1:]
    return {line.text for block in blocks if block.is_pending for line in block.lines} - {b"\n"}
