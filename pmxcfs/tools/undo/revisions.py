"""``pmxcfs-ctl history``, ``show`` and ``diff``: display past changes and their authors.

These commands read history.db directly, so they need root, but work without a running daemon.
"""

import json
import os
import shlex
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any

import typer

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.access_log import REQUEST_S_MAX, web_user
from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import NOT_KEPT, UNKNOWN_DIGEST, History, Revision
from pmxcfs.core.options import HISTORY_NAME, MOUNTPOINT, STATE_DIR, host_name
from pmxcfs.core.pve.secrets import has_secret, is_private_file
from pmxcfs.core.terminal.output import (
    AsJson,
    MountPoint,
    ShowSecrets,
    StateDir,
    format_time,
    join_words,
    notes,
    plural,
    printable,
    shows_secrets,
)
from pmxcfs.core.tree.paths import is_recorded, is_secret
from pmxcfs.tools.diff import difference, print_diff, unified
from pmxcfs.tools.paths import expand, find_typed, fixed_part, tree_path
from pmxcfs.tools.system.c_daemon.verbs import require_our_daemon
from pmxcfs.tools.timeline.authors import format_author
from pmxcfs.tools.timeline.history_file import open_history
from pmxcfs.tools.timeline.recorded import (
    ABSENT,
    DIRECTORY,
    EMPTY,
    BeforeRevision,
    State,
    Timeline,
    Transition,
    is_replaced_by,
)
from pmxcfs.tools.timeline.time_parsing import parse_time_ms
from pmxcfs.tools.undo.proposals.last_action import actions_on, last_step

FileArgument = Annotated[
    str,
    typer.Argument(
        metavar="PATH", help="A file path, either absolute or relative to the mount point."
    ),
]

TIME_HELP = "10min, 14:30, yesterday, '2026-12-24 14:30 UTC', or any time that journalctl accepts."


def parse_revision(text: str) -> int:
    """Parse the value of ``--before``, which people also try with a time."""
    try:
        return int(text)
    except ValueError:
        raise typer.BadParameter(
            f"{text!r} is not a revision number. For a time, use --since {shlex.quote(text)} with "
            "pmxcfs-ctl undo or pmxcfs-ctl history"
        ) from None


