"""The options and the help of ``pmxcfs-ctl merge``."""

import os
from typing import Annotated

import typer

from pmxcfs.cli.output import MountPoint, StateDir
from pmxcfs.errors import CommandError, StorageError
from pmxcfs.options import DATABASE_NAME, MOUNTPOINT, STATE_DIR
from pmxcfs.process.files import mount_on

EXIT_UNFINISHED = 1


def merge(
    is_agreed: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")
    ] = False,
    is_dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what would be done.")
    ] = False,
    with_removals: Annotated[
        bool, typer.Option("--removals", help="Also remove what this node had removed.")
    ] = False,
    is_dismissal: Annotated[
        bool, typer.Option("--dismiss", help="Merge nothing, and stop offering these changes.")
    ] = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Bring back the changes that this node has lost after a split.

    When two halves of a cluster were both changed, one tree wins as a whole, and the other nodes
    keep theirs. You see what the cluster lacks of this node's, and are asked once.

    What only this node has changed is taken over. Files such as storage.cfg and user.cfg are merged
    by their sections, users and rights. A guest that both sides have changed stays as the cluster
    has it, and so does whatever else is not certain. All its versions are written to files beside
    the database, for you to compare.

    Files that this node had removed stay, unless you add --removals, now or afterwards. Never
    merged are corosync.conf, locks, and the states of the HA manager.

    The exit status is 1 if something is left for you to decide, or with --dry-run, to merge.

    \b
    Examples:
      pmxcfs-ctl merge
      pmxcfs-ctl merge --dry-run
      pmxcfs-ctl merge --removals
    """
    if is_dismissal and with_removals:
        raise typer.BadParameter("--dismiss merges nothing, so it cannot be used with --removals")
    if os.geteuid() != 0:
        raise CommandError("only root may read the kept trees")
    if mount_on(mountpoint) is None:
        raise CommandError(
            f"nothing is mounted on {mountpoint}, where the files would be written; "
            "pmxcfs-ctl status says whether pmxcfs runs"
        )
    from pmxcfs.cli.ctl.merge.trees import Merger  # which brings SQLite along

    merger = Merger(state_dir / DATABASE_NAME, mountpoint, is_agreed, is_dry_run)
    try:
        is_done = merger.dismiss() if is_dismissal else merger.merge(with_removals=with_removals)
    except (OSError, StorageError) as error:
        sentence = f"{error}; if the node is read-only, pmxcfs-ctl explain says why"
        raise CommandError(sentence) from error
    if not is_done:
        raise typer.Exit(EXIT_UNFINISHED)
