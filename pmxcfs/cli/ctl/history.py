"""``pmxcfs-ctl history``, ``show`` and ``diff``: earlier versions of files, and who made them.

They read the file beside the database, so they work without a running daemon too; only root can.
"""

import difflib
import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.cli.ctl.client import AnswerError, UnreachableError, ask
from pmxcfs.cli.ctl.people import change_line, is_by_web, web_user
from pmxcfs.cli.output import moment, notes, out, plural, printable, shell_word
from pmxcfs.history.database import (
    ForeignHistoryError,
    History,
    Recorded,
    UnknownRevisionError,
    is_secret,
    reading,
)
from pmxcfs.options import HISTORY_NAME, MOUNTPOINT, STATE_DIR

AsJson = Annotated[bool, typer.Option("--json", help="Print JSON, for programs.")]
StateDir = Annotated[
    Path,
    typer.Option("--state-dir", metavar="DIR", help="The daemon's --state-dir.", readable=False),
]
MountPoint = Annotated[
    Path,
    # As a plain Path it would be looked at, and a mount may hang.
    typer.Option("--mountpoint", metavar="DIR", help="The daemon's --mountpoint.", parser=Path),
]
FileArgument = Annotated[
    str, typer.Argument(metavar="PATH", help="A file, below the mount or as in the tree.")
]

SAVING_S_MAX = 2
"""A program saves a file within this."""

_LINKS = ("local", "qemu-server", "lxc", "openvz")


class HistoryError(Exception):
    """The command cannot be carried out; the text says why and what to do."""


def history(
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="A file, or a directory and all below it.")
    ] = "",
    count: Annotated[
        int, typer.Option("--lines", "-n", min=1, max=100_000, help="How many changes to show.")
    ] = 50,
    as_json: AsJson = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """List recorded changes and who made them, the latest last.

    A line has the time, the revision, the node, the operation, the path, the person and the
    program. For a single file, show, diff and undo take these revisions. The steps in which a
    program saves a file are only listed with --json.

    A node only knows the people and programs behind its own changes. For those of others, the
    command that asks there is printed.

    \b
    Examples:
      pmxcfs-ctl history /etc/pve/nodes/pve1/qemu-server/100.conf
      pmxcfs-ctl history -n 200 nodes/pve1
      pmxcfs-ctl history --json user.cfg | jq -r .action
    """
    inner = inner_path(path, mountpoint)
    with opened(state_dir) as found:
        changes = list(reversed(found.changes(inner, count)))
        if inner and not any(_is_below(change, inner) for change in changes):
            gaps = [change for change in changes if change.action == "missed"]
            revisions = found.revisions(inner)
            changes = sorted([*revisions, *gaps], key=lambda change: change.revision)[-count:]
            changes = changes if revisions else []
    if as_json:
        for change in changes:
            sys.stdout.write(json.dumps(as_value(change)) + "\n")
        return
    for change in _as_saved(changes):
        out.print(line_of(change))
    if not changes:
        notes.print("No changes are recorded here.")
    _say_where_to_ask(changes, inner)


