"""Plans the undo of recorded changes, with one step for each path.

Removed and replaced files are restored, even those that did not exist at the wanted moment. A file
is only changed if its present content comes from the changes to undo. So nobody's newer work is
lost.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from pmxcfs.history.database import Recorded

PAUSE_S_MAX = 5
"""Changes of a directory by one person belong together if no pause between them is longer."""

DIRECTORY = b"directory"
"""Stands for the content of a directory. That of a file is its SHA-256, and None is nothing."""

State = bytes | None

_DRAFT = re.compile(rb"(.*/)?(4913|.*(\.(tmp|undo|merge)\.[0-9]+|\.sw[a-p]|~))", re.DOTALL)
"""The names of temporary files."""


@dataclass(slots=True)
class UndoStep:
    """What is to be done at a path.

    Attributes:
        path: in the tree.
        wanted: what is to be there.
        present: what these changes left there.
        last: the last of them.
        obstacle: why it is left as it is, in words; empty if it is not.
        is_new: whether that is only because it was made in the meantime.
    """

    path: bytes
    wanted: State
    present: State
    last: Recorded
    obstacle: str = ""
    is_new: bool = False

    @property
    def verb(self) -> str:
        """The word for it."""
        if self.obstacle:
            return "leave"
        if self.wanted is None:
            return "remove"
        return "restore" if self.present is None else "revert"


@dataclass(slots=True)
class _Effect:
    """The effect of changes on one path.

    Attributes:
        runs: for each person in turn: the person, the state before, and the state afterwards.
        last: the last change.
        lost: the state that the last change has removed.
    """

    runs: list[tuple[object, State, State]] = field(default_factory=list)
    last: Recorded | None = None
    lost: State = None

    def add(self, change: Recorded, before: State, after: State) -> None:
        self.lost = before if change.action == "delete" else None
        person = person_of(change)
        if self.runs and (self.runs[-1][0] == person or change.action == "touch"):
            person, before, _ = self.runs.pop()
        self.runs.append((person, before, after))
        self.last = change


def person_of(change: Recorded) -> object:
    """Return what tells the people behind changes apart, as far as this node can."""
    is_by_web = change.user is None and (change.program or "").endswith(" worker")
    return change.writer, "web" if is_by_web else change.user or change.login


def last_changes(changes: Sequence[Recorded]) -> list[Recorded]:
    """Return the changes of a directory that belong to its last one.

    What somebody has made and then removed is two: only the removal is to be undone.

    Args:
        changes: the latest first.
    """
    found: list[Recorded] = []
    for change in changes:
        if change.action == "missed":
            break
        if found and not _belongs_to(change, found[-1]):
            break
        found.append(change)
    return found


def _belongs_to(change: Recorded, later: Recorded) -> bool:
    is_same_person = person_of(change) == person_of(later)
    is_replaced = change.version == later.version  # by a rename, which removes it first
    is_alike = is_replaced or (change.action == "delete") == (later.action == "delete")
    return is_same_person and is_alike and later.time_s - change.time_s <= PAUSE_S_MAX


def steps_to_undo(
    changes: Iterable[Recorded],
    is_below: Callable[[bytes], bool],
    state_of: Callable[[bytes], State],
    *,
    is_exact: bool = False,
) -> list[UndoStep]:
    """Return what undoing these changes comes to, by path.

    Args:
        changes: the latest last.
        is_below: whether a path is to be looked at.
        state_of: returns what is at a path now.
        is_exact: whether what was made in the meantime has to go.
    """
    from pmxcfs.tree.entry import is_lock_path  # tools start without the tree

    effects: dict[bytes, _Effect] = {}
    for change in changes:
        for path, before, after in _sides(change):
            if is_below(path) and not is_lock_path(path):
                effects.setdefault(path, _Effect()).add(change, before, after)
    steps = []
    for path in sorted(effects):
        step = _step(path, effects[path], state_of, is_exact=is_exact)
        if step is not None:
            steps.append(step)
    _keep_guests(steps)
    if not is_exact:
        _keep_new(steps)
    return steps


def _sides(change: Recorded) -> Iterator[tuple[bytes, State, State]]:
    """Yield what was and is at each path of a change."""
    match change.action:
        case "missed":
            return
        case "create":
            yield change.path, None, change.digest
        case "mkdir":
            yield change.path, None, DIRECTORY
        case "delete":
            yield change.path, change.replaced or DIRECTORY, None
        case "rename" if change.target is not None:
            yield change.path, change.replaced or DIRECTORY, None
            yield change.target, None, change.digest or DIRECTORY
        case _:
            yield change.path, change.replaced or DIRECTORY, change.digest or DIRECTORY


def _step(
    path: bytes, effect: _Effect, state_of: Callable[[bytes], State], *, is_exact: bool
) -> UndoStep | None:
    """Return the step for a path; None if nothing is to be done there."""
    assert effect.last is not None, "there was a change"
    (_, wanted, _), (_, before_last, left) = effect.runs[0], effect.runs[-1]
    is_by_others_too = len(effect.runs) > 1
    if is_by_others_too and left is None:
        wanted = before_last  # it comes back with what the others have done
    if wanted is None and not is_exact and not _DRAFT.fullmatch(path):
        wanted = effect.lost
    present = state_of(path)
    if present == wanted:
        return None
    step = UndoStep(path, wanted, left, effect.last)
    if present != left:
        step.obstacle = "it was changed since, and that is not in the history"
    elif is_by_others_too and left is not None:
        step.obstacle = "several people have changed it"
    elif path == b"corosync.conf" and left is not None:
        step.obstacle = "it needs a higher config_version than now: edit it"
    elif DIRECTORY in (left, wanted) and None not in (left, wanted):
        step.obstacle = "a file has taken the place of a directory, or the other way round"
    return step


def _keep_new(steps: Sequence[UndoStep]) -> None:
    """Leave what was made in the meantime, unless its content comes back to where it was."""
    restored = {step.wanted for step in steps if not step.obstacle and step.wanted != DIRECTORY}
    for step in steps:
        if step.wanted is None and not step.obstacle and step.present not in restored:
            step.obstacle, step.is_new = "it is new; --exact removes it", True


def _keep_guests(steps: Sequence[UndoStep]) -> None:
    """Leave guests where they are: they may be running there."""
    from pmxcfs.tree.guests import parse_guest_path

    guests = [(parse_guest_path(step.path), step) for step in steps]
    known = [(guest.vmid, step) for guest, step in guests if guest is not None]
    for vmid, group in groupby(sorted(known, key=lambda item: item[0]), key=lambda item: item[0]):
        found = [step for _, step in group]
        made = [step for step in found if step.wanted is None]
        for step in made:
            step.obstacle = step.obstacle or (
                f"guest {vmid} was moved here" if len(found) > 1 else f"guest {vmid} is new"
            )
        for step in found if made else ():
            step.obstacle = step.obstacle or f"guest {vmid} was moved away, to another directory"
