"""Writes file changes to history.db in a background thread; the event loop only queues them."""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import groupby, islice
from operator import attrgetter
from pathlib import Path
from typing import Any

from pmxcfs.core.history.db_reader import CLOCK_TOLERANCE_MS
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Commit
from pmxcfs.core.tree.entry import Entry, combine_changes
from pmxcfs.daemon.history.author_messages import ARRIVAL_S, Attribution
from pmxcfs.daemon.history.coalescing import AppliedCommit, Key, Step, StepCoalescer
from pmxcfs.daemon.history.db_writer import CORRUPTION_ERRORS, WRITE_ERRORS, HistoryStore, set_aside

log = get_logger("main")

GATHER_S = 0.6
"""How long changes are collected, so that they are written in one transaction."""

IDLE_S = 15.0
"""The interval for retrying after a write failure, and for deleting expired secret contents."""

SHUTDOWN_WAIT_S_MAX = 2.0

QUEUE_BYTES_MAX = 96 * 2**20
"""The queue's size limit. Beyond it, the queued changes are only recorded as a gap.

The recorder's thread is woken at a quarter of this size.
"""

REMEMBERED_MAX = 20_000
"""How many revisions may wait for their author, and how many authors for their revision."""

REMEMBERED_S = 40.0
"""How long they wait at least. The latest to arrive is the guess of a web user, within 32 s."""

REMEMBERED_MIN = 1000
"""How many wait for any length of time, as when a disk or the network stalls."""


class _Expiry:
    """Removes the entries of a dict that have waited long enough, without a time for each."""

    def __init__(self, waiting: dict[Key, Any]) -> None:
        self._waiting = waiting
        self._counted_s = time.monotonic()
        self._older = 0
        """How many of the entries were added before ``_counted_s``. They are the first ones."""

    def run(self, now_s: float) -> None:
        waiting = self._waiting
        is_due = now_s >= self._counted_s + REMEMBERED_S
        expired = min(self._older, len(waiting) - REMEMBERED_MIN) if is_due else 0
        for key in list(islice(waiting, max(0, expired, len(waiting) - REMEMBERED_MAX))):
            del waiting[key]
            self._older -= 1
        if is_due:
            self._counted_s, self._older = now_s, len(waiting)


