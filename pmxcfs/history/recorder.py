"""Records the history of changes, in a thread of its own.

The event loop only queues what was committed. Which of it is recorded, and in which form, is
decided in the thread, and so is everything that may wait for the disk.
"""

import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from pmxcfs.history.database import Missed, Seen
from pmxcfs.history.feed import News
from pmxcfs.history.selection import CALM_S, Selection, first_undecided
from pmxcfs.history.store import WRITE_ERRORS, HistoryStore
from pmxcfs.log import get_logger
from pmxcfs.tree.entry import Change, Entry

log = get_logger("main")

GATHER_S = 1.0
"""How long to gather changes for one transaction."""

HISTORY_QUEUE_MAX = 20_000
HISTORY_QUEUE_BYTES_MAX = 64 * 2**20
END_S_MAX = 2.0

_OVERHEAD_BYTES = 500
_LATER_S = 2**40
_PORTION = 50
"""How many changes to process before the event loop may run again."""


class HistoryRecorder:
    """Writes the history in a thread. Changes that do not fit into its queue count as missed.

    Args:
        open_store: opens the history, in the thread; raises one of WRITE_ERRORS.
        entries: of the tree, before the first change.
        run_dir: where the daemon can be asked to write what it holds back.
        gather_s: how long changes are gathered.

    Attributes:
        written: how many changes are in the history.
        missed: how many are not.
    """

    def __init__(
        self,
        open_store: Callable[[], HistoryStore],
        entries: Sequence[Entry],
        *,
        run_dir: Path | None = None,
        gather_s: float = GATHER_S,
    ) -> None:
        self.written = 0
        self.missed = 0
        self._open_store = open_store
        self._selection = Selection(entries)
        self._version = max((entry.version for entry in entries), default=0)
        self._first_version = self._version
        self._run_dir = run_dir
        self._gather_s = gather_s
        self._store: HistoryStore | None = None
        self._queue: deque[News] = deque()
        self._queued_bytes = 0
        self._missed_now = 0
        self._directories: list[Change] = []
        self._complaint = ""
        self._is_stopping = False
        self._flushes: list[Callable[[], object]] = []
        self._work = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="history", daemon=True)

    def start(self) -> None:
        """Start writing."""
        self._thread.start()

    def stop(self, within_s: float) -> bool:
        """Write the queued changes, and wait for the thread; false after a timeout."""
        with self._work:
            self._is_stopping = True
            self._work.notify()
        self._thread.join(within_s)
        return not self._thread.is_alive()

    def flush(self, on_written: Callable[[], object]) -> None:
        """Write everything now, also what is held back; never blocks.

        Args:
            on_written: called in the thread once that is done, or has failed.
        """
        with self._work:
            self._flushes.append(on_written)
            self._work.notify()

    def put(self, news: Sequence[News]) -> None:
        """Queue commits; never blocks."""
        with self._work:
            is_first = not self._queue
            for item in news:
                size = _size_bytes(item)
                if self._missed_now or not self._has_room(size):
                    self._miss(item)
                else:
                    self._queue.append(item)
                    self._queued_bytes += size
            if is_first:
                self._work.notify()

    def _has_room(self, size: int) -> bool:
        is_short = len(self._queue) < HISTORY_QUEUE_MAX
        return is_short and self._queued_bytes + size <= HISTORY_QUEUE_BYTES_MAX

    def _miss(self, item: News) -> None:
        """Count a commit as missed; changed directories are needed for the paths of later ones."""
        count = max(1, len(item.commit.changes) - 1)  # the root's comes with every other
        self._missed_now += count
        self.missed += count
        for change in item.commit.changes:
            entry = change.after or change.before
            if entry is not None and entry.is_directory:
                self._directories.append(change)

    def _run(self) -> None:
        self._write([])  # before there is anything to lose; this also notes gaps
        is_last = False
        carried: list[News] = []
        while not is_last:
            idle_s = self._idle_s()
            with self._work:
                self._wait(0 if carried else idle_s)
                news, missed = list(self._queue), self._missed_now
                directories, flushes = self._directories, self._flushes
                self._queue.clear()
                self._directories, self._flushes = [], []
                self._queued_bytes = self._missed_now = 0
                is_last = self._is_stopping
            is_all = is_last or bool(flushes)
            decided = len(news) if is_all or missed else first_undecided(news)
            self._record([*carried, *news[:decided]], missed, is_all=is_all)
            carried = news[decided:]
            self._selection.follow(directories)
            for on_written in flushes:
                on_written()
        if self._store is not None:
            self._store.close()

    def _wait(self, idle_s: float | None) -> None:
        """Wait for work, and gather more of it."""

        def is_urgent() -> bool:
            return self._is_stopping or bool(self._flushes)

        self._work.wait_for(lambda: is_urgent() or self._queue or self._missed_now, idle_s)
        self._work.wait_for(is_urgent, self._gather_s)

    def _idle_s(self) -> float | None:
        """Return after which time there is something to do without a change."""
        if self._selection.first_held is not None:
            return CALM_S
        if self._store is None:
            return None
        try:
            next_s = self._store.delete_expired()
        except WRITE_ERRORS as error:
            self._complain(f"{type(error).__name__}: {error}")
            return CALM_S
        return None if next_s is None else max(1.0, next_s - time.time())

    def _record(self, news: Sequence[News], missed: int, *, is_all: bool) -> None:
        """Write the selected changes of these commits, and how many were missed after them."""
        chosen: list[Seen | Missed] = []
        count = 0
        for seen in self._selection.select(news, time.monotonic()):
            if seen is not None:
                chosen.append(seen)
                continue
            count += 1
            if not count % _PORTION:
                os.sched_yield()
        if news:
            self._version = _version_after(news[-1]) or self._version
        if is_all or missed:
            chosen += self._selection.release()
        if missed:
            self._selection.restart()
            chosen.append(Missed(missed))
        if chosen or is_all:
            self._write(chosen)

    def _write(self, news: list[Seen | Missed]) -> None:
        """Write changes, and up to which version of the tree the history is complete."""
        try:
            if self._store is None:
                self._store = self._open_store()
                news = [*self._gap(self._store), *news]
            held = self._selection.first_held
            state = {
                "version": self._version if held is None else held - 1,
                "run_dir": None if self._run_dir is None else str(self._run_dir),
            }
            self._store.append(news, state)
        except WRITE_ERRORS as error:
            lost = [item for item in news if isinstance(item, Seen)]
            with self._work:
                self._missed_now += sum(item.count for item in news if isinstance(item, Missed))
                self._missed_now += len(lost)
                self.missed += len(lost)
            self._complain(f"{type(error).__name__}: {error}")
        else:
            self.written += sum(isinstance(item, Seen) for item in news)
            self._complain("")

    def _gap(self, store: HistoryStore) -> list[Missed]:
        """Return what the history lacks: the last changes of a daemon that was killed."""
        known = store.version
        if known is None or known == self._first_version:
            return []
        return [Missed(max(0, self._first_version - known))]

    def _complain(self, reason: str) -> None:
        """Log the first failure, and the next success."""
        if reason and not self._complaint:
            log.warning("the history of changes cannot be written", reason=reason)
        elif self._complaint and not reason:
            log.info("the history of changes can be written again", missed=self.missed)
        self._complaint = reason


