"""The change feed: reports every change of the tree, once it is on disk.

The receivers are watching clients and the history. Each has a bounded queue, and never delays the
daemon: changes that do not fit are counted as missed.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import trio

from pmxcfs.history.announcer import Announcer
from pmxcfs.history.authors import Caller
from pmxcfs.history.commits import Commits, Timed
from pmxcfs.history.recorder import HistoryRecorder
from pmxcfs.history.steps import action_of, path_of
from pmxcfs.replication.events import Ticket
from pmxcfs.tree.entry import ROOT_INODE, Entry, Inode
from pmxcfs.tree.tree import Tree

QUEUE_MAX = 1024
"""How many changes wait for one watcher."""


class PathChange(NamedTuple):
    """A change of one entry; see docs/protocol/interfaces.md, "The control socket"."""

    action: str
    path: bytes
    target: bytes | None
    size: int | None
    version: int
    writer: int | None
    time_s: int
    is_sync: bool
    caller: Caller | None = None


class Missed(NamedTuple):
    """How many changes a watcher has missed."""

    changes: int


class Watcher:
    """A client that watches a part of the tree.

    Args:
        path: what to watch, with all below it; empty for all.
        hides: tells which paths must not be shown to this watcher.
    """

    def __init__(self, path: bytes, hides: Callable[[bytes], bool]) -> None:
        self._path = path
        self._hides = hides
        self._queue: deque[PathChange] = deque()
        self._missed = 0
        self._news = trio.Event()

    def put(self, change: PathChange) -> None:
        """Queue a change, or count it as missed if there is no room."""
        shown = self._view(change)
        if shown is None:
            return
        if self._missed or len(self._queue) >= QUEUE_MAX:
            self._missed += 1
        else:
            self._queue.append(shown)
        self._news.set()

    async def take(self) -> list[PathChange | Missed]:
        """Wait for changes, and return all of them in order."""
        await self._news.wait()
        self._news = trio.Event()
        news: list[PathChange | Missed] = [*self._queue]
        if self._missed:
            news.append(Missed(self._missed))
        self._queue.clear()
        self._missed = 0
        return news

    def _view(self, change: PathChange) -> PathChange | None:
        """Return the visible part of a change; a move to a private path appears as a deletion."""
        target = None if change.target is None or self._hides(change.target) else change.target
        if self._hides(change.path):
            if target is None:
                return None
            change = change._replace(action="create", path=target, target=None)
        elif change.target is not None and target is None:
            change = change._replace(action="delete", target=None, size=None)
        is_near = any(map(self._is_below, filter(None, (change.path, change.target))))
        return change if is_near else None

    def _is_below(self, path: bytes) -> bool:
        return not self._path or path == self._path or path.startswith(self._path + b"/")


class ChangeFeed:
    """Distributes the changes of the tree.

    Args:
        tree: returns the present tree, to which all changes are applied already.
        commits: has the changes. They cost nothing while there is no receiver.
        caller_of: returns who has asked for a change, by its ticket; asked once for each.
        history: records the changes, unless that is turned off.

    Attributes:
        announcer: tells the other nodes who has made a change; None without a history.
    """

    def __init__(
        self,
        tree: Callable[[], Tree],
        commits: Commits,
        caller_of: Callable[[Ticket], Caller | None] = lambda ticket: None,
        history: HistoryRecorder | None = None,
    ) -> None:
        self.announcer = None if history is None else Announcer(history.put_note)
        self._tree = tree
        self._commits = commits
        commits.take = self.take
        self._caller_of = caller_of
        self._history = history
        self._watchers: list[Watcher] = []
        self._note_receivers()

    def __len__(self) -> int:
        """Return the number of watchers."""
        return len(self._watchers)

    @contextmanager
    def watched(self, path: bytes, hides: Callable[[bytes], bool]) -> Iterator[Watcher]:
        """Watch for the duration of the block."""
        self._commits.pass_on()
        watcher = Watcher(path, hides)
        self._watchers.append(watcher)
        self._note_receivers()
        try:
            yield watcher
        finally:
            self._watchers.remove(watcher)
            self._note_receivers()

    def catch_up(self) -> None:
        """Distribute what was committed until now."""
        self._commits.pass_on()
        if self.announcer is not None:
            self.announcer.announce()

    def take(self, commits: list[Timed]) -> None:
        """Distribute commits; never blocks."""
        callers = [
            None if commit.ticket is None else self._caller_of(commit.ticket)
            for commit, _ in commits
        ]
        if self._history is not None and self.announcer is not None:
            self._history.put(commits)
            self.announcer.add(commits, callers)
        if self._watchers:
            for change in _with_paths(commits, callers, self._tree()):
                for watcher in self._watchers:
                    watcher.put(change)

    def _note_receivers(self) -> None:
        self._commits.are_urgent = bool(self._watchers)  # their paths are those of the present tree
        self._commits.are_followed = bool(self._watchers) or self._history is not None


def _with_paths(
    commits: list[Timed], callers: list[Caller | None], tree: Tree
) -> Iterator[PathChange]:
    """Yield the changes of all entries but the root, also those in directories that are gone."""
    gone = {change.inode: change.before for commit, _ in commits for change in commit.changes}

    def entry_of(inode: Inode) -> Entry | None:
        return tree.get(inode) or gone.get(inode)

    for (commit, time_s), caller in zip(commits, callers, strict=True):
        last = commit.changes[-1] if commit.changes else None
        root = last.after if last and last.inode == ROOT_INODE and last.after else tree.root
        for change in commit.changes:
            first, after, action = change.before or change.after, change.after, action_of(change)
            if first is not None and change.inode != ROOT_INODE and change.before != after:
                yield PathChange(
                    action=action,
                    path=path_of(first, entry_of),
                    target=path_of(after, entry_of) if action == "rename" and after else None,
                    size=None if after is None or after.is_directory else after.size,
                    version=(after or root).version,
                    writer=None if commit.is_copy and after is None else (after or root).writer,
                    time_s=int(time_s),
                    is_sync=commit.is_copy,
                    caller=caller,
                )
