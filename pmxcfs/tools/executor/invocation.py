"""What the command lines of ``backup``, ``restore`` and ``move-node`` share.

Each command imports its modules late, so that the other subcommands start without SQLite.
"""

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.system import host

AssumeYes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the plan without changing anything.")]

_KEYS_OF_FAILURE = ("decisions", "kept", "next", "undo", "units")


@contextmanager
def running(dialogue: Dialogue) -> Iterator[Dialogue]:
    """Run a command as root, and print its result or error as JSON if that was asked for."""
    # Exit normally on a signal, so that no lock and no copy of private keys is left behind.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _frame: sys.exit(128 + number))
    try:
        host.require_root()
        yield dialogue
    except BrokenPipeError:
        raise
    except (CommandError, StorageError, OSError) as error:
        if dialogue.as_json:
            partial_result = {
                key: x for key, x in dialogue.result.items() if key in _KEYS_OF_FAILURE
            }
            print(
                json.dumps(partial_result | {"error": {"code": "failed", "sentence": str(error)}})
            )
        raise CommandError(str(error)) from error
    if dialogue.as_json:
        print(json.dumps(dialogue.result))


def node_name(name: str) -> str:
    """Parse an argument that names a node."""
    if len(name) > 63 or not parse_guest_path(os.fsencode(f"nodes/{name}/lxc/100.conf")):
        raise typer.BadParameter("use a host's name, without its domain")
    return name
