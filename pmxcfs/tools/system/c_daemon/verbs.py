"""Refuses the subcommands that need our daemon, and names the nearest thing that works."""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from pmxcfs.core.advice import MANUAL_DIR
from pmxcfs.core.options import DATABASE_NAME, RUN_DIR, STATE_DIR
from pmxcfs.tools.system.c_daemon import process

_COMPARE: Final = (
    f"compare a backup with the current files: pmxcfs-db diff BACKUP {STATE_DIR / DATABASE_NAME}"
)
_GIT: Final = f'"Keep a history in git" in {MANUAL_DIR}/backup.md'

INSTEAD: Final = {
    "undo": "restore the file from the latest backup: pmxcfs-ctl restore latest PATH",
    "merge": f"on the node that has lost changes, {_COMPARE}",
    "watch": f"poll /etc/pve/.version, or see {_GIT}",
    "metrics": "monitor the exit status or the output of pmxcfs-ctl status --json",
    "list-values": "read /etc/pve/.version, which lists them below kvstore",
    "debug": "write 1 or 0 to /etc/pve/.debug",
    "cluster create": "use pvecm create",
    "cluster join": "use pvecm add",
    "cluster leave": "use pvecm delnode, on another node",
}

FOOTNOTE: Final = "Requires Python pmxcfs. Not available with Proxmox's C daemon."

NO_DAEMON: Final = (
    "no pmxcfs daemon is installed on this machine. Run this command on the Proxmox VE host, or "
    "install the Debian package pmxcfs. To read a config.db or a backup here, use pmxcfs-db"
)

_QUERIES: Final = ("watch", "metrics", "list-values", "debug")


class NeedsOurDaemonError(Exception):
    """A subcommand was refused. ``is_query`` says that it would have asked the daemon."""

    def __init__(self, verb: str, paths: Sequence[str]) -> None:
        self.is_query = verb in _QUERIES
        instead = INSTEAD[verb].replace("PATH", shlex.join(paths or ["PATH"]))
        situation = f"this node has Proxmox's C daemon. Instead, {instead}"
        if process.has_no_daemon():
            situation = NO_DAEMON
        super().__init__(f"{verb} requires Python pmxcfs, but {situation}")


def require_our_daemon(
    verb: str,
    run_dir: Path = RUN_DIR,
    state_dir: Path = STATE_DIR,
    *,
    unless_left: str = "",
    paths: Sequence[str] = (),
) -> None:
    """Fail beside the C daemon, unless ours has left files that match ``unless_left``.

    ``paths`` are put into the command that is suggested instead.
    """
    is_beside = state_dir == STATE_DIR and process.is_in_use(run_dir)
    if is_beside and not (unless_left and any(state_dir.glob(unless_left))):
        raise NeedsOurDaemonError(verb, paths)
