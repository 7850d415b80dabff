"""Builds the command lines that an undo suggests."""

import os
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from typer import echo

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.terminal.output import shell_quote
from pmxcfs.tools.planner.undo_reasons import UndoReason
from pmxcfs.tools.timeline.arguments import directory_options
from pmxcfs.tools.timeline.recorded import BeforeRevision, SinceTime, ToRevision
from pmxcfs.tools.timeline.time_parsing import format_time_with_zone
from pmxcfs.tools.undo.proposals.cases import related_path
from pmxcfs.tools.undo.proposals.differences import Facts, Request
from pmxcfs.tools.undo.proposals.parts import Part
from pmxcfs.tools.undo.proposals.plan import override_for, plan_undo, refusals_in

SHOWN_MAX: Final = 20
"""The maximum number of diffs that are printed, and of paths listed in one message."""

INDENT: Final = " " * 9


def offer(purpose: str, command: str) -> None:
    """Print a suggested command below the line that it refers to."""
    echo(f"{INDENT}{purpose}: {command}")


class Commands:
    """Builds command lines that repeat this run's ``--state-dir`` and ``--mountpoint``.

    They do not repeat its ``--yes``: several of them may be pasted at once, so each must ask.
    """

    def __init__(self, facts: Facts, state_dir: Path, mountpoint: Path) -> None:
        self._facts = facts
        self._directories = (state_dir, mountpoint)
        self._mountpoint = mountpoint.absolute()
        self._directory_options = directory_options(state_dir, mountpoint)

    def with_facts(self, facts: Facts) -> "Commands":
        """Return the commands for other files or parts."""
        return Commands(facts, *self._directories)

    def undo(self, request: Request, *, assume_yes: bool = False) -> str:
        """Return the command for a request. Its target is absolute, so it can be run later."""
        match request.target:
            case SinceTime(target_ms):
                options = [f"--since '{format_time_with_zone(target_ms)}'"]
            case BeforeRevision(number):
                options = [f"--before {number}"]
            case ToRevision(number):
                options = [f"--to {number}"]
        if request.is_exact:
            options.append("--exact")
        if request.is_forced:
            options.append("--force")
        if assume_yes:
            options.append("--yes")
        return self._line("undo", options, request.paths)

    def rollback(self, revision: Revision, request: Request) -> str:
        """Return the command that rolls back to just before a revision.

        It never has ``--force``, because the harm of that other plan has not been shown.
        """
        target = self._facts.timeline.just_before(revision, request.paths)
        request = replace(request, target=target, is_forced=False)
        plan = plan_undo(self._facts, request)
        refusals = refusals_in(plan)
        reasons = [each for of_path in refusals.values() for each in of_path]
        # Avoid suggesting a command that would change nothing, and only suggest another command.
        if plan.changes:
            return self.undo(request)
        if {each.reason for each in reasons} == {UndoReason.IS_NEW}:
            return self.undo(replace(request, is_exact=True))
        is_moved_file = len(refusals) == 1 and any(map(related_path, reasons))
        override = override_for(reasons, self._facts, request) if is_moved_file else None
        return self.undo(override if override and not override.is_forced else request)

    def history(self, paths: Iterable[bytes] = ()) -> str:
        """Return the command that lists the revisions of these paths."""
        return self._line("history", [], paths)

    def show_before(self, revision: Revision, path: bytes) -> str:
        """Return the command that prints a file as it was before a revision."""
        return self._line("show", [f"--before {revision.number}"], [path])

    def full_path(self, path: bytes, entry: bytes = b"") -> str:
        """Convert a path relative to the mount into an absolute path, quoted for the shell."""
        return shell_quote(os.fsencode(self._mountpoint / os.fsdecode(path)) + entry)

    def _line(self, subcommand: str, options: list[str], paths: Iterable[bytes]) -> str:
        names = []
        keys: Sequence[str] = ()
        for path in paths:
            part = self._facts.parts.get(path, Part())
            names += [self.full_path(path, b":" + x) for x in part.words] or [self.full_path(path)]
            keys = keys or part.keys
        only = [f"--only {','.join(keys)}"] if keys and subcommand != "show" else []
        words = [subcommand, *only, *options, *self._directory_options, *names]
        return f"pmxcfs-ctl {' '.join(words)}"