def history(
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="A file, or a directory (recursive).")
    ] = "",
    count: Annotated[
        int | None,
        typer.Option(
            "--lines",
            "-n",
            min=1,
            max=100_000,
            help="Number of changes to show. Default: 50, or all with --since.",
        ),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since", metavar="TIME", help=f"Only list changes since this time: {TIME_HELP}"
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """List recorded changes and their authors, oldest first.

    Each line shows the time, revision number, node, operation, path, user and program. The
    subcommands show, diff and undo accept these revision numbers. The numbers are local to each
    node, so use them on the node that printed them. With --json, the hashes of a file that contains
    a secret are null unless you add --show-secrets.

    \b
    Examples:
      pmxcfs-ctl history /etc/pve/nodes/pve1/qemu-server/100.conf
      pmxcfs-ctl history -n 200 nodes/pve1
      pmxcfs-ctl history --since 10min
      pmxcfs-ctl history --json user.cfg | jq -r .action
    """
    require_our_daemon("history", state_dir=state_dir, unless_left=HISTORY_NAME)
    since_ms = 0 if since is None else parse_since(since)
    count = count or (50 if since is None else 2**30)
    with open_history(state_dir) as (found, _):
        scopes = recorded_paths(path, mountpoint, found)
        limit = -1 if any(scopes) else 2 * count
        by_number = {row.number: row for scope in scopes for row in found.revisions(scope, limit)}
        rows = [row for _, row in sorted(by_number.items()) if row.time_ms >= since_ms]
        hidden = {one.number for one, later in pairwise(rows) if is_replaced_by(one, later)}
        rows = [row for row in rows if as_json or row.number not in hidden][-count:]
        if as_json and not shows_secrets.get():
            rows = [_without_secret_digests(row, found) for row in rows]
    if any(scopes) and not any(row.path for row in rows):
        reason = "" if is_recorded(scopes[0]) else " Locks and HA status files are never recorded."
        notes.print(
            f"No matching changes are recorded on this node for {printable(scopes[0])}.{reason}"
        )
        return
    for row in rows:
        sys.stdout.write(f"{json.dumps(_to_json(row)) if as_json else _revision_line(row)}\n")
    sys.stdout.flush()
    if as_json:
        return
    notes.print(
        f"These revision numbers are only valid on {host_name()}."
        if rows
        else "No matching changes are recorded on this node."
    )
    unnamed = {row.node for row in rows if row.node and row.author.program is None}
    if others := sorted(printable(node.encode()) for node in unnamed - {host_name()}):
        notes.print(
            "Some changes are listed without an author. To see who made them, run this command "
            f"on {join_words(others)}. A node does "
            "not learn the authors of changes made while it was offline, or by the C daemon."
        )


def show(
    path: FileArgument,
    revision: Annotated[
        int | None, typer.Argument(metavar="[REVISION]", help="Default: the latest revision.")
    ] = None,
    before: Annotated[
        int | None,
        typer.Option(
            "--before",
            metavar="REVISION",
            parser=parse_revision,
            help="Print the file as it was just before this revision.",
        ),
    ] = None,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Print a revision of a file.

    A private file, such as a key, is only printed with --show-secrets. Any other file is printed
    unchanged, including the passwords and tokens in it.

    \b
    Example:
      pmxcfs-ctl show nodes/pve1/qemu-server/100.conf 4711
    """
    require_our_daemon("show", state_dir=state_dir, unless_left=HISTORY_NAME)
    if revision is not None and before is not None:
        raise typer.BadParameter(
            "cannot be combined with the argument REVISION", param_hint="--before"
        )
    with open_history(state_dir) as (found, _):
        inner = _recorded_file(path, mountpoint, found)
        timeline = Timeline(found.revisions(inner), found.content)
        change = change_of(timeline, inner, revision if before is None else before)
        when, state = ("after", change.after) if before is None else ("before", change.before)
        if state is ABSENT:
            raise CommandError(f"the file did not exist {when} revision {change.revision.number}")
        if is_secret(inner) and not shows_secrets.get():
            raise _private(inner)
        content = _content(found, inner, state, mountpoint)
    if is_secret(inner, content) and not shows_secrets.get():
        raise _private(inner)
    sys.stdout.buffer.write(content)


def diff(
    path: FileArgument,
    old: Annotated[
        int | None,
        typer.Argument(
            metavar="[FROM]",
            help=("The old revision. Default: the state before the most recent change."),
        ),
    ] = None,
    new: Annotated[
        int | None, typer.Argument(metavar="[TO]", help="The new revision. Default: the latest.")
    ] = None,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Show the most recent change to a file, or compare two revisions.

    By default, the diff covers the last command or task that changed the file. Private files and
    secret values are hidden unless you add --show-secrets.

    \b
    Examples:
      pmxcfs-ctl diff storage.cfg
      pmxcfs-ctl diff storage.cfg 120 188
    """
    require_our_daemon("diff", state_dir=state_dir, unless_left=HISTORY_NAME)
    with open_history(state_dir) as (found, _):
        inner = _recorded_file(path, mountpoint, found)
        timeline = Timeline(found.revisions(inner), found.content)
        after = change_of(timeline, inner, new).after
        if old is None:
            before = _before_last_change(timeline, inner)
        else:
            before = change_of(timeline, inner, old).after
        name = printable(inner)
        if is_private_file(inner) and not shows_secrets.get():  # its content may not be stored
            texts = [repr(state).encode() for state in (before, after)]
        else:
            texts = [_content(found, inner, state, mountpoint) for state in (before, after)]
    layout = unified((f"{name} (before)", f"{name} (after)"))
    print_diff(difference(inner, texts[0], texts[1], layout), is_patch=True)


def parse_since(text: str) -> int:
    """Parse the value of ``--since`` into UNIX milliseconds."""
    try:
        return parse_time_ms(text, time.time())
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--since") from None


def recorded_paths(path: str, mountpoint: Path, found: History) -> list[bytes]:
    """Resolve a path from the command line, and match its patterns against the history."""
    scope = tree_path(path, mountpoint, lambda each: any(row.path for row in found.revisions(each)))
    if path.isdecimal() and not any(row.path for row in found.revisions(scope)):
        _refuse_vmid(path, mountpoint, found)
    rows = [] if fixed_part(scope) == scope else found.revisions(fixed_part(scope))
    return expand(scope, (name for row in rows for name in (row.path, row.target) if name))


def _refuse_vmid(vmid: str, mountpoint: Path, found: History) -> None:
    """Fail if the history has this guest, and name its files, which a migration multiplies."""
    paths = {name for row in found.revisions() for name in (row.path, row.target) if name}
    if files := find_typed(vmid, paths, mountpoint):
        names = join_words([printable(each) for each in files], "or")
        raise CommandError(
            f"{vmid} is a VMID. Specify the guest's configuration file instead: {names}"
        )


def _recorded_file(path: str, mountpoint: Path, found: History) -> bytes:
    first, *others = recorded_paths(path, mountpoint, found)
    if others:
        raise CommandError(
            f"the pattern matches {printable(first)} and {len(others)} more: specify one file"
        )
    return first


def change_of(timeline: Timeline, path: bytes, number: int | None) -> Transition:
    """Return a file's change in revision ``number``, or its last change if that is None.

    Raises:
        CommandError: the file has no such revision.
    """
    changes = timeline.paths.get(path)
    if not changes:
        raise CommandError(f"no changes to {printable(path) or '/'} are recorded")
    for change in reversed(changes):
        if number in (None, change.revision.number):
            return change
    raise CommandError(
        f"{printable(path)} has no revision {number} on {host_name()}; the file's first revision "
        f"is {changes[0].revision.number}, and its last is {changes[-1].revision.number}"
    )


def format_watched_change(change: Mapping[str, Any]) -> str:
    """Format a change as a line of ``watch`` output.

    For a change made through the web interface, this waits briefly until the user's name appears in
    the web server's access log.
    """
    author = Author(change.get("program"), change.get("login"), change.get("user"))
    while author.is_web and not author.guess and time.time() < change["time_s"] + REQUEST_S_MAX + 1:
        time.sleep(0.1)
        author = author._replace(guess=web_user(change["time_s"]))
    return _change_line({**change, "person": author.person}, change["tree_version"])


def _before_last_change(timeline: Timeline, path: bytes) -> State:
    """Return the version of a file that ``diff`` uses as the old side by default.

    This is the version before the last command or task that changed the file. If that command
    created the file and then edited it, the version before the last edit is used. If the history
    has no differing version to compare with, the latest one is returned, so that the diff is empty.
    """
    present = timeline.paths[path][-1].after
    for action in reversed(actions_on(timeline, [path])):
        for start in (action.first, last_step(timeline, action, [path])):
            goals = timeline.goals([path], BeforeRevision(start.number)) if start else []
            state = next((goal.state for goal in goals if goal.path == path), present)
            # If the action created the file, the diff of its last step is more informative.
            is_whole_file = state is ABSENT and last_step(timeline, action, [path])
            if state != present and not is_whole_file:
                if action.first.is_sync:
                    notes.print(
                        "This diff may combine several changes, because this node was not "
                        "recording its history when they were made."
                    )
                return state
    return present


def _content(found: History, path: bytes, state: State, mountpoint: Path) -> bytes:
    """Return the content of one version of a file.

    Raises:
        CommandError: the path is a directory, or the content is not stored.
    """
    if state is DIRECTORY:
        raise CommandError(f"{printable(path)} is a directory: specify a file")
    if state is ABSENT:
        return b""
    content = found.content(state) if isinstance(state, bytes) else None
    if content is None and shows_secrets.get():  # the history has no copy of a secret in use
        with suppress(OSError):
            present = (mountpoint / os.fsdecode(path)).read_bytes()
            content = present if sha256(present).digest() == state else None
    if content is None:
        raise CommandError(f"{NOT_KEPT}. In a cluster, another node's history may contain it")
    return content


def _private(path: bytes) -> CommandError:
    return CommandError(
        f"{printable(path)} is private, so its content is only printed with --show-secrets; to "
        "restore it, use pmxcfs-ctl undo"
    )


def _change_line(change: Mapping[str, Any], number: int) -> str:
    """Format a change, given as a JSON object, as one line of ``history`` or ``watch`` output.

    ``number`` is printed after the time: the revision number for ``history``, or the version
    counter of /etc/pve for ``watch``.
    """
    node = change["node"] or ("-" if change["node_id"] is None else f"id {change['node_id']}")
    names = printable(change["path"].encode())
    if change["target"] is not None:
        names += f" -> {printable(change['target'].encode())}"
    size = "" if change["size"] is None else f" ({plural(change['size'], 'byte')})"
    by_sync = " [sync]" if change["is_sync"] else ""
    author = format_author(change.get("person"), change.get("program"))
    return (
        f"{format_time(change['time_s'])} {number:>8} {printable(node.encode()):<12} "
        f"{change['action']:<7} {names}{size}{by_sync}{f' by {author}' if author else ''}"
    )


def _revision_line(row: Revision) -> str:
    if row.action != "missed":
        return _change_line(_to_json(row), row.number)
    count = f"up to {plural(row.size, 'change')}" if row.size else "some changes"
    since = f" since {format_time(row.since_ms / 1000)}" if row.since_ms else ""
    return (
        f"{format_time(row.time_ms / 1000)} {row.number:>8} not recorded on this node: "
        f"{count}{since}"
    )


def _without_secret_digests(row: Revision, found: History) -> Revision:
    """Drop the hashes with which somebody could test guesses at a password."""

    def public(digest: bytes | None) -> bytes | None:
        content = b"" if digest == EMPTY else found.content(digest)
        paths = filter(None, (row.path, row.target))
        return None if content is None or any(has_secret(x, content) for x in paths) else digest

    return row._replace(digest=public(row.digest), replaced=public(row.replaced))


def _to_json(row: Revision) -> dict[str, object]:
    digests = (row.digest, row.replaced)
    after, before = (each.hex() if each and each != UNKNOWN_DIGEST else None for each in digests)
    return {
        "revision": row.number,
        "time_s": row.time_ms // 1000,
        "tree_version": row.version,
        "node_id": row.writer,
        "node": row.node,
        "program": row.author.program,
        "login": row.author.login,
        "user": row.author.user,
        "person": row.author.person,
        "action": row.action,
        "path": row.path.decode(errors="replace"),
        "target": None if row.target is None else row.target.decode(errors="replace"),
        "size": row.size,
        "is_sync": bool(row.is_sync),
        "sha256": after,
        "sha256_before": before,
    }