class HistoryRecorder:
    """Writes file changes to history.db in a background thread, until ``stop`` is called.

    Args:
        path: the path of history.db. A damaged file is renamed, and a new one is created.
        open_store: opens history.db; it is called in the thread, and may raise one of WRITE_ERRORS.
        entries: the tree before the first change.

    Attributes:
        notes: a queue of authors, each with the ids of their changes. The thread stores them with
            the matching revisions.
        written: how many revisions were stored.
        missed: how many changes got no revision of their own, because the queue overflowed or
            history.db could not be written.
        trouble: why the history cannot be written; empty if it can.
        may_checkpoint: whether the stop empties the write-ahead log, which syncs the disk.
    """

    def __init__(
        self, path: Path, open_store: Callable[[], HistoryStore], entries: Iterable[Entry]
    ) -> None:
        self.notes: deque[Attribution] = deque(maxlen=REMEMBERED_MAX)
        self.written = self.missed = 0
        self.trouble = ""
        self.may_checkpoint = True
        self._path = path
        self._open_store = open_store
        self._store: HistoryStore | None = None
        self._steps = StepCoalescer(entries)
        self._before_gap: list[Entry] | None = list(self._steps.entries.values())
        """During a gap in the recording, the tree's entries from before the gap; else None."""
        self._fork_version: int | None = None
        """If local changes were dropped during a gap, a tree version from before them."""
        self._last_commit_s = time.time()
        self._queued_at_s = time.monotonic()
        self._stored_until_s: float | None = self._last_commit_s
        """The latest time that a stored revision can have; None once history.db was checked."""
        self._clock_stable_since_s: float | None = self._last_commit_s
        """The time of the daemon's start or the clock's last forward jump; None once stored."""
        self._in_sync_s: float | None = None
        self._revisions: dict[Key, tuple[int, list[Key]]] = {}
        self._late_attributed: list[tuple[int, list[Key]]] = []
        self._queue: list[AppliedCommit] = []
        self._queued_bytes = 0
        self._flushes: list[Callable[[], object]] = []
        self._is_stopping = False
        self._work = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)
        self._thread.start()

    def stop(self, within_s: float) -> bool:
        """Write the queued changes, and wait for the thread; return false after a timeout."""
        with self._work:
            self._is_stopping = True
            self._work.notify()
        self._thread.join(within_s)
        return not self._thread.is_alive()

    def flush(self, on_written: Callable[[], object]) -> None:
        """Make the recorder's thread write all queued changes to history.db without delay.

        The thread calls ``on_written`` afterwards, even if writing has failed.
        """
        with self._work:
            self._flushes.append(on_written)
            self._work.notify()

    def note_in_sync(self, time_s: float) -> None:
        """At shutdown, record that this node had received all cluster changes until ``time_s``."""
        self._in_sync_s = time_s

    def put(self, commits: list[AppliedCommit]) -> None:
        """Queue commits for the recorder's thread to write to history.db; never block."""
        with self._work:
            was_idle = not self._queue
            self._queue += commits
            self._queued_at_s = time.monotonic()
            if self._queued_bytes > QUEUE_BYTES_MAX:
                self.missed += len(self._queue)
                changes = combine_changes(each for one in self._queue for each in one.changes)
                copy = AppliedCommit(Commit(tuple(changes), is_copy=True), commits[-1].time_s)
                copy.version = next((one.version for one in self._queue[::-1] if one.version), 0)
                forks = (one.fork_version for one in self._queue if one.fork_version is not None)
                copy.fork_version = min(forks, default=None)
                self._queue = [copy]
                self._queued_bytes = 0
            self._queued_bytes += sum([commit.size_bytes for commit in commits])
            if was_idle or self._is_urgent():
                self._work.notify()

    def _is_urgent(self) -> bool:
        return self._is_stopping or bool(self._flushes) or self._queued_bytes > QUEUE_BYTES_MAX / 4

    def _run(self) -> None:
        stored_at_s = self._queued_at_s
        offset_s = time.time() - time.monotonic()
        expiries = _Expiry(self._steps.authors), _Expiry(self._revisions)
        self._write()
        is_last = False
        while not is_last:
            with self._work:
                self._work.wait_for(lambda: self._is_urgent() or self._queue, IDLE_S)
                self._work.wait_for(self._is_urgent, GATHER_S)
                commits = self._queue
                flushes = self._flushes
                is_last = self._is_stopping
                self._queue = []
                self._flushes = []
                self._queued_bytes = 0
                queued_at_s = self._queued_at_s
                if commits and not flushes:  # wait for the authors to be announced
                    self._work.wait_for(self._is_urgent, ARRIVAL_S)
            # The monotonic clock gives the age of the stored revisions, even after a clock step.
            monotonic_s = time.monotonic()
            now_s = time.time()
            if now_s - monotonic_s > offset_s + CLOCK_TOLERANCE_MS / 1000:
                self._clock_stable_since_s = now_s
            offset_s = now_s - monotonic_s
            self._stored_until_s = stored_at_s + offset_s
            stored_at_s = queued_at_s
            self._collect_authors()
            self._apply_commits(commits)
            self._write(is_forced=is_last or bool(flushes))
            for expiry in expiries:
                expiry.run(monotonic_s)
            for on_written in flushes:
                on_written()
        if self._store is not None:  # the last write succeeded, so all changes are stored
            if self._in_sync_s is not None:
                with suppress(*WRITE_ERRORS):  # then the next gap begins at the last change
                    self._store.note_in_sync(self._in_sync_s)
            if self.may_checkpoint:
                self._store.close()
            else:
                self._store.abandon()

    def _collect_authors(self) -> None:
        while self.notes:
            author, keys = self.notes.popleft()
            self._steps.authors.update(dict.fromkeys(keys, author))
            self._late_attributed += [
                self._revisions[key] for key in keys if key in self._revisions
            ]

    def _apply_commits(self, commits: list[AppliedCommit]) -> None:
        for is_copy, some in groupby(commits, attrgetter("is_copy")):
            if is_copy:
                self._write(is_forced=True)
                self._before_gap = self._before_gap or list(self._steps.entries.values())
            for commit in some:
                self._steps.add(commit)
                if commit.fork_version is not None and self._fork_version is None:
                    self._fork_version = commit.fork_version
            self._last_commit_s = commit.time_s
            if is_copy:
                self._write()

    def _write(self, *, is_forced: bool = False) -> None:
        """Write the pending revisions to history.db.

        If writing fails, a gap (a period without recording) begins. The next successful call ends
        the gap by storing the differences between the last recorded state and the tree.
        """
        steps = self._steps.take()
        version = self._steps.version
        try:
            store = self._store = self._store or self._open_store()
            store.expire(time.time())
            if self._clock_stable_since_s is not None:
                store.record_clock_stable_since(self._clock_stable_since_s)
                self._clock_stable_since_s = None
            if self._stored_until_s is not None:
                store.limit_times(self._stored_until_s)
                self._stored_until_s = None
            if self._before_gap is not None:
                self._end_gap(store, self._before_gap)
                self.missed += len(steps)
            elif steps or self._late_attributed or is_forced:
                self._append(store, steps, version)
            self._before_gap = None
            self._fork_version = None
        except WRITE_ERRORS as error:
            self.missed += len(steps)
            if self._store is not None:
                with suppress(*WRITE_ERRORS):
                    self._store.abandon()
            self._store = None
            self._late_attributed = []
            self._revisions.clear()
            if self._before_gap is None:
                lost = (step.before for step in steps if step.before is not None)
                self._before_gap = [*self._steps.entries.values(), *lost]
            is_first = not self.trouble
            self.trouble = str(error)
            if isinstance(error, CORRUPTION_ERRORS):
                set_aside(self._path, error)
                if is_first:
                    self._write()
            elif is_first:
                log.warning("the history of changes cannot be written", reason=self.trouble)
        else:
            if self.trouble:
                log.info("the history of changes can be written again", missed=self.missed)
            self.trouble = ""

    def _end_gap(self, store: HistoryStore, former: list[Entry]) -> None:
        """Store the changes that were missed while the history was not being recorded.

        They are found by comparing the tree with its last recorded state. ``former`` has the tree's
        entries from before the interruption, which supply the old file contents.
        """
        manifest = store.manifest()
        steps = self._steps
        known = self._fork_version
        store.end_gap(
            steps.compare(manifest, former),
            steps.version,
            self._last_commit_s,
            lambda: max(known or 0, steps.last_unchanged_version(manifest)),
            has_diverged=known is not None,
        )

    def _append(self, store: HistoryStore, steps: list[Step], version: int) -> None:
        """Store new revisions, and add authors that arrived late to already stored revisions."""
        authors = [self._steps.author_of(step.keys) for step in steps]
        named = {number: self._steps.author_of(keys) for number, keys in self._late_attributed}
        self._late_attributed = []
        first = store.append(steps, authors, named, version, self._steps.time_s)
        for number, (step, author) in enumerate(zip(steps, authors, strict=True), first):
            if author is None or author.is_web:
                self._revisions[step.keys[-1]] = (number, step.keys)
        self.written += len(steps)


@contextmanager
def record_history(
    path: Path,
    budget_bytes: int,
    entries: Iterable[Entry],
    *,
    run_dir: Path | None = None,
    name_of: Callable[[int], str | None] = lambda writer: None,
) -> Iterator[HistoryRecorder | None]:
    """Record the tree's changes in history.db for the duration of a ``with`` block.

    ``entries`` is the tree at the start; see ``HistoryStore`` for the other arguments. If
    ``budget_bytes`` is 0, nothing is recorded, and the stored contents of secret files are deleted.
    """
    if not budget_bytes:
        threading.Thread(target=_delete_private, args=(path,), daemon=True).start()
        yield None
        return
    recorder = HistoryRecorder(
        path, lambda: HistoryStore(path, budget_bytes, run_dir, name_of), entries
    )
    try:
        yield recorder
    finally:
        if not recorder.stop(SHUTDOWN_WAIT_S_MAX):
            log.warning(
                "the history was not flushed in time at shutdown, so the latest changes may not "
                "have been recorded"
            )


def _delete_private(path: Path) -> None:
    with suppress(*WRITE_ERRORS):
        if path.exists():
            store = HistoryStore(path, QUEUE_BYTES_MAX)
            store.expire(2**40)
            store.close()