@contextmanager
def history_recorded(
    path: Path,
    budget_bytes: int,
    entries: Iterable[Entry],
    *,
    run_dir: Path | None = None,
    name_of: Callable[[int], str | None] = lambda writer: None,
) -> Iterator[HistoryRecorder | None]:
    """Record changes while the block runs.

    If the budget is 0, nothing is recorded, and private contents of before are deleted.

    Args:
        path: of the file.
        budget_bytes: how large it may become, about.
        entries: of the tree, before the first change.
        run_dir: the daemon's, which is noted for tools.
        name_of: returns the name of a node, by its id; called in the thread.
    """
    if not budget_bytes:
        threading.Thread(target=_delete_expired, args=(path,), daemon=True).start()
        yield None
        return
    recorder = HistoryRecorder(
        lambda: HistoryStore(path, budget_bytes, name_of=name_of), list(entries), run_dir=run_dir
    )
    recorder.start()
    try:
        yield recorder
    finally:
        if not recorder.stop(END_S_MAX):
            log.warning("the last changes may be missing from the history")


def _delete_expired(path: Path) -> None:
    """Delete the private contents of a history that nobody writes any more."""
    with suppress(*WRITE_ERRORS):
        if path.exists():
            store = HistoryStore(path, HISTORY_QUEUE_BYTES_MAX, clock=lambda: _LATER_S)
            store.delete_expired()
            store.close()


def _version_after(item: News) -> int | None:
    """Return the tree's version after a commit; every commit changes the root, which has it."""
    versions = [change.after.version for change in item.commit.changes if change.after is not None]
    return max(versions, default=None)


def _size_bytes(item: News) -> int:
    size = _OVERHEAD_BYTES
    for change in item.commit.changes:
        if change.after is not None:
            size += change.after.size
        if change.before is not None:
            size += change.before.size
    return size
