"""``pmxcfs-ctl undo``: reverts changes of a file, of a directory, or since a moment."""

import os
import re
import time
from collections.abc import Sequence
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.cli.ctl.history import (
    HistoryError,
    MountPoint,
    StateDir,
    as_value,
    inner_path,
    opened,
    print_diff,
    revision_of,
)
from pmxcfs.cli.ctl.people import author_of
from pmxcfs.cli.output import moment, notes, out, plural, printable, shell_word
from pmxcfs.history.database import History, Recorded, UnknownRevisionError, is_secret
from pmxcfs.history.plan import DIRECTORY, State, UndoStep, last_changes, steps_to_undo
from pmxcfs.options import MOUNTPOINT, STATE_DIR
from pmxcfs.process.files import mount_on

RECORDED_WITHIN_S = 3.0
"""How long it takes until a change is recorded, if the daemon cannot be asked to do so at once."""

CHANGES_MAX = 1_000_000

_UNITS_S = {
    **dict.fromkeys(("s", "sec", "second"), 1),
    **dict.fromkeys(("m", "min", "minute"), 60),
    **dict.fromkeys(("h", "hour"), 3600),
    **dict.fromkeys(("d", "day"), 86_400),
}
_DURATION = re.compile(r"(\d+)\s*([a-z]+?)s?(?=\s|\d|$)\s*")
_MOMENTS = ("%Y-%m-%d %H:%M:%S", "%Y-%m-%d %H:%M", "%Y-%m-%d", "%H:%M:%S", "%H:%M")


