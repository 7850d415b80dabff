"""Finds the state of each path at a past moment, and groups revisions into actions.

An *action* is what one command did: a Proxmox VE task, an undo, or a series of changes from one
login session without a pause. This grouping is a heuristic. It is only used to propose a point to
go back to; the states at that point do not depend on it.

Source: docs/history-rules.md, "The last action" and "What an undo changes".
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from enum import Enum, auto
from functools import cached_property
from hashlib import sha256
from itertools import takewhile
from typing import Final, NamedTuple, NewType

from pmxcfs.core.history.db_reader import UNKNOWN_DIGEST, Revision
from pmxcfs.core.pve.guests import guest_at, lock_of
from pmxcfs.core.tree.paths import is_swap_file


class NoContent(Enum):
    """The states of a path that have no file content: absent, directory and unknown."""

    ABSENT = auto()
    DIRECTORY = auto()
    UNKNOWN = auto()


ABSENT: Final = NoContent.ABSENT
DIRECTORY: Final = NoContent.DIRECTORY
UNKNOWN: Final = NoContent.UNKNOWN

State = bytes | NoContent
"""The state of a path. A file is represented by the SHA-256 of its content."""

EMPTY: Final = sha256(b"").digest()

PAUSE_MS = 2000
"""If a session makes no change for longer than this, its next change begins a new action."""

FILLED_WITHIN_MS = 600_000
"""In ``slow-command >file``, truncating and filling the file are one action within this time."""

_BUSY_AFTER, _BUSY_WITHIN_MS = 5, 75_000
"""Earlier releases combined a file's saves once it had this many revisions within this time."""


class SinceTime(NamedTuple):
    """The point to which ``undo --since`` goes back: a time in UNIX milliseconds."""

    moment_ms: int


class BeforeRevision(NamedTuple):
    """The point to which ``undo --before`` goes back: just before the revision with this number."""

    number: int


class ToRevision(NamedTuple):
    """The point to which ``undo --to`` goes back: one file's state after revision ``number``."""

    number: int


Target = SinceTime | BeforeRevision | ToRevision


ActionId = NewType("ActionId", int)
"""An action's id: the number of its first revision; negative for changes found after a gap."""


class _Session(NamedTuple):
    """A task, worker or login session of one node; a field is None if it is unknown."""

    node: int | None
    name: str | None


class Transition(NamedTuple):
    """The change to one path in a revision. A rename has two transitions, one for each path.

    Attributes:
        action: the id that all changes made by the same command or task share.
    """

    path: bytes
    revision: Revision
    action: ActionId
    before: State
    after: State


class TargetState(NamedTuple):
    """The state that a path had at the undo target (the point in the history to go back to).

    Attributes:
        undone: the path's changes after the target, oldest first; there is at least one.
        gap: normally None. Otherwise it is the change that makes ``state`` unknown, in one of two
            ways. The change may really predate the target, typically because it was only noticed
            after an interruption of the recording. Or it is the path's first change after the
            target, and an interruption between the two left no list of the changed files.
    """

    path: bytes
    state: State
    undone: Sequence[Transition]
    gap: Revision | None = None

    @property
    def is_unchanged(self) -> bool:
        """Whether the path's latest recorded state equals the state that undo would restore."""
        return is_same(self.state, self.undone[-1].after)