def show(
    path: FileArgument,
    revision: Annotated[
        int | None, typer.Argument(metavar="[REVISION]", help="Default: the last one.")
    ] = None,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Print a revision of a file.

    Private files, such as keys, are never printed.

    \b
    Example:
      pmxcfs-ctl show nodes/pve1/qemu-server/100.conf 4711
    """
    inner = inner_path(path, mountpoint)
    _refuse_secrets(inner)
    with opened(state_dir) as found:
        wanted = revision_of(found, inner, revision)
        if wanted.digest is None:
            raise HistoryError(f"the file did not exist after revision {wanted.revision}")
        content = found.content(wanted.digest)
    sys.stdout.buffer.write(content)


def diff(
    path: FileArgument,
    old: Annotated[
        int | None,
        typer.Argument(metavar="[FROM]", help="A revision. Default: the one before the last."),
    ] = None,
    new: Annotated[
        int | None, typer.Argument(metavar="[TO]", help="A revision. Default: the last one.")
    ] = None,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Show what changed in a file.

    With its last change, or between two revisions. Private files, such as keys, are never printed.

    \b
    Examples:
      pmxcfs-ctl diff storage.cfg
      pmxcfs-ctl diff storage.cfg 120 188
    """
    inner = inner_path(path, mountpoint)
    _refuse_secrets(inner)
    with opened(state_dir) as found:
        last = revision_of(found, inner, new)
        before = last.replaced if old is None else revision_of(found, inner, old).digest
        texts = [
            b"" if digest is None else found.content(digest) for digest in (before, last.digest)
        ]
    print_diff(inner, *texts)


def _refuse_secrets(path: bytes) -> None:
    if is_secret(path):
        raise HistoryError(f"{printable(path)} is private: only undo can restore its content")


def _is_below(change: Recorded, path: bytes) -> bool:
    return any((place or b"").startswith(path + b"/") for place in (change.path, change.target))


def _as_saved(changes: Sequence[Recorded]) -> Iterator[Recorded]:
    """Yield one change for each time that a program has saved a file.

    It empties or makes a file and then writes it, or writes a draft and renames that.
    """
    moved = {change.path: change for change in changes if change.action == "rename"}
    replaced = {(change.target, change.version) for change in moved.values()}
    written: dict[bytes, int] = {}
    kept: list[Recorded] = []
    for change in reversed(changes):
        is_replaced = change.action == "delete" and (change.path, change.version) in replaced
        is_step = change.action in ("create", "write", "touch")
        if is_replaced or (is_step and _is_before(change, moved.get(change.path))):
            continue
        place = written.pop(change.path, None)
        if place is not None and is_step and not change.size and _is_before(change, kept[place]):
            kept[place] = replace(kept[place], action=change.action)
            continue
        if change.action == "write":
            written[change.path] = len(kept)
        kept.append(change)
    yield from reversed(kept)


def _is_before(change: Recorded, later: Recorded | None) -> bool:
    """Whether another change came so soon afterwards that a program did both."""
    return (
        later is not None
        and change.revision < later.revision
        and later.time_s - change.time_s <= SAVING_S_MAX
    )


def inner_path(path: str, mountpoint: Path) -> bytes:
    """Return the path in the tree, given a path there or below the mount.

    The mount's own links are followed by their names: the mount may not be there, or hang.
    """
    inner = path.removeprefix(str(mountpoint)) if path.startswith("/") else path
    parts = [part for part in inner.split("/") if part not in ("", ".")]
    if parts and parts[0] in _LINKS:
        here = ["nodes", os.uname().nodename.partition(".")[0]]
        parts = [*here, *(parts[1:] if parts[0] == "local" else parts)]
    return os.fsencode("/".join(parts))


@contextmanager
def opened(state_dir: Path) -> Iterator[History]:
    """Open the history, with all changes up to now if the daemon answers.

    Raises:
        HistoryError: there is none, or it cannot be read.
    """
    path = state_dir / HISTORY_NAME
    try:
        with reading(path) as found:
            run_dir = found.state("run_dir")
            if run_dir is not None:
                with suppress(UnreachableError, AnswerError):
                    ask(Path(run_dir), "history")
            yield found
    except FileNotFoundError:
        raise HistoryError(
            f"no history is kept in {state_dir}: start pmxcfs with --history 64, or without "
            "--history 0, see DAEMON_OPTS in /etc/default/pmxcfs"
        ) from None
    except UnknownRevisionError as error:
        raise HistoryError(str(error)) from error
    except PermissionError:
        raise HistoryError(f"only root may read {path}") from None
    except ForeignHistoryError as error:
        raise HistoryError(f"{path} cannot be read: {error}") from error


def revision_of(found: History, path: bytes, number: int | None) -> Recorded:
    """Return a revision of a file, by default the last one.

    Raises:
        HistoryError: there is none.
    """
    last = found.last_change(path)
    if last is None:
        raise HistoryError(f"no changes of {printable(path)} are recorded")
    if number is None:
        return last
    revisions = found.revisions(path)
    for item in revisions:
        if item.revision == number:
            return item
    raise HistoryError(
        f"{printable(path)} has no revision {number}; "
        f"the first is {revisions[0].revision}, the last {revisions[-1].revision}"
    )


def print_diff(path: bytes, old: bytes, new: bytes) -> None:
    """Print the difference between two contents of a file."""
    name = printable(path)
    before, after = (text.decode(errors="replace").splitlines(True) for text in (old, new))
    is_terminal = sys.stdout.isatty()
    for line in difflib.unified_diff(before, after, f"{name} (before)", f"{name} (after)"):
        text = line.removesuffix("\n")
        if is_terminal:  # a file may have any bytes, and a terminal obeys some of them
            text = "\t".join(printable(part.encode()) for part in text.split("\t"))
        end = "\n" if line.endswith("\n") else "\n\\ No newline at end of file\n"
        sys.stdout.write(text + end)
    sys.stdout.flush()


def line_of(change: Recorded) -> str:
    """Return the line of a change for people."""
    if change.action == "missed":
        count = f"up to {plural(change.size, 'change')}" if change.size else "some changes"
        return f"{moment(change.time_s)} {change.revision:>8} missing here: {count}"
    value = as_value(change)
    return change_line(value, change.revision, web_user(change.time_s) if is_by_web(value) else "")


def as_value(change: Recorded) -> dict[str, object]:
    """Return a change for programs."""
    return {
        "revision": change.revision,
        "time_s": change.time_s,
        "tree_version": change.version,
        "node_id": change.writer,
        "node": change.node,
        "program": change.program,
        "login": change.login,
        "user": change.user,
        "action": change.action,
        "path": change.path.decode(errors="replace"),
        "target": None if change.target is None else change.target.decode(errors="replace"),
        "size": change.size,
        "is_sync": change.is_sync,
        "sha256": None if change.digest is None else change.digest.hex(),
        "sha256_before": None if change.replaced is None else change.replaced.hex(),
    }


def _say_where_to_ask(changes: Sequence[Recorded], path: bytes) -> None:
    """Print the commands that tell who made the changes of other nodes."""
    here = os.uname().nodename.partition(".")[0]
    others = {
        change.node
        for change in changes
        if change.writer and change.node not in (None, here) and change.program is None
    }
    if others:
        sys.stdout.flush()
        notes.print("To see who made the changes of other nodes, ask there:")
    for node in sorted(filter(None, others)):
        words = ["ssh", shell_word(node.encode()), "pmxcfs-ctl history"]
        if path:  # its shell reads the word once more
            words.append(shell_word(shell_word(path).encode()))
        notes.print(f"  {' '.join(words)}")
