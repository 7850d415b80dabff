"""The change feed: reports every change of the tree to clients, once it is on disk.

The receivers are watching clients and the history. Each has a bounded queue, and never delays the
daemon: changes that do not fit are counted as missed.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

import trio

from pmxcfs.history.commits import Commits
from pmxcfs.history.database import Missed, RecordedAuthor, Seen
from pmxcfs.replication.events import Answer, Commit, Effect, Ticket
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.tree.tree import Tree

QUEUE_MAX = 1024
"""How many changes wait for one watcher."""


class News(NamedTuple):
    """What was committed, when (UNIX seconds), and by whom, if that is known."""

    commit: Commit
    time_s: int
    author: RecordedAuthor | None = None


class Watcher:
    """A client that watches a part of the tree.

    Args:
        path: what to watch, with all below it; empty for all.
        hides: tells which paths must not be shown to this watcher.
    """

    def __init__(self, path: bytes, hides: Callable[[bytes], bool]) -> None:
        self._path = path
        self._hides = hides
        self._queue: deque[Seen] = deque()
        self._missed = 0
        self._news = trio.Event()

    def put(self, seen: Seen) -> None:
        """Queue a change, or count it as missed if there is no room."""
        shown = self._view(seen)
        if shown is None:
            return
        if self._missed or len(self._queue) >= QUEUE_MAX:
            self._missed += 1
        else:
            self._queue.append(
                replace(shown, content=None, replaced=None)
            )  # watchers get no contents
        self._news.set()

    async def take(self) -> list[Seen | Missed]:
        """Wait for changes, and return all of them in order."""
        await self._news.wait()
        self._news = trio.Event()
        news: list[Seen | Missed] = [*self._queue]
        if self._missed:
            news.append(Missed(self._missed))
        self._queue.clear()
        self._missed = 0
        return news

    def _view(self, seen: Seen) -> Seen | None:
        """Return the visible part of a change; a move to a private path appears as a deletion."""
        target = None if seen.target is None or self._hides(seen.target) else seen.target
        if self._hides(seen.path):
            if target is None:
                return None
            seen = replace(seen, action="create", path=target, target=None)
        elif seen.target is not None and target is None:
            seen = replace(seen, action="delete", target=None, size=None)
        is_near = any(map(self._is_below, filter(None, (seen.path, seen.target))))
        return seen if is_near else None

    def _is_below(self, path: bytes) -> bool:
        return not self._path or path == self._path or path.startswith(self._path + b"/")


class ChangeFeed:
    """Distributes the changes of the tree.

    Args:
        tree: returns the present tree, to which all changes are applied already.
        commits: has the changes. They cost nothing while there is no receiver.
        author_of: returns who has made a change, by its ticket; asked once for each.
    """

    def __init__(
        self,
        tree: Callable[[], Tree],
        commits: Commits,
        author_of: Callable[[Ticket], RecordedAuthor | None] = lambda ticket: None,
    ) -> None:
        self._tree = tree
        self._commits = commits
        commits.take = self.take
        self._author_of = author_of
        self._watchers: list[Watcher] = []
        self._recorders: list[Callable[[Sequence[News]], None]] = []

    def attach(self, record: Callable[[Sequence[News]], None]) -> None:
        """Report every commit to a function, which must not block, as long as the daemon runs."""
        self._recorders.append(record)
        self._note_receivers()

    def __len__(self) -> int:
        """Return the number of watchers."""
        return len(self._watchers)

    @contextmanager
    def watched(self, path: bytes, hides: Callable[[bytes], bool]) -> Iterator[Watcher]:
        """Watch for the duration of the block."""
        self.catch_up()
        watcher = Watcher(path, hides)
        self._watchers.append(watcher)
        self._note_receivers()
        try:
            yield watcher
        finally:
            self._watchers.remove(watcher)
            self._note_receivers()

    def _note_receivers(self) -> None:
        self._commits.are_urgent = bool(self._watchers)  # their paths are those of the present tree
        self._commits.are_followed = bool(self._watchers or self._recorders)

    def catch_up(self) -> None:
        """Distribute what was committed until now."""
        self._commits.pass_on()

    def take(self, effects: Sequence[Effect], now_s: int) -> None:
        """Distribute the changes among the performed effects; never blocks."""
        news: list[News] = []
        for effect in effects:
            if isinstance(effect, Commit):
                news.append(News(effect, now_s))
            elif isinstance(effect, Answer):  # it comes next after the change that was asked for
                author = self._author_of(effect.ticket)
                if author is not None and news and news[-1].commit.is_own:
                    news[-1] = news[-1]._replace(author=author)
        for record in self._recorders:
            record(news)
        if self._watchers:
            self._tell_watchers(news)

    def _tell_watchers(self, news: Sequence[News]) -> None:
        tree = self._tree()
        gone = {
            change.before.inode: change.before
            for item in news
            for change in item.commit.changes
            if change.before is not None and change.after is None
        }
        for item in news:
            for change in item.commit.changes:
                seen = seen_of(change, item, tree.get, gone)
                if seen is not None:
                    for watcher in self._watchers:
                        watcher.put(seen)


def seen_of(
    change: Change,
    item: News,
    entry_of: Callable[[Inode], Entry | None],
    gone: Mapping[Inode, Entry],
) -> Seen | None:
    """Return a change with its path; None for the root, which changes with every other entry.

    Args:
        change: one of the commit's.
        item: the commit.
        entry_of: returns the present entry of a directory.
        gone: the entries that were removed in the meantime.
    """
    action = action_of(change)
    if change.inode == ROOT_INODE or action is None:
        return None
    before, after, commit = change.before, change.after, item.commit
    first = before or after
    stamp = after or _root_after(commit) or entry_of(ROOT_INODE)
    assert first is not None, "a change has at least one side"
    assert stamp is not None, "a tree has a root"
    return Seen(
        action=action,
        path=path_of(first, entry_of, gone),
        target=path_of(after, entry_of, gone) if action == "rename" and after else None,
        size=None if after is None or after.is_directory else after.size,
        version=stamp.version,
        writer=None if commit.is_copy and after is None else stamp.writer,
        time_s=item.time_s,
        is_sync=commit.is_copy,
        content=_content_of(after),
        replaced=_content_of(before),
        author=item.author,
    )


def action_of(change: Change) -> str | None:
    """Return the word for a change; None if nothing differs."""
    before, after = change.before, change.after
    if after is None:
        return "delete"
    if before is None:
        return "mkdir" if after.is_directory else "create"
    if (before.parent, before.name) != (after.parent, after.name):
        return "rename"
    if (before.size, before.data) != (after.size, after.data):
        return "write"
    return "touch" if before != after else None


def path_of(
    entry: Entry, entry_of: Callable[[Inode], Entry | None], gone: Mapping[Inode, Entry]
) -> bytes:
    """Return an entry's path, even if its directory has been removed in the meantime."""
    names = [entry.name]
    while entry.parent != ROOT_INODE:
        parent = entry_of(entry.parent) or gone.get(entry.parent)
        if parent is None:
            break
        entry = parent
        names.append(entry.name)
    return b"/".join(reversed(names))


def _root_after(commit: Commit) -> Entry | None:
    for change in reversed(commit.changes):
        if change.inode == ROOT_INODE:
            return change.after
    return None


def _content_of(entry: Entry | None) -> bytes | None:
    if entry is None or entry.is_directory:
        return None
    return entry.data or bytes(entry.size)  # a file may have a size and no data: zeros
