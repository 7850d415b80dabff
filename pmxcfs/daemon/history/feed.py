"""The change feed: reports every change to /etc/pve, once it is applied.

The receivers are watching clients and the history. Each has a bounded queue, and never delays the
daemon: changes that do not fit are counted as missed.

The history is notified of changes in batches. Modules outside the write path are not compiled.
After an idle period, such cold code takes as long as the whole change, so it runs after the change
is acknowledged. ``tests/e2e/replication/test_compiled_write_path.py`` fails if any of it runs
earlier.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

import trio

from pmxcfs.core.storage.effects import Commit, Effect, KeepTree
from pmxcfs.core.tree.entry import Entry, Inode
from pmxcfs.core.tree.paths import is_within
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.history.author_messages import (
    DELAY_S,
    PROMPT_DELAY_S,
    AuthorAnnouncer,
    is_announced,
)
from pmxcfs.daemon.history.author_tracker import AuthorTracker, Caller
from pmxcfs.daemon.history.coalescing import AppliedCommit, action_of, path_of
from pmxcfs.daemon.history.recorder import HistoryRecorder
from pmxcfs.daemon.loop.event_loop import callback_scheduler
from pmxcfs.daemon.replication.events import ChangesDropped

QUEUE_MAX: Final = 1024
"""The maximum number of changes that are queued for one watcher."""

BATCH_MAX: Final = 64


class PathChange(NamedTuple):
    """A change to one file or directory, as it is reported to watching clients.

    Source: docs/formats.md, "The control socket".
    """

    action: str
    path: bytes
    target: bytes | None
    size: int | None
    version: int
    writer: int | None
    time_s: int
    is_sync: bool
    caller: Caller | None = None


class Watcher:
    """A client that watches a file or directory in /etc/pve for changes.

    Args:
        path: the file or directory to watch, recursively; empty for the whole tree.
        hides: returns true for a path that must not be shown to this watcher.
    """

    def __init__(self, path: bytes, hides: Callable[[bytes], bool]) -> None:
        self._path = path
        self._hides = hides
        self._queue: list[PathChange] = []
        self._missed = 0
        self._has_changes = trio.Event()

    def put(self, change: PathChange) -> None:
        """Queue a change for this client, or count it as missed if the queue is full."""
        shown = self._view(change)
        if shown is None:
            return
        if len(self._queue) >= QUEUE_MAX:
            self._missed += 1
        else:
            self._queue.append(shown)
        self._has_changes.set()

    async def take(self) -> tuple[list[PathChange], int]:
        """Wait for changes; return them in order, with the number lost to queue overflow."""
        await self._has_changes.wait()
        taken = self._queue, self._missed
        self._queue = []
        self._missed = 0
        self._has_changes = trio.Event()
        return taken

    def _view(self, change: PathChange) -> PathChange | None:
        """Return a change as this watcher may see it; None if it is hidden or not watched.

        A move to a hidden path appears as a deletion, and a move from one appears as a creation.
        """
        target = None if change.target is None or self._hides(change.target) else change.target
        if self._hides(change.path):
            if target is None:
                return None
            change = change._replace(action="create", path=target, target=None)
        elif change.target is not None and target is None:
            change = change._replace(action="delete", target=None, size=None)
        paths = filter(None, (change.path, change.target))
        return change if any(is_within(path, self._path) for path in paths) else None


class ChangeFeed:
    """Passes each file change to any watching clients, and to the history if it is enabled.

    Args:
        tree: returns the current tree, to which the reported changes have already been applied.
        clock: returns UNIX seconds.
        history: the recorder for history.db; None if the history is disabled.

    Attributes:
        authors: the tracker in which the FUSE mount records the process that requests each change.
        announcer: tells the other nodes who has made a change; None without a history.
    """

    def __init__(
        self, tree: Callable[[], Tree], clock: Callable[[], float], history: HistoryRecorder | None
    ) -> None:
        self.authors = AuthorTracker()
        self.authors.is_enabled = history is not None
        self.announcer = None if history is None else AuthorAnnouncer(history.notes.append)
        self._tree = tree
        self._clock = clock
        self._history = history
        self._watchers: list[Watcher] = []
        self._batch: list[tuple[Commit, Caller | None, float, int | None]] = []
        self._timers: set[float] = set()  # their delays

    def __len__(self) -> int:
        """Return the number of watchers."""
        return len(self._watchers)

    @contextmanager
    def watch(self, path: bytes, hides: Callable[[bytes], bool]) -> Iterator[Watcher]:
        """Yield a Watcher that receives the changes at or below ``path`` during a ``with`` block.

        ``hides`` returns true for paths that the watching client must not see, such as those in
        priv/.
        """
        watcher = Watcher(path, hides)
        self._watchers.append(watcher)
        self.authors.is_enabled = True
        try:
            yield watcher
        finally:
            self._watchers.remove(watcher)
            self.authors.is_enabled = bool(self._watchers) or self._history is not None

    def put(self, effects: Sequence[Effect]) -> None:
        """Queue committed changes for the watching clients and the history; never block.

        ``effects`` is the output of the replication state machine, which includes the commits.
        """
        if not self.authors.is_enabled:
            return
        now_s = self._clock()
        commits = [
            (one, self.authors.take(one.ticket)) for one in effects if isinstance(one, Commit)
        ]
        if self._watchers:
            applied = [(AppliedCommit(commit, now_s), caller) for commit, caller in commits]
            for change in _with_paths(applied, self._tree()):
                for watcher in self._watchers:
                    watcher.put(change)
        if self.announcer is not None:
            for commit, caller in commits:
                fork_version = _fork_version(effects) if commit.is_copy else None
                self._batch.append((commit, caller, now_s, fork_version))
                if caller and not commit.is_replacement and is_announced(commit.changes):
                    self._set_timer(PROMPT_DELAY_S)
            if len(self._batch) >= BATCH_MAX:
                self._record()
            if not self._timers:
                self._set_timer(DELAY_S)

    async def settle(self) -> None:
        """Pass pending commits to the history, and wait for the authors that are under way."""
        self.catch_up()
        if self.announcer is not None:
            await self.announcer.wait_for_others()

    def catch_up(self) -> bool:
        """Pass pending commits to the history, and send their authors to the other nodes.

        Return false if some authors could not be sent yet, because their lookup is still running.
        """
        self._record()
        return self.announcer is None or self.announcer.announce()

    def _record(self) -> None:
        if not self._batch or self._history is None or self.announcer is None:
            return
        batch, self._batch = self._batch, []
        commits = []
        for commit, caller, time_s, fork_version in batch:
            applied = AppliedCommit(commit, time_s)
            applied.fork_version = fork_version
            commits.append(applied)
            if caller is not None:
                self.announcer.add(applied, caller)
            elif commit.is_replacement and not commit.is_own:
                self.announcer.expect(applied)
        self._history.put(commits)

    def _set_timer(self, delay_s: float) -> None:
        if delay_s not in self._timers:
            self._timers.add(delay_s)
            callback_scheduler().call_later(delay_s, partial(self._on_timer, delay_s))

    def _on_timer(self, delay_s: float) -> None:
        self._timers.remove(delay_s)
        if not self.catch_up():
            self._set_timer(PROMPT_DELAY_S)


def _fork_version(effects: Sequence[Effect]) -> int | None:
    """Return the last database version this node shared with the cluster before they diverged.

    ``effects`` is the output of the replication state machine. Return None unless it reports a
    synchronisation that discards local changes. Return 0 if it does, but the version is unknown.
    """
    for effect in effects:
        if isinstance(effect, KeepTree):
            loss = effect.loss
            return 0 if loss is None or loss.fork is None else loss.fork.certain
    return 0 if any(isinstance(effect, ChangesDropped) for effect in effects) else None


def _with_paths(
    commits: list[tuple[AppliedCommit, Caller | None]], tree: Tree
) -> Iterator[PathChange]:
    """Yield each change of these commits with its full path.

    The path is also found if the commits have removed one of its parent directories.
    """
    gone = {change.inode: change.before for commit, _ in commits for change in commit.changes}

    def entry_of(inode: Inode) -> Entry | None:
        return tree.get(inode) or gone.get(inode)

    for commit, caller in commits:
        for change in commit.changes:
            first = change.before or change.after
            after = change.after
            action = "write" if commit.is_replacement and change.before else action_of(change)
            if first is not None and change.before != after:
                yield PathChange(
                    action=action,
                    path=path_of(first, entry_of),
                    target=path_of(after, entry_of) if action == "rename" and after else None,
                    size=None if after is None or after.is_directory else after.size,
                    version=commit.version if after is None else after.version,
                    writer=after.writer if after else None if commit.is_copy else commit.key[0],
                    time_s=int(commit.time_s),
                    is_sync=commit.is_copy,
                    caller=caller,
                )
