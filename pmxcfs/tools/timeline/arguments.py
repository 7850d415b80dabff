"""Parses the arguments that select a point of a timeline, or keys: for history, diff and undo."""

import re
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import typer

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR, host_name
from pmxcfs.core.terminal.output import path_argument
from pmxcfs.tools.timeline.recorded import Transition
from pmxcfs.tools.timeline.time_parsing import parse_time_ms

TIME_HELP: Final = (
    "10min, 14:30, yesterday, '2026-12-24 14:30 UTC', or any time that journalctl accepts."
)

NAME_HELP: Final = "a VMID, an entry such as storage.cfg:local, a file or a directory."


def parse_since(text: str, option: str = "--since") -> int:
    """Parse a time into UNIX milliseconds."""
    try:
        return parse_time_ms(text, time.time())
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from None


def parse_revision(text: str) -> int:
    """Parse the value of ``--before``, which people also try with a time."""
    try:
        return int(text)
    except ValueError:
        raise typer.BadParameter(
            f"{text!r} is not a revision number. For a time, use --since {shlex.quote(text)} with "
            "pmxcfs-ctl undo or pmxcfs-ctl history"
        ) from None


def parse_keys(text: str | None) -> list[str]:
    """Parse the value of ``--only``."""
    keys = [each.strip() for each in (text or "").split(",")]
    if text is not None and not all(re.fullmatch(r"[\w.-]+", each) for each in keys):
        raise CommandError("--only takes a list of keys, such as memory,cores")
    return [] if text is None else keys


def directory_options(state_dir: Path, mountpoint: Path) -> list[str]:
    """Return the options with which a suggested command uses the same directories."""
    places = {"--state-dir": (state_dir, STATE_DIR), "--mountpoint": (mountpoint, MOUNTPOINT)}
    return [
        f"{option} {path_argument(given.absolute())}"
        for option, (given, default) in places.items()
        if given != default
    ]


def change_in(changes: Sequence[Transition], name: str, number: int | None) -> Transition:
    """Return a unit's change in revision ``number``, or its last change if that is None.

    Raises:
        CommandError: it has no such revision.
    """
    if not changes:
        raise CommandError(f"no changes to {name} are recorded")
    for change in reversed(changes):
        if number in (None, change.revision.number):
            return change
    raise CommandError(
        f"{name} has no revision {number} on {host_name()}; its first revision is "
        f"{changes[0].revision.number}, and its last is {changes[-1].revision.number}"
    )