class Timeline:
    """The history's changes, indexed by path, for looking up a path's state in the past.

    Args:
        revisions: the revisions from history.db, oldest first.
        content_of: looks up a file's content by its SHA-256; returns None if it is not stored.
        begins_ms: the earliest moment that the history covers.

    Attributes:
        paths: the changes of each path, oldest first.
        gaps: the revisions that mark the end of a period without recording.
    """

    def __init__(
        self,
        revisions: Sequence[Revision],
        content_of: Callable[[bytes], bytes | None],
        begins_ms: int = 0,
    ) -> None:
        self.paths: dict[bytes, list[Transition]] = {}
        self.gaps: list[Revision] = []
        self.begins_ms = begins_ms
        self.content_of = content_of
        self.resumptions: dict[ActionId, list[Revision]] = defaultdict(list)
        """By action, the revisions that continued writing a file after a long pause."""
        self.first_number = revisions[0].number if revisions else 1
        """The number of the oldest revision that has not been pruned."""
        self.last_corrected: Revision | None = None
        """The latest revision whose timestamp was corrected, because the clock was set back."""
        self._session_of_node: dict[int | None, str | None] = {}
        self._latest_of_session: dict[_Session, tuple[ActionId, int]] = {}
        """The latest action of each session, and the time of its latest revision."""
        self._session_of_action: dict[ActionId, _Session] = {}
        self._last_without_details = 0
        for revision in revisions:
            if revision.since_ms is None:
                self._last_without_details = revision.number
            if revision.recorded_ms != revision.time_ms:
                self.last_corrected = revision
            if revision.action == "missed":
                self.gaps.append(revision)
            else:
                self._add(revision)

    def text_of(self, state: State) -> bytes:
        """Return the file content for a path's state; empty if not a file, or not stored."""
        return (self.content_of(state) or b"") if isinstance(state, bytes) else b""

    def below(self, scopes: Iterable[bytes]) -> list[bytes]:
        """Return the paths with recorded changes at or below any of the paths in ``scopes``.

        An empty path stands for the root, and selects all paths.
        """
        ordered = self._ordered_paths
        found = set[bytes]()
        for scope in scopes:
            if not scope:
                return ordered
            # "0" is the character after "/".
            start, end = (bisect_left(ordered, scope + suffix) for suffix in (b"/", b"0"))
            found.update(ordered[start:end], [scope] if scope in self.paths else [])
        return sorted(found)

    def other_paths_of_guest(self, path: bytes) -> list[bytes]:
        """Return the other paths in the history with the same VMID as a guest's configuration.

        The result is empty if ``path`` is not a guest configuration.
        """
        guest = guest_at(path)
        return [each for each in self._paths_by_vmid[guest.vmid] if each != path] if guest else []

    def goals(self, scopes: Iterable[bytes], target: Target) -> list[TargetState]:
        """Return the state to restore for each path that has changed since ``target``.

        ``target`` is the time or revision to roll back to. Only paths at or below those in
        ``scopes`` are included.
        """
        goals = (self._goal(self.paths[path], target) for path in self.below(scopes))
        return [goal for goal in goals if goal is not None]

    def gaps_hiding_changes(self, target: Target) -> list[Revision]:
        """Return the interruptions of the recording that make a rollback to ``target`` uncertain.

        There are two kinds: an interruption that spans the target's time, and one after the target
        for which the changed files are unknown.
        """
        match target:
            case SinceTime(moment_ms):
                later = [gap for gap in self.gaps if gap.time_ms >= moment_ms]
                return [gap for gap in later if gap.since_ms is None or gap.since_ms < moment_ms]
            case BeforeRevision(number):
                return [gap for gap in self.gaps if gap.since_ms is None and gap.number >= number]
            case ToRevision():
                return []

    def just_before(
        self, revision: Revision, scopes: Collection[bytes]
    ) -> SinceTime | BeforeRevision:
        """Return the ``undo`` argument that selects the state just before ``revision``.

        This is a time (``--since``) if that gives the right result for ``scopes``, the files and
        directories to undo. Otherwise it is the revision's number (``--before``).
        """
        # A time is preferred, since people can read it and use it on any node. But it can be
        # inexact: two revisions may share a millisecond, and a clock may have been wrong.
        exact = BeforeRevision(revision.number)
        moment = SinceTime(revision.time_ms if revision.since_ms is None else revision.since_ms)
        is_equivalent = (
            moment.moment_ms >= self.begins_ms
            and self.gaps_hiding_changes(moment) == self.gaps_hiding_changes(exact)
            and self.goals(scopes, moment) == self.goals(scopes, exact)
        )
        return moment if is_equivalent else exact

    @cached_property
    def _ordered_paths(self) -> list[bytes]:
        return sorted(self.paths)

    @cached_property
    def _paths_by_vmid(self) -> dict[int, list[bytes]]:
        places = defaultdict(list)
        for path in self.paths:
            if guest := guest_at(path):
                places[guest.vmid].append(path)
        return places

    # The state of one path at a target

    def _goal(self, changes: list[Transition], target: Target) -> TargetState | None:
        """Return the state that an undo to ``target`` must restore for one path.

        ``changes`` are all changes of the path, oldest first. Return None if the path has not
        changed since the target, or if a ``ToRevision`` target is not one of ``changes``. Also
        return None if the path still exists and the target is older than the history, because the
        old state is then unknown.
        """
        path = changes[0].path
        if isinstance(target, ToRevision):
            for place, change in enumerate(changes):
                if change.revision.number == target.number:
                    return TargetState(path, change.after, changes[place + 1 :] or [change])
            return None
        start = _count_before(changes, target)
        if start == len(changes):
            return None
        is_before_history = isinstance(target, SinceTime) and target.moment_ms < self.begins_ms
        # States from before the history began are unknown. Bringing back a removed file is still
        # safe, as it overwrites nothing.
        if is_before_history and changes[-1].after is not ABSENT:
            return None
        if gap := self._uncertain_revision(changes, start, target):
            return TargetState(path, UNKNOWN, changes[start:], gap)
        # Skip back over guest configurations with a task's lock, as nothing would release it.
        while start and guest_at(path) and lock_of(self.text_of(changes[start].before)):
            start -= 1
        return TargetState(path, changes[start].before, changes[start:])

    def _uncertain_revision(
        self, changes: list[Transition], start: int, target: SinceTime | BeforeRevision
    ) -> Revision | None:
        """Return the revision that makes a path's state at ``target`` uncertain; None if none does.

        ``changes[start:]`` are the path's changes that were recorded after ``target``. If the
        recording was interrupted, a change is only noticed later. So it may in fact have been made
        before ``target``. The state is also uncertain if an interruption lies between ``target``
        and the first of these changes, and it is unknown which files changed during it.
        """
        first = changes[start].revision
        unlisted = (gap for gap in self.gaps_hiding_changes(target) if gap.since_ms is None)
        if any(gap.number < first.number for gap in unlisted):
            return first  # the path may have changed in a gap whose changes were never listed
        if isinstance(target, SinceTime):
            for place in range(start, len(changes)):
                if _earliest_ms(changes, place) < target.moment_ms:
                    return changes[place].revision  # it may predate the target time
        return None

    # Building the timeline

    def _add(self, revision: Revision) -> None:
        action = self._action_of(revision)
        before = ABSENT if revision.action in ("create", "mkdir") else _state(revision.replaced)
        after = ABSENT if revision.action == "delete" else _state(revision.digest)
        if revision.target is not None:  # a rename changes two paths
            self._append(Transition(revision.target, revision, action, ABSENT, after))
            after = ABSENT
        self._append(Transition(revision.path, revision, action, before, after))

    def _append(self, change: Transition) -> None:
        changes = self.paths.setdefault(change.path, [])
        if changes and is_replaced_by(changes[-1].revision, change.revision):
            change = change._replace(before=changes.pop().before)
        # If no change is missing between two revisions, the state after the first is the state
        # before the second. So a digest that one of them lacks can be taken from the other.
        if changes and changes[-1].revision.number > self._last_without_details:
            previous = changes[-1]
            if change.before is UNKNOWN and previous.after is not ABSENT:
                change = change._replace(before=previous.after)
            elif previous.after is UNKNOWN and change.before is not ABSENT:
                changes[-1] = previous._replace(after=change.before)
        changes.append(change)

    def _action_of(self, revision: Revision) -> ActionId:
        """Assign a revision to an action (the changes of one command); return the action's id."""
        if revision.is_sync:  # all changes that were found at the end of one gap are one action
            return ActionId(-1 - len(self.gaps))
        # A revision without an author continues the latest session of its node.
        node = revision.writer
        self._session_of_node[node] = revision.author.session or self._session_of_node.get(node)
        session = _Session(node, self._session_of_node[node])
        previous = self.paths[revision.path][-1] if revision.path in self.paths else None

        action = ActionId(revision.number)  # a new action, unless it continues the latest one
        if session in self._latest_of_session:
            latest, latest_ms = self._latest_of_session[session]
            pause_ms = abs(revision.recorded_ms - latest_ms)
            fills_emptied_file = (
                previous is not None
                and (previous.action, previous.after, revision.action) == (latest, EMPTY, "write")
                and pause_ms <= FILLED_WITHIN_MS
            )
            if revision.author.is_task or pause_ms <= PAUSE_MS or fills_emptied_file:
                action = latest
        if previous is not None and previous.action != action and _may_resume(revision, previous):
            # Whether the file was still open is not known, so this may be the rest of a slow save.
            if previous.revision.is_sync:  # the save may have begun in a gap
                self.resumptions[action].append(revision)
            elif self._session_of_action[previous.action] == session:  # or in an earlier action
                action = previous.action
                self.resumptions[action].append(revision)
        self._latest_of_session[session] = (action, revision.recorded_ms)
        self._session_of_action[action] = session
        return action


