"""Finds the last action (the changes of one command) on some paths, for ``undo PATH``.

``undo PATH`` returns all the paths to their state just before that action. Sometimes the action is
unclear, for example because two commands overlapped. Then the operator has to choose a point in the
history.

Only here do the authors of changes matter: they help to propose a point in the history, which the
operator sees and can replace. The plan for a given point does not depend on them.

Source: docs/history-rules.md, "The last action".
"""

from collections.abc import Collection, Sequence
from itertools import takewhile
from typing import NamedTuple

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.tree.paths import is_ha_state, is_swap_file, is_temporary_file
from pmxcfs.tools.planner.undo_reasons import Ambiguity
from pmxcfs.tools.timeline.recorded import (
    ABSENT,
    DIRECTORY,
    EMPTY,
    PAUSE_MS,
    ActionId,
    BeforeRevision,
    Timeline,
    Transition,
    in_order,
)

SERIES_PAUSE_MS = 600_000
"""Removals that are further apart than this are unrelated."""


class Action(NamedTuple):
    """The changes that one command, task or session made, oldest first.

    Only changes at or below the paths that the operator asked about are included.
    """

    changes: Sequence[Transition]

    @property
    def first(self) -> Revision:
        """The first revision that this action (the changes of one command) recorded."""
        return self.changes[0].revision

    @property
    def last(self) -> Revision:
        """The last revision that this action (the changes of one command) recorded."""
        return self.changes[-1].revision


def actions_on(timeline: Timeline, scopes: Collection[bytes]) -> list[Action]:
    """Return the actions (changes grouped by command) at or below the paths in ``scopes``.

    The actions are sorted by their last revision. Editors write swap files on their own, so a swap
    file only counts if ``scopes`` lists its exact path.
    """
    paths = [path for path in timeline.below(scopes) if path in scopes or not is_swap_file(path)]
    by_action: dict[ActionId, list[Transition]] = {}
    for change in in_order(change for path in paths for change in timeline.paths[path]):
        by_action.setdefault(change.action, []).append(change)
    return sorted(map(Action, by_action.values()), key=lambda action: action.last.number)


def start_of_last_action(
    timeline: Timeline, actions: Sequence[Action], scopes: Collection[bytes], *, is_exact: bool
) -> Revision | Ambiguity:
    """Return the first revision that ``undo PATH`` reverts, or the reason why that is ambiguous.

    Args:
        timeline: the whole history.
        actions: the result of ``actions_on``; there is at least one.
        scopes: the files and directories given on the command line.
        is_exact: whether ``--exact`` was given, which asks for the exact state before the last
            action.
    """
    # If the last action is ambiguous, an older action is never undone in its place.
    action = actions[-1]
    previous = actions[-2] if len(actions) > 1 else None
    if ambiguity := _ambiguity_of(timeline, action, previous):
        return ambiguity
    if action.last.author.is_undo and not is_exact:
        return Ambiguity.IS_UNDO
    goals = timeline.goals(scopes, BeforeRevision(action.first.number))
    # Swap files are not restored, and of HA's status files only the removal is recorded.
    changed = [
        goal
        for goal in goals
        if not goal.is_unchanged
        if goal.path in scopes or not (is_swap_file(goal.path) or is_ha_state(goal.path))
    ]
    step = last_step(timeline, action, scopes)
    short_lived = {goal.path for goal in goals if goal.state is ABSENT and goal.is_unchanged}
    if not changed:
        # If the action created and then removed every named path, only the removal can be meant.
        return step if step and short_lived.issuperset(scopes) else Ambiguity.NO_EFFECT
    if step and not is_exact:
        only_created = all(goal.state is ABSENT for goal in changed)
        # If its final removals cover both older files and its own, the latter were not temporary.
        removed_old_and_new = any(not is_temporary_file(path) for path in short_lived) and any(
            goal.undone[-1].after is ABSENT and goal.undone[-1].revision >= step for goal in changed
        )
        if only_created or removed_old_and_new:
            return Ambiguity.CREATED_AND_CHANGED
    return action.first


def last_step(timeline: Timeline, action: Action, scopes: Collection[bytes]) -> Revision | None:
    """Return the revision at which the last step of a command begins, to undo only that step.

    For example, if a command wrote a file and then removed it, return the removal: undoing it
    recovers the file. Return None if there is no such intermediate content to recover.

    ``action`` has the command's changes, and ``scopes`` the files and directories to undo.
    """
    # The last step begins where the command last resumed writing a file after a long pause.
    # Without such a pause, it is the trailing run of removals, or else just the last change.
    if resumptions := _resumptions(timeline, action):
        start = resumptions[-1]
    else:
        removals = list(takewhile(lambda each: each.after is ABSENT, reversed(action.changes)))
        start = removals[-1].revision if removals else action.last
    # Undoing only this step is useful if it restores content that the action itself had written.
    written = {each.path for each in action.changes if each.revision.number < start.number}
    for goal in timeline.goals(scopes, BeforeRevision(start.number)):
        is_own = goal.path in written
        has_content = goal.state is not ABSENT and (goal.state != EMPTY or start.action == "delete")
        if is_own and has_content and not goal.is_unchanged and not is_temporary_file(goal.path):
            return start
    return None


def earlier_removals(timeline: Timeline, scopes: Collection[bytes]) -> dict[bytes, Revision]:
    """Return the files that are still missing if only the last of a series of removals is undone.

    A series is one person's consecutive actions that each removed a file. Each file comes with the
    first revision of the action that removed it.
    """

    def removed_by(action: Action) -> list[bytes]:
        before = {change.path: change.before for change in reversed(action.changes)}
        return [
            change.path
            for change in action.changes
            if change.revision.action == "delete" and change == timeline.paths[change.path][-1]
            if before[change.path] not in (ABSENT, DIRECTORY) and not is_temporary_file(change.path)
        ]

    *earlier, later = actions_on(timeline, scopes)
    removals: dict[bytes, Revision] = {}
    if later.last.author.is_undo or not removed_by(later):
        return removals
    for action in reversed(earlier):
        if action.last.author.person != later.last.author.person:
            continue
        is_recent = later.first.time_ms - action.last.time_ms <= SERIES_PAUSE_MS
        if not is_recent or action.last.author.is_undo or not (paths := removed_by(action)):
            break
        removals |= dict.fromkeys(paths, action.first)
        later = action
    return removals


def _ambiguity_of(timeline: Timeline, action: Action, previous: Action | None) -> Ambiguity | None:
    """Return why it is uncertain which changes the last command made; None if it is certain."""
    first = action.first
    if first.is_sync or timeline.gaps_hiding_changes(BeforeRevision(first.number)):
        return Ambiguity.IN_GAP
    if previous is not None and previous.last.number > first.number:
        return Ambiguity.OVERLAPS
    follows_gap = (
        previous is not None
        and previous.last.is_sync
        and first.recorded_ms - previous.last.recorded_ms <= PAUSE_MS
    )
    resumes_gap = first in timeline.resumptions[action.changes[0].action] and (
        previous is not None and previous.last.is_sync
    )
    lost_its_beginning = action.changes[0].action == timeline.first_number > 1
    if follows_gap or resumes_gap or lost_its_beginning:
        return Ambiguity.AFTER_GAP
    return Ambiguity.RESUMED if _resumptions(timeline, action) else None


def _resumptions(timeline: Timeline, action: Action) -> list[Revision]:
    """Return the revisions in which a command resumed writing a file after a long pause."""
    resumptions = timeline.resumptions[action.changes[0].action]
    return [each for each in resumptions if action.first.number < each.number <= action.last.number]
