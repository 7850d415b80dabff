"""Reads as much of the history, the backups and the mount as a question needs.

Backups are only read for the periods that the history does not cover: before it begins, in its
gaps, and after its end. Beside the C daemon that is all the time.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Final

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.db_reader import READ_ERRORS, History, Revision
from pmxcfs.core.options import HISTORY_NAME, STATE_DIR
from pmxcfs.core.terminal.output import notes
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.timeline.history_file import DamagedHistoryError, NoHistoryError, open_history
from pmxcfs.tools.timeline.names import Name, recorded_paths
from pmxcfs.tools.timeline.present import Files, read_present
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, EMPTY, State, Timeline, Transition
from pmxcfs.tools.timeline.steps import (
    Gap,
    Sighting,
    Step,
    Unit,
    Version,
    joined,
    recorded_steps,
    transitions_by_unit,
    unit_of,
)

if TYPE_CHECKING:
    from pmxcfs.tools.offline.catalog import Archive
    from pmxcfs.tools.timeline.backups import Backups

RECENT_REVISIONS: Final = 2000
"""How many revisions are read at first. They usually fill a listing."""

LATEST: Final = "latest"

PROGRESS_EVERY_S: Final = 2.0


class Past:
    """The sources of one host's timelines.

    Attributes:
        history: None if there is none that can be opened.
        is_current: whether the history contains the latest changes.
        problems: a sentence for each source that is damaged or out of reach.
        gaps: the history's gaps that the last answer spans.
        used: the archives that the last answer has used, oldest first.
    """

    def __init__(self, state_dir: Path, mountpoint: Path, *, is_quiet: bool) -> None:
        self.state_dir = state_dir
        self.mountpoint = mountpoint
        self.resources = ExitStack()
        self.history: History | None = None
        self.is_current = False
        self.is_beside_c = state_dir == STATE_DIR and process.is_in_use()
        self.no_history: NoHistoryError | None = None
        self.problems: dict[str, None] = {}
        self.gaps: list[Revision] = []
        self.used: list[Archive] = []
        self._is_quiet = is_quiet
        self._contents: dict[bytes, bytes | None] = {EMPTY: b""}
        self._digests: dict[bytes, bytes] = {}
        self._salvaged: list[Revision] | None = None

    def report(self, problem: object) -> None:
        """Note that a source is damaged. The answer then has what the other sources know."""
        self.problems[str(problem)] = None

    @cached_property
    def backups(self) -> Backups:
        """The reader of this installation's archives."""
        from pmxcfs.tools.timeline.backups import Backups

        return self.resources.enter_context(closing(Backups(self.state_dir)))

    @cached_property
    def archives(self) -> list[Archive]:
        """This installation's archives, oldest first."""
        try:
            archives, problem = self.backups.archives()
        except CommandError as error:
            self.report(error)
            return []
        if problem:
            self.report(problem)
        return archives

    @property
    def begins_ms(self) -> int | None:
        """When the readable history begins; None if there is none."""
        if self._salvaged is None and self.history is not None:
            try:
                return self.history.begins_ms
            except READ_ERRORS as error:
                self._salvage(self.history, error)
        return self._salvaged[0].time_ms if self._salvaged else None

    def text(self, state: State) -> bytes | None:
        """Return a state's content, which is empty if there was no file; None if it is not kept."""
        if not isinstance(state, bytes):
            return b"" if state in (ABSENT, DIRECTORY) else None
        if state not in self._contents and self.history is not None:
            try:
                self._contents[state] = self.history.content(state)
            except READ_ERRORS as error:
                self._contents[state] = None
                self._report_history(error)
        return self._contents.get(state)

    def steps(self, names: Sequence[Name], since_ms: int = 0) -> list[Step]:
        """Return all known changes of the named units from a time on, oldest first."""
        return self._with_backups(names, since_ms, self._timeline(names, since_ms))

    def ever_more_steps(self, names: Sequence[Name], since_ms: int = 0) -> Iterator[list[Step]]:
        """Yield the newest steps, and then more of them. The last list is that of ``steps``."""
        if not self.is_current:
            yield self.steps(names, since_ms)
            return
        if any(name.is_everything for name in names):
            recent = self._timeline(names, since_ms, RECENT_REVISIONS)
            yield self._joined(names, since_ms, recent, [], [])
        timeline = self._timeline(names, since_ms)
        yield self._joined(names, since_ms, timeline, [], [])
        if self._archives_in(self._gaps_of(timeline), since_ms):
            yield self._with_backups(names, since_ms, timeline)

    def transitions(self, name: Name) -> dict[Unit, list[Transition]]:
        """Return the single revisions of the units that a name selects."""
        timeline = self._timeline([name], 0)
        return transitions_by_unit(timeline, filter(name.covers, timeline.paths))

    def compared(self, sightings: Sequence[Sighting], names: Sequence[Name]) -> list[Step]:
        """Return the changes between some states, regardless of the history."""
        return self._joined(names, 0, Timeline([], self.text), sightings, [])

    def present(self, names: Sequence[Name]) -> Sighting:
        """Return the present states, or raise CommandError."""
        return self.sighting(read_present(self.mountpoint, names), int(time.time() * 1000), None)

    def sighting(self, files: Files, time_ms: int, archive: Path | None) -> Sighting:
        """Return the states of some files, and keep their contents for ``text``."""
        states = {unit_of(path): (path, self._state_of(text)) for path, text in files.items()}
        return Sighting(time_ms, archive, states)

    def in_backup(self, backup: str, names: Sequence[Name]) -> Sighting:
        """Return the states in ``latest``, or in a backup of any form; or raise CommandError."""
        from pmxcfs.tools.timeline.backups import read_any_backup

        if backup == LATEST:
            archive = self.backups.latest()
            files = self.backups.read(archive, names)
            return self.sighting(files, archive.time_s * 1000, archive.path)
        files, problems = read_any_backup(Path(backup), names)
        for problem in problems:
            self.report(problem)
        return self.sighting(files, 0, Path(backup))

    def in_archives(self, archives: Sequence[Archive], names: Sequence[Name]) -> Iterator[Sighting]:
        """Yield what each readable archive contains."""
        shown_s = time.monotonic() - PROGRESS_EVERY_S / 2
        for count, archive in enumerate(archives, 1):
            if not self._is_quiet and time.monotonic() - shown_s >= PROGRESS_EVERY_S:
                shown_s = time.monotonic()
                notes.print(f"reading backup {count} of {len(archives)} ...")
            try:
                files = self.backups.read(archive, names)
            except CommandError as error:
                self.report(error)
            else:
                yield self.sighting(files, archive.time_s * 1000, archive.path)

    def find_in_archives(self, version: Version) -> Path | None:
        """Return the newest archive that has a version. ``text`` then has its content."""
        guest = parse_guest_path(version.path)
        name = Name(version.path, guest.vmid if guest else None)
        for each in self.in_archives(self.archives[::-1], [name]):
            if any(state == version.state for _, state in each.states.values()):
                return each.archive
        return None

    def _state_of(self, content: bytes | None) -> State:
        if content is None:
            return DIRECTORY
        if (digest := self._digests.get(content)) is None:
            digest = self._digests[content] = sha256(content).digest()
            self._contents[digest] = content
        return digest

    # The history

    def _timeline(self, names: Sequence[Name], since_ms: int, count: int = -1) -> Timeline:
        rows: dict[int, Revision] = {}
        if self.history is not None and self._salvaged is None:
            try:
                for path in _paths_to_query(names, self.history):
                    rows |= {x.number: x for x in self.history.revisions(path, count, since_ms)}
            except READ_ERRORS as error:
                self._salvage(self.history, error)
        revisions = self._salvaged or [row for _, row in sorted(rows.items())]
        timeline = Timeline(revisions, self.text)
        self.gaps = [gap for gap in timeline.gaps if gap.time_ms >= since_ms]
        return timeline

    def _salvage(self, history: History, error: Exception) -> None:
        self._report_history(error)
        self._salvaged = history.readable_revisions()
        self.is_current = self.is_current and bool(self._salvaged)

    def _report_history(self, error: Exception) -> None:
        self.report(f"{self.state_dir / HISTORY_NAME} is damaged: {error}")

    def _gaps_of(self, timeline: Timeline) -> list[Gap]:
        begins_ms = self.begins_ms
        if begins_ms is None:
            return [Gap()]
        gaps = [Gap(0, begins_ms)]
        gaps += (Gap(x.since_ms, x.time_ms) for x in timeline.gaps if x.since_ms is not None)
        if not self.is_current:
            newest = self._salvaged or self._newest_revision()
            gaps.append(Gap(newest[-1].time_ms if newest else begins_ms))
        return gaps

    def _newest_revision(self) -> list[Revision]:
        assert self.history is not None
        try:
            return self.history.revisions(count=1)
        except READ_ERRORS as error:
            self._report_history(error)
            return []

    # The backups

    def _archives_in(self, gaps: Sequence[Gap], since_ms: int) -> list[Archive]:
        """Return the archives that were made in these gaps, unless they end before ``since_ms``."""
        gaps = [gap for gap in gaps if gap.until_ms > since_ms]
        return [
            archive
            for archive in (self.archives if gaps else ())
            for gap in gaps
            if gap.contains(archive.time_s * 1000) and gap.contains(archive.time_s * 1000 + 999)
        ]

    def _with_backups(self, names: Sequence[Name], since_ms: int, timeline: Timeline) -> list[Step]:
        gaps = self._gaps_of(timeline)
        archives = self._archives_in(gaps, since_ms)
        present = []
        if archives:
            try:
                present.append(self.present(names))
            except CommandError as error:
                self.report(error)
        earlier = [each for each in archives if each.time_s * 1000 <= since_ms]
        base = next(self.in_archives(earlier[::-1], names), None)
        sightings = [*filter(None, [base]), *self.in_archives(archives[len(earlier) :], names)]
        paths = {each.archive for each in sightings}
        self.used = [each for each in archives if each.path in paths]
        return self._joined(names, since_ms, timeline, [*sightings, *present], gaps)

    def _joined(
        self,
        names: Sequence[Name],
        since_ms: int,
        timeline: Timeline,
        sightings: Sequence[Sighting],
        gaps: Sequence[Gap],
    ) -> list[Step]:
        def is_selected(path: bytes) -> bool:
            return bool(path) and any(name.covers(path) for name in names)

        paths = (path for path in timeline.paths if parse_guest_path(path) or is_selected(path))
        recorded = transitions_by_unit(timeline, paths)
        in_backups = [each for each in sightings if each.archive]
        steps: list[Step] = []
        for unit in {*recorded, *(unit for each in sightings for unit in each.states)}:
            # A current history ends with the present state, and is not raced by a writer.
            seen = in_backups if self.is_current and unit in recorded else sightings
            latest_ms = 0
            own = recorded_steps(unit, recorded.get(unit, ()), timeline)
            for step in joined(unit, own, seen, gaps):
                latest_ms = max(latest_ms, step.time_ms)  # no clock may reorder a unit's steps
                steps.append(step._replace(time_ms=latest_ms))
        steps = [
            step
            for step in steps
            if step.time_ms >= since_ms
            and (is_selected(step.old.path) or is_selected(step.new.path))
        ]
        return sorted(steps, key=_order)


@contextmanager
def open_past(state_dir: Path, mountpoint: Path, *, is_quiet: bool = False) -> Iterator[Past]:
    """Open a host's history, if it has one. ``is_quiet`` suppresses warnings and progress.

    Raises:
        CommandError: this user may not read the history.
    """
    past = Past(state_dir, mountpoint, is_quiet=is_quiet)
    with past.resources as stack:
        try:
            opened = open_history(state_dir, is_quiet=is_quiet or past.is_beside_c)
            past.history, past.is_current = stack.enter_context(opened)
        except NoHistoryError as error:
            past.no_history = error
        except DamagedHistoryError as error:
            past.report(error)
        yield past


def _paths_to_query(names: Sequence[Name], history: History) -> list[bytes]:
    """Return the paths whose revisions are needed. Any path also yields the gaps."""
    if any(name.is_everything for name in names):
        return [b""]
    followed = (Name(vmid=name.vmid) if name.vmid else name for name in names)
    return [path for name in followed for path in recorded_paths(name, history) or [name.argument]]


def _order(step: Step) -> tuple[int, int, int, bytes]:
    unit = (step.unit, b"") if isinstance(step.unit, int) else (2**32, step.unit)
    return step.time_ms, step.last.number if step.last else 0, *unit