def in_order(changes: Iterable[Transition]) -> list[Transition]:
    """Sort changes by revision. In a rename, the old path comes before the new one."""
    return sorted(changes, key=lambda each: (each.revision.number, each.after is not ABSENT))


def is_same(one: State, other: State) -> bool:
    """Whether two states of a path are equal. ``UNKNOWN`` equals nothing, not even itself."""
    return one == other and one is not UNKNOWN


def is_replaced_by(removal: Revision, rename: Revision) -> bool:
    """Whether two revisions are the two halves of one rename over an existing file.

    ``mv a b`` is recorded as the deletion of the old b (``removal``), followed by ``rename``.
    """
    is_pair = (removal.action, removal.path) == ("delete", rename.target)
    return is_pair and removal.version == rename.version


def _state(digest: bytes | None) -> State:
    """Interpret a value from a digest column of history.db.

    NULL means ``DIRECTORY``, and all zeros mean ``UNKNOWN`` content. Any other value is the SHA-256
    of a file, and is returned unchanged.
    """
    if digest is None:
        return DIRECTORY
    return UNKNOWN if digest == UNKNOWN_DIGEST else digest


def _may_resume(revision: Revision, previous: Transition) -> bool:
    """Whether ``revision`` could come from a program that still had the file open after a pause.

    An example is ``(echo a; sleep 60; echo b) > file``: the second write continues the first. A
    write that truncates the file never counts. ``previous`` is the file's preceding change.
    """
    return revision.is_in_place and previous.after is not ABSENT and not is_swap_file(revision.path)


def _count_before(changes: Sequence[Transition], target: SinceTime | BeforeRevision) -> int:
    """Return how many of a path's changes certainly precede the time or revision ``target``."""
    if isinstance(target, SinceTime):
        earlier = takewhile(lambda each: each.revision.time_ms < target.moment_ms, changes)
    else:
        earlier = takewhile(lambda each: each.revision.number < target.number, changes)
    return len(list(earlier))


def _earliest_ms(changes: Sequence[Transition], place: int) -> int:
    """Return the earliest time at which ``changes[place]`` may have been made.

    ``changes`` are all changes of one path, oldest first.
    """
    revision = changes[place].revision
    if revision.since_ms is not None:
        return revision.since_ms
    # The rest is for revisions of earlier releases, which only have the time of their recording.
    if revision.is_sync:
        return changes[place - 1].revision.time_ms if place else 0
    times = [change.revision.time_ms for change in changes[max(0, place - _BUSY_AFTER) : place]]
    was_busy = len(times) == _BUSY_AFTER and times[-1] - times[0] <= _BUSY_WITHIN_MS
    return times[-1] if was_busy else revision.time_ms
