"""Selects which changes the history records.

What programs write all the time would push out what people have done: locks, the states of HA, and
any file that is replaced every few seconds. Of such a busy file only the outcome is recorded, once
it is left alone. This runs in the history's thread, so that the event loop has no work with it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pmxcfs.history.database import Seen
from pmxcfs.history.feed import News, action_of, path_of, seen_of
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, Inode, is_lock_path

BUSY_AFTER = 5
"""A file is busy after it was replaced so many times in a row."""

CALM_S = 15.0
"""A file is left alone if it was not replaced for this long."""

PLACES_MAX = 10_000
HELD_BYTES_MAX = 32 * 2**20
"""What may be held back of busy files before all of it is recorded."""

DRAFT_COMMITS_MAX = 50
"""A draft is replaced into its place within so many commits, if a program is fast."""

_Key = tuple[Inode, bytes]


@dataclass(slots=True)
class _Place:
    """A name in a directory, and what happens there.

    Attributes:
        is_lock: whether nothing of it is ever recorded.
        is_state: whether a program keeps its state there, which only counts once it is gone.
        replaced: how often in a row, the last time at ``last_s``.
        was_there: whether there was anything before the changes that are held back.
        before: its content, if it was a file.
        held: these changes, as one.
        held_since: the tree's version after the first of them.
    """

    is_lock: bool
    is_state: bool
    replaced: int = 0
    last_s: float = 0.0
    was_there: bool = False
    before: bytes | None = None
    held: Seen | None = None
    held_since: int = 0

    @property
    def outcome(self) -> Seen | None:
        """What is to be recorded of the changes that are held back."""
        held = self.held
        if held is None or self.is_state:
            return held if held is not None and held.action == "delete" else None
        if held.action == "delete":  # and its last content comes back
            return held if self.was_there else None
        return replace(held, replaced=self.before)


class Selection:
    """Follows the changes of the tree, and selects those to record.

    Args:
        entries: of the tree, before the first change.
    """

    def __init__(self, entries: Iterable[Entry]) -> None:
        self._directories = {entry.inode: entry for entry in entries if entry.is_directory}
        self._places: dict[_Key, _Place] = {}
        self._held: dict[_Key, _Place] = {}
        self._held_bytes = 0

    @property
    def first_held(self) -> int | None:
        """The tree's version after the first change that is still to be recorded, if any."""
        held = (place.held_since for place in self._held.values() if place.outcome is not None)
        return min(held, default=None)

    def select(self, news: Sequence[News], now_s: float) -> Iterator[Seen | None]:
        """Yield what to record of these commits, and of earlier ones; None after each change.

        Args:
            news: in order.
            now_s: by a clock that is never set.
        """
        ends = _ends(news)
        for item in news:
            gone = self.follow(item.commit.changes)
            for change in item.commit.changes:
                if change.inode != ROOT_INODE:
                    yield from self._take(change, item, gone, ends, now_s)
                    yield None
        if self._held_bytes > HELD_BYTES_MAX:
            yield from self.release()
        yield from self.release(now_s - CALM_S)
        if len(self._places) > PLACES_MAX:
            self._places = dict(self._held)

    def release(self, since_s: float = float("inf")) -> list[Seen]:
        """Return the outcome for busy files that were left alone since then; by default for all."""
        chosen = []
        for key, place in list(self._held.items()):
            outcome = place.outcome
            if place.last_s < since_s and (outcome is not None or since_s != float("inf")):
                if outcome is not None:
                    chosen.append(outcome)
                self._drop_held(key, place)
        return chosen

    def follow(self, changes: Iterable[Change]) -> dict[Inode, Entry]:
        """Note changed directories, since the paths of their entries depend on them.

        Returns:
            The removed ones.
        """
        gone = {}
        for change in changes:
            after, before = change.after, change.before
            if after is not None:
                if after.is_directory:
                    self._directories[after.inode] = after
            elif before is not None and before.is_directory:
                self._directories.pop(before.inode, None)
                gone[before.inode] = before
        return gone

    def restart(self) -> None:
        """Start anew, because commits were missed."""
        self._places.clear()
        self._held.clear()
        self._held_bytes = 0

    def _take(
        self,
        change: Change,
        item: News,
        gone: Mapping[Inode, Entry],
        ends: Mapping[Inode, _Key],
        now_s: float,
    ) -> Iterator[Seen]:
        action = action_of(change)
        if action is None:
            return
        entry = change.after or change.before
        assert entry is not None, "a change has at least one side"
        here = (entry.parent, entry.name)
        key = ends.get(entry.inode, here)
        place = self._places.get(key) or self._look_at(key, gone)
        if place.is_lock:
            return
        if now_s - place.last_s > CALM_S:
            place.replaced = 0
        if _replaces(change, action):
            place.replaced += 1
            place.last_s = now_s
        is_busy = place.is_state or place.replaced > BUSY_AFTER
        if is_busy and key != here:
            return  # a draft, whose content comes with its rename
        seen = seen_of(change, item, self._directories.get, gone)
        assert seen is not None, "it is not the root's"
        if is_busy:
            self._hold(key, place, seen)
            return
        if place.held is not None:
            if place.outcome is not None:
                yield place.outcome
            self._drop_held(key, place)
        yield seen

    def _look_at(self, key: _Key, gone: Mapping[Inode, Entry]) -> _Place:
        parent, path = key
        directory = self._directories.get(parent) or gone.get(parent)
        if directory is not None and parent != ROOT_INODE:
            path = path_of(directory, self._directories.get, gone) + b"/" + path
        place = _Place(is_lock_path(path), _is_state_of_program(path))
        self._places[key] = place
        return place

    def _hold(self, key: _Key, place: _Place, seen: Seen) -> None:
        """Merge a change with those that are held back already."""
        if place.held is None:
            place.held_since = seen.version
            place.was_there = seen.action not in ("create", "mkdir", "rename")
            place.before = seen.replaced if place.was_there else None
            self._held_bytes += len(place.before or b"")
        else:
            self._held_bytes -= _size_of(place.held)
        action = seen.action
        if action not in ("delete", "mkdir", "touch"):
            action = "write" if place.was_there else "create"
        path = seen.target or seen.path
        place.held = replace(seen, action=action, path=path, target=None)
        self._held[key] = place
        self._held_bytes += _size_of(place.held)

    def _drop_held(self, key: _Key, place: _Place) -> None:
        if place.held is not None:
            self._held_bytes -= _size_of(place.held) + len(place.before or b"")
            place.held = place.before = None
        self._held.pop(key, None)


