"""``pmxcfs-ctl watch``: its command line, and the output of changes as they happen."""

import glob
import json
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, RUN_DIR
from pmxcfs.core.terminal.output import AsJson, MountPoint, RunDir, notes, out, printable
from pmxcfs.tools.history.revision_list import format_watched_change
from pmxcfs.tools.paths import VIRTUAL_FILES, fixed_part, is_in_scope, tree_path
from pmxcfs.tools.system.c_daemon.verbs import require_our_daemon
from pmxcfs.tools.system.client import JsonObject, UnreachableError, follow
from pmxcfs.tools.watch.runner import DISCONNECTED, run_on_changes

EXIT_UNREACHABLE: Final = 2
RECONNECT_S: Final = 0.25


class WatchCommand(TyperCommand):
    """The ``watch`` subcommand, whose parser leaves the arguments after ``--run`` unparsed."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401
        """Parse the arguments up to ``--run``; save those after it in ``ctx.meta["command"]``."""
        end = args.index("--run") + 1 if "--run" in args else len(args)
        ctx.meta["command"] = args[end:]
        return super().parse_args(ctx, args[:end])


def watch(
    context: typer.Context,
    paths: Annotated[
        list[str] | None,
        typer.Argument(metavar="[PATH]...", help="Files, directories or patterns in /etc/pve."),
    ] = None,
    runs: Annotated[
        bool,
        typer.Option("--run", help="Run the rest of the line as a command when files change."),
    ] = False,
    reconnects: Annotated[
        bool,
        typer.Option(
            "--reconnect", help="If pmxcfs stops, wait until it is back and continue watching."
        ),
    ] = False,
    as_json: AsJson = False,
    run_dir: RunDir = RUN_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Print changes from all nodes as they happen, or run a command after each change.

    Each line shows when this node applied the change, the resulting version of /etc/pve, the node
    that made the change, the operation, the path and the file's size. [sync] marks changes received
    in a synchronisation. For changes made on this node, the line ends with the user and the
    program. A slow reader does not block writes: changes that do not fit into the queue are counted
    as missed. Only root sees private paths (priv, nodes/NAME/priv).

    With --run COMMAND [ARGUMENT]..., the command runs once at the start, and again whenever the
    content of the files has changed, even if it changed while pmxcfs was restarting. The command
    runs without a shell, once nothing has changed for a second, and gets the changed paths as lines
    on standard input. Runs never overlap. Temporary files, locks and HA status files are only
    watched if they are given as a PATH.

    \b
    Examples:
      pmxcfs-ctl watch
      pmxcfs-ctl watch --reconnect /etc/pve/nodes/pve1
      pmxcfs-ctl watch /etc/pve/local/pveproxy-ssl.pem --run systemctl reload nginx
      pmxcfs-ctl watch --json | jq -r 'select(.change) | .change.path'
    """
    require_our_daemon("watch", run_dir)
    scopes = [tree_path(path, mountpoint) for path in paths or [""]]
    events = _events(run_dir, scopes, reconnects=reconnects or runs)
    events = _with_warnings(events, scopes, mountpoint)
    if not runs:
        _print_changes(events, scopes, as_json=as_json)
        notes.print("pmxcfs has exited or closed the connection; see pmxcfs-ctl status")
        raise typer.Exit(EXIT_UNREACHABLE)
    if not paths or not context.meta["command"]:
        raise typer.BadParameter("--run needs a PATH before it and a COMMAND after it")
    if as_json:
        raise typer.BadParameter("--json cannot be combined with --run")
    if generated := set(scopes).intersection(VIRTUAL_FILES):
        name = min(generated).decode()
        raise typer.BadParameter(f"{name} is generated on demand, and cannot be watched")
    run_on_changes(events, scopes, context.meta["command"], mountpoint)


def _events(run_dir: Path, scopes: Sequence[bytes], *, reconnects: bool) -> Iterator[JsonObject]:
    """Yield the daemon's change events for these paths, and ``DISCONNECTED`` if it disconnects.

    Raises:
        UnreachableError: permission is denied, or the daemon is unreachable and ``reconnects`` is
            false.
        CommandError: the daemon refuses the request.
    """
    path = os.fsdecode(os.path.commonpath([*map(fixed_part, scopes)]))
    if not reconnects:
        yield from follow(run_dir, "watch", path=path)
        return
    is_reported = False
    while True:
        is_accepted = False
        try:
            for event in follow(run_dir, "watch", path=path):
                is_accepted = True
                is_reported = False
                yield event
        except UnreachableError as error:
            if error.is_forbidden:
                raise
        except CommandError:
            if not is_accepted:  # otherwise a crash has cut off the last event
                raise
        if not is_reported:
            is_reported = True
            yield DISCONNECTED
        time.sleep(RECONNECT_S)


def _with_warnings(
    events: Iterator[JsonObject], scopes: Sequence[bytes], mountpoint: Path
) -> Iterator[JsonObject]:
    """Pass the events on. On each connection, warn of paths that may never get an event."""
    for event in events:
        if "watching" in event:
            for scope in filter(None, scopes):
                _warn_if_silent(scope, os.fsencode(mountpoint))
        yield event


def _warn_if_silent(scope: bytes, top: bytes) -> None:
    name = printable(top + b"/" + scope)
    if scope in VIRTUAL_FILES:
        notes.print(f"warning: {name} is generated on demand, and cannot be watched")
    elif not os.path.lexists(top + b"/" + scope) and not glob.glob(scope, root_dir=top):  # noqa: PTH207
        notes.print(f"warning: {name} does not exist, or is private; waiting for it")


def _print_changes(events: Iterator[JsonObject], scopes: Sequence[bytes], *, as_json: bool) -> None:
    for event in events:
        event.pop("version", None)
        change = event.get("change")
        if change is not None and not _is_in_scope(change, scopes):
            continue
        if as_json:
            print(json.dumps(event), flush=True)
        elif change is not None:
            out.print(format_watched_change(change))
        elif "missed" in event:
            notes.print(
                f"missed {event['missed']} changes: they arrived faster than this command could "
                "read them"
            )
        elif event is DISCONNECTED:
            notes.print(
                "waiting for pmxcfs; to list changes missed in the meantime, run pmxcfs-ctl history"
            )
        else:
            names = ", ".join(printable(scope) or "all files" for scope in scopes)
            notes.print(f"watching {names}; stop with Ctrl-C")


def _is_in_scope(change: JsonObject, scopes: Sequence[bytes]) -> bool:
    paths = [os.fsencode(path) for path in (change["path"], change["target"]) if path is not None]
    return any(is_in_scope(path, scope) for path in paths for scope in scopes)
