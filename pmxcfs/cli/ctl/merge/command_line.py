"""Defines the options and help of ``pmxcfs-ctl merge``."""

import os
from typing import Annotated

import typer

from pmxcfs.cli.output import MountPoint, StateDir
from pmxcfs.errors import CommandError, StorageError
from pmxcfs.options import DATABASE_NAME, MOUNTPOINT, STATE_DIR
from pmxcfs.process.files import mount_on

EXIT_UNFINISHED = 1


def merge(
    assume_yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")
    ] = False,
    is_dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the diff, and change nothing.")
    ] = False,
    with_removals: Annotated[
        bool,
        typer.Option(
            "--removals",
            help="Also remove from the cluster the files that this node had removed.",
        ),
    ] = False,
    is_dismissal: Annotated[
        bool,
        typer.Option(
            "--dismiss", help="Do not merge this node's lost changes, and stop warning about them."
        ),
    ] = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Recover the changes that this node lost after a network partition.

    If both sides of a partition (split brain) were changed, one side's tree replaces the other's,
    and the losing nodes keep a copy of theirs. This command shows the changes that it would apply
    from that copy as a diff, and asks for confirmation.

    Changes that only this node made are applied. Files such as storage.cfg, user.cfg and
    datacenter.cfg are merged by section, user and setting. Anything uncertain is a conflict, such
    as a guest that both sides changed: the cluster's version stays, all versions are saved beside
    the database, and the commands that resolve it are printed.

    Files that this node removed stay, unless you add --removals, now or later. corosync.conf, locks
    and the state of HA are never merged.

    The exit status is 1 if a conflict or a removal remains, or if --dry-run finds a change.

    \b
    Examples:
      pmxcfs-ctl merge
      pmxcfs-ctl merge --dry-run
      pmxcfs-ctl merge --removals
    """
    from pmxcfs.cli.ctl.merge.merger import Merger  # importing SQLite is slow

    merger = Merger(state_dir / DATABASE_NAME, mountpoint, assume_yes, is_dry_run)
    if is_dismissal and with_removals:
        raise typer.BadParameter(
            "--dismiss merges nothing, so it cannot be used with --removals. Run either "
            f"'{merger.command('--removals')}' or '{merger.command('--dismiss')}'"
        )
    given = {
        "--dismiss": is_dismissal,
        "--removals": with_removals,
        "--dry-run": is_dry_run,
        "--yes": assume_yes,
    }
    again = merger.command(*(option for option, is_given in given.items() if is_given))
    if os.geteuid() != 0:
        raise CommandError(
            "only root may read the saved databases that hold the unmerged changes; run: sudo "
            f"{again}"
        )
    if mount_on(mountpoint) is None:
        raise CommandError(
            f"nothing is mounted on {mountpoint}, where the files would be written; "
            f"pmxcfs-ctl explain says why. Then run: {again}"
        )
    try:
        is_done = merger.dismiss() if is_dismissal else merger.merge(with_removals=with_removals)
    except (OSError, StorageError) as error:
        sentence = f"{error}; if the node is read-only, pmxcfs-ctl explain says why"
        raise CommandError(f"{sentence}. Then run: {again}") from error
    if not is_done:
        raise typer.Exit(EXIT_UNFINISHED)