def first_undecided(news: Sequence[News]) -> int:
    """Return where the last commits begin whose meaning depends on the next ones.

    A file that was made a moment ago may be the draft of a busy one.
    """
    made: dict[Inode, int] = {}
    begin = max(0, len(news) - DRAFT_COMMITS_MAX)
    for number in range(begin, len(news)):
        for change in news[number].commit.changes:
            if change.before is None:
                if change.after is not None and not change.after.is_directory:
                    made[change.inode] = number
            elif action_of(change) in ("delete", "rename"):
                made.pop(change.inode, None)
    return min(made.values(), default=len(news))


def _ends(news: Sequence[News]) -> dict[Inode, _Key]:
    """Return where the files that were made here have ended.

    What is written to a draft belongs to the file that it becomes.
    """
    ends: dict[Inode, _Key] = {}
    for item in news:
        for change in item.commit.changes:
            after = change.after
            is_new = change.before is None and after is not None and not after.is_directory
            if after is not None and (is_new or change.inode in ends):
                ends[change.inode] = (after.parent, after.name)
    return ends


def _replaces(change: Change, action: str) -> bool:
    """Whether a change replaces content. Each save of a file has exactly one such change."""
    before = change.before
    is_cut = action == "write" and before is not None and before.size > 0
    return is_cut or action in ("delete", "touch")


def _is_state_of_program(path: bytes) -> bool:
    """Whether HA writes its state there, or to a draft of it."""
    names = path.split(b"/")
    is_manager = names[0] == b"ha" and names[-1].startswith(b"manager_status")
    return is_manager or (names[0] == b"nodes" and names[-1].startswith(b"lrm_status"))


def _size_of(seen: Seen) -> int:
    return len(seen.content or b"") + len(seen.replaced or b"")
