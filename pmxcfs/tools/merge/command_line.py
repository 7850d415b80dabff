"""Defines the options and help of ``pmxcfs-ctl merge``."""

import os
from typing import Annotated

import typer

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, STATE_DIR
from pmxcfs.core.terminal.output import MountPoint, ShowSecrets, StateDir
from pmxcfs.tools.system.c_daemon.verbs import require_our_daemon

EXIT_UNFINISHED = 1


def merge(
    assume_yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")
    ] = False,
    is_dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the plan without changing anything.")
    ] = False,
    with_removals: Annotated[
        bool,
        typer.Option(
            "--removals",
            help="Also apply this node's file removals to the cluster.",
        ),
    ] = False,
    is_dismissal: Annotated[
        bool,
        typer.Option(
            "--dismiss", help="Stop warning about this node's lost changes, without merging them."
        ),
    ] = False,
    is_forced: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Move and remove guests even if they are running or managed by HA. Such a guest "
            "can then be started twice, which corrupts its disks.",
        ),
    ] = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Recover the changes that this node lost after a network partition.

    If /etc/pve was changed on both sides of a partition (split brain), one side's data replaces the
    other's, and the losing nodes save a copy of their database. This command shows a table of the
    changes that it would apply from that copy, and asks for confirmation.

    Changes that only this node made are applied. Files such as storage.cfg, user.cfg and
    datacenter.cfg are merged by section, user and setting. Anything uncertain, such as a guest that
    both sides changed, is a conflict. The cluster's version is then kept, all versions are saved
    next to the database, and commands to resolve the conflict are printed.

    Files that this node removed are kept in the cluster unless you use --removals, in this run or a
    later one. corosync.conf, locks and HA status files are never merged. Moving or removing a guest
    that is running or managed by HA is a conflict. So is a change that would leave the
    configuration inconsistent, such as two guests with the same UUID.

    The exit status is 1 if a conflict or a removal remains, if something that was merged is damaged
    afterwards, or if --dry-run finds a change.

    \b
    Examples:
      pmxcfs-ctl merge
      pmxcfs-ctl merge --dry-run
      pmxcfs-ctl merge --removals
    """
    from pmxcfs.tools.merge.merger import Merger  # importing SQLite is slow

    require_our_daemon("merge", state_dir=state_dir, unless_left=f"{DATABASE_NAME}.lost-*")
    merger = Merger(state_dir / DATABASE_NAME, mountpoint, assume_yes, is_dry_run, is_forced)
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
            f"only root may read the kept trees that hold the unmerged changes; run: sudo {again}"
        )
    if mount_on(mountpoint) is None:
        raise CommandError(
            f"nothing is mounted on {mountpoint}, so nothing can be merged. Use "
            f"'pmxcfs-ctl explain' to find the cause, and fix it. Then run: {again}"
        )
    try:
        is_done = merger.dismiss() if is_dismissal else merger.merge(with_removals=with_removals)
    except (OSError, StorageError) as error:
        sentence = (
            f"{error}. If this node is read-only, use 'pmxcfs-ctl explain' to find the cause, and "
            "fix it"
        )
        raise CommandError(f"{sentence}. Then run: {again}") from error
    if not is_done:
        raise typer.Exit(EXIT_UNFINISHED)