def undo(
    path: Annotated[str, typer.Argument(metavar="PATH", help="A file or a directory.")] = "",
    to: Annotated[
        int | None,
        typer.Option("--to", metavar="REVISION", help="Restore this revision of a file."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since",
            metavar="TIME",
            help="Revert everything since then: 10min, 2h, 14:30 or '2026-12-24 14:30'.",
        ),
    ] = None,
    is_exact: Annotated[
        bool, typer.Option("--exact", help="Also remove what was made in the meantime.")
    ] = False,
    is_agreed: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")
    ] = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Revert the last change, or everything since a moment.

    Of a file, or of a directory and all below it.

    The last change of a directory is all that one person did below it without a longer pause, such
    as its removal. Writes of a file within a second count as one change.

    You first see what will be done, and confirm it. What was removed comes back. A file that
    somebody else has changed since stays as it is. So does what is new, and guests that were moved.

    Files are written through the mount. This needs quorum, is recorded, and can be undone itself.

    \b
    Examples:
      pmxcfs-ctl undo /etc/pve/storage.cfg
      pmxcfs-ctl undo /etc/pve/nodes/pve2
      pmxcfs-ctl undo --since 10min
      pmxcfs-ctl undo --to 4711 --yes nodes/pve1/qemu-server/100.conf
    """
    if to is not None and since is not None:
        raise typer.BadParameter("use either --to or --since", param_hint="--to")
    inner = inner_path(path, mountpoint)
    if not inner and since is None:
        raise typer.BadParameter("name a file or a directory, or use --since", param_hint="PATH")
    since_s = None if since is None else moment_of(since, time.time())
    if mount_on(mountpoint) is None:
        raise HistoryError(
            f"nothing is mounted on {mountpoint}, where the files would be written; "
            "pmxcfs-ctl status says whether pmxcfs runs"
        )
    with opened(state_dir) as found:
        if since_s is not None or (to is None and _is_directory(found, inner, mountpoint)):
            steps = _steps(found, inner, since_s, mountpoint, is_exact=is_exact)
            _undo_several(found, steps, mountpoint, is_agreed=is_agreed)
        else:
            _undo_file(found, inner, to, mountpoint, is_agreed=is_agreed)


def moment_of(text: str, now_s: float) -> int:
    """Return a moment in UNIX seconds, given as a duration until now or as a time.

    Raises:
        BadParameter: it is neither, or still to come.
    """
    parts = _DURATION.findall(text.strip().lower())
    is_duration = bool(parts) and not _DURATION.sub("", text.strip().lower())
    if is_duration and all(unit in _UNITS_S for _, unit in parts):
        return int(now_s) - sum(int(number) * _UNITS_S[unit] for number, unit in parts)
    for form in _MOMENTS:
        try:
            found = datetime.strptime(text.strip(), form).astimezone()
        except ValueError:
            continue
        if "%Y" not in form:
            today = datetime.fromtimestamp(now_s).astimezone()
            found = found.replace(year=today.year, month=today.month, day=today.day)
        if found.timestamp() <= now_s:
            return int(found.timestamp())
        raise typer.BadParameter(f"{text} is still to come", param_hint="--since")
    raise typer.BadParameter(
        f"{text!r} is no time: write 10min, 2h, 14:30 or '2026-12-24 14:30'", param_hint="--since"
    )


# A directory, or everything since a moment


def _is_directory(found: History, path: bytes, mountpoint: Path) -> bool:
    place = _place(path, mountpoint)
    if place.exists():
        return place.is_dir()
    changes = found.changes(path, 1000)
    last = next((change for change in changes if path in (change.path, change.target)), None)
    return last is not None and last.action == "delete" and last.replaced is None


def _steps(
    found: History, path: bytes, since_s: int | None, mountpoint: Path, *, is_exact: bool
) -> list[UndoStep]:
    """Return what is to be done below a path, for its last change or since a moment."""

    def is_below(other: bytes) -> bool:
        return not path or other == path or other.startswith(path + b"/")

    changes = found.changes(path, CHANGES_MAX, since_s or 0)
    if since_s is None:
        changes = last_changes(changes)
    gaps = sum(change.action == "missed" for change in changes)
    if gaps:
        notes.print(
            f"The history has {plural(gaps, 'gap')} in this time: what is missing stays as it is."
        )
    return steps_to_undo(
        reversed(changes),
        is_below,
        lambda other: _state_at(_place(other, mountpoint)),
        is_exact=is_exact,
    )


def _undo_several(
    found: History, steps: Sequence[UndoStep], mountpoint: Path, *, is_agreed: bool
) -> None:
    contents = _contents(found, steps)
    if not steps:
        out.print("nothing is to be undone: everything is as it was")
        return
    for step in steps:
        out.print(_line(step))
    doable = [step for step in steps if not step.obstacle]
    if all(step.is_new for step in steps):
        out.print("nothing else is to be undone")
        return
    if not doable:
        raise HistoryError("nothing can be undone here; pmxcfs-ctl history shows the changes")
    question = f"{plural(len(doable), 'change')} in {mountpoint}: go on?"
    if not is_agreed and not typer.confirm(question, err=True):
        raise typer.Exit(1)
    failures = _carry_out(doable, contents, mountpoint)
    out.print(f"{plural(len(doable) - failures, 'change')} made")
    if failures or any(step.obstacle and not step.is_new for step in steps):
        raise typer.Exit(1)


def _contents(found: History, steps: Sequence[UndoStep]) -> dict[bytes, bytes]:
    """Return the contents to restore; a step whose content is gone gets an obstacle."""
    contents = {}
    for step in steps:
        if step.wanted not in (None, DIRECTORY) and not step.obstacle:
            assert step.wanted is not None, "it is a file"
            try:
                contents[step.wanted] = found.content(step.wanted, is_to_restore=True)
            except UnknownRevisionError as error:
                step.obstacle = str(error)
    return contents


def _line(step: UndoStep) -> str:
    is_directory = DIRECTORY in (step.wanted, step.present)
    name = printable(step.path) + "/" * is_directory
    if step.obstacle:
        return f"{step.verb:<8} {name}: {step.obstacle}"
    last = step.last
    value = as_value(last)
    who = " ".join(filter(None, (last.node, author_of(value))))
    done = {"delete": "removed", "rename": "moved or replaced", "create": "made", "mkdir": "made"}
    what = done.get(last.action, "changed")
    by = f" by {who}" if who else ""
    return f"{step.verb:<8} {name}  ({what} {moment(last.time_s)}{by})"


def _carry_out(steps: Sequence[UndoStep], contents: dict[bytes, bytes], mountpoint: Path) -> int:
    """Carry out the steps, directories before their content; return how many have failed."""
    made = [step for step in steps if step.wanted is not None]
    removed = [step for step in reversed(steps) if step.wanted is None]
    failures = 0
    for step in (*made, *removed):
        try:
            _take(step, contents, _place(step.path, mountpoint))
        except (OSError, HistoryError) as error:
            reason = error.strerror if isinstance(error, OSError) else str(error)
            notes.print(f"left {printable(step.path)} as it is: {reason}")
            failures += 1
    return failures


def _take(step: UndoStep, contents: dict[bytes, bytes], place: Path) -> None:
    """Carry out a step, unless somebody has changed the file meanwhile."""
    present = _state_at(place)
    if present == step.wanted == DIRECTORY:  # it came with what is in it
        return
    if present != step.present:
        raise HistoryError("somebody has changed it just now")
    if step.wanted == DIRECTORY:
        place.mkdir(parents=True)
    elif step.wanted is not None:
        replace(place, contents[step.wanted])
    elif present == DIRECTORY:
        place.rmdir()
    else:
        place.unlink()


# A single file


def _undo_file(
    found: History, path: bytes, to: int | None, mountpoint: Path, *, is_agreed: bool
) -> None:
    place = _place(path, mountpoint)
    if to is None:
        last = _last_change(found, path, place)
        wanted = last.replaced
    else:
        last = revision_of(found, path, to)
        wanted = last.digest
    if wanted is None:
        raise HistoryError(_without_a_file(last, path, mountpoint))
    present = place.read_bytes() if place.is_file() else None
    name = printable(os.fsencode(place))
    if present is not None and sha256(present).digest() == wanted:
        out.print(f"{name} has this content already")
        return
    content = found.content(wanted, is_to_restore=True)
    if is_secret(path):
        out.print(f"{name} is private: its content is not shown")
    else:
        print_diff(path, present or b"", content)
    if not is_agreed and not typer.confirm(f"write {name}?", err=True):
        raise typer.Exit(1)
    if (place.read_bytes() if place.is_file() else None) != present:
        raise HistoryError(f"somebody has changed {name} just now: look at it, and try again")
    replace(place, content)
    out.print(f"{name} is restored")


def _last_change(found: History, path: bytes, place: Path) -> Recorded:
    """Return the last revision of the current content.

    Raises:
        HistoryError: there is none, so nobody knows what the last change was.
    """
    until_s = time.monotonic() + RECORDED_WITHIN_S
    while True:
        present = _state_at(place)
        last = found.last_change(path)
        if last is not None and last.digest == present:
            return last
        if time.monotonic() >= until_s:
            break
        time.sleep(0.1)
    last = revision_of(found, path, None)
    raise HistoryError(
        f"the last change of {printable(os.fsencode(place))} is not in the history, so it cannot "
        f"be undone; --to {last.revision} restores the last recorded revision"
    )


def _without_a_file(last: Recorded, path: bytes, mountpoint: Path) -> str:
    """Return advice if the file did not exist before a change."""
    place = shell_word(os.fsencode(_place(path, mountpoint)))
    if last.action == "rename" and last.target == path and not last.path.startswith(path + b"."):
        origin = shell_word(os.fsencode(_place(last.path, mountpoint)))
        return f"it was moved there; to move it back: mv {place} {origin}"
    return f"the file did not exist then; to remove it: rm {place}"


# The mount


def _place(path: bytes, mountpoint: Path) -> Path:
    return mountpoint / os.fsdecode(path)


def _state_at(place: Path) -> State:
    """Return what is there: see ``plan.State``."""
    try:
        return sha256(place.read_bytes()).digest()
    except IsADirectoryError:
        return DIRECTORY
    except (FileNotFoundError, NotADirectoryError):
        return None


def replace(place: Path, content: bytes) -> None:
    """Write a file like the management tools: to a temporary file that replaces it.

    Raises:
        HistoryError: the mount refuses.
    """
    beside = place.with_name(f"{place.name[:200]}.undo.{os.getpid()}")
    try:
        place.parent.mkdir(parents=True, exist_ok=True)
        beside.write_bytes(content)
        beside.rename(place)
    except OSError as error:
        if beside.exists():
            beside.unlink()
        raise HistoryError(
            f"cannot write {printable(os.fsencode(place))}: {error.strerror}. If the node is "
            "read-only, pmxcfs-ctl explain says why"
        ) from error
