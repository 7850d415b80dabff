"""``pmxcfs-ctl restore``: its options, which choose the kind of restore."""

from pathlib import Path
from typing import Annotated

import typer

from pmxcfs.core.terminal.output import AsJson, ShowSecrets
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.executor.invocation import (
    AssumeYes,
    DryRun,
    node_name,
    running,
)
from pmxcfs.tools.system import host


def restore(
    path: Annotated[
        Path,
        typer.Argument(
            metavar="BACKUP",
            help=(
                'An archive, any other backup that pmxcfs-db can read, "latest", or a saved copy '
                "of one file."
            ),
        ),
    ],
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[WHAT]...", help="Restore only these files, directories, VMIDs or FILE:ENTRY."
        ),
    ] = None,
    rejoins: Annotated[
        bool, typer.Option("--rejoin", help="Replace a dead node of a running cluster.")
    ] = False,
    is_last_node: Annotated[
        bool,
        typer.Option(
            "--last-node",
            help="Restore the last node of a cluster: all other nodes are permanently gone.",
        ),
    ] = False,
    rolls_back: Annotated[
        bool,
        typer.Option(
            "--rollback",
            "--whole-cluster",
            help="Restore all settings of the running host or cluster, but keep newer guests.",
        ),
    ] = False,
    is_exact: Annotated[
        bool,
        typer.Option(
            "--exact",
            help="Write the backup's version of WHAT even if disks, snapshots or entries are lost.",
        ),
    ] = False,
    only: Annotated[
        str | None,
        typer.Option(
            "--only", metavar="KEYS", help="Take only these keys of WHAT, such as memory,cores."
        ),
    ] = None,
    reverts: Annotated[
        bool,
        typer.Option("--revert", help="BACKUP is a restore point created by restore or move-node."),
    ] = False,
    node: Annotated[
        str | None,
        typer.Option(
            "--node",
            metavar="NAME",
            parser=node_name,
            help="The node that this host replaces, if the backup does not identify it.",
        ),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option("--address", metavar="ADDRESS", help="This host's new address for corosync."),
    ] = None,
    reinstalled: Annotated[
        list[str] | None,
        typer.Option(
            "--reinstalled",
            metavar="NAME",
            help=(
                "Node NAME was reinstalled and has not been restored: continue although its "
                "address answers. Can be repeated."
            ),
        ),
    ] = None,
    is_dry_run: DryRun = False,
    assume_yes: AssumeYes = False,
    as_json: AsJson = False,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Restore files, guests or this host from a backup.

    With WHAT, only those files, directories, guests or entries are restored. No service restarts,
    and HA can stay enabled. A guest is found by its VMID, whichever node it was on. The backup does
    not contain guest disks. "latest" is this host's most recent backup. To list them all, use the
    command pmxcfs-ctl backup --list.

    With --rollback, all files are restored in the same way. Guests and files that were created
    after the backup are kept.

    In both cases, each guest, entry or file gets the backup's whole version, or stays as it is. It
    stays if that version would drop a newer disk or snapshot, or break a reference. A lost file can
    also return from the history. A changed firewall, SDN, a storage with another path or key, a
    revoked login and a replaced key only go back if you name them. If anything stays, the exit
    status is 1, and the output has the command that would do more.

    If you give neither WHAT nor --rollback, the whole host is restored, as after a disk failure:
    /etc/pve and corosync's key and configuration are replaced, and both services restart. The host
    keeps its name and its network configuration. If its name differs from the one in the backup,
    the guests are moved to the new name. In a cluster, add --rejoin or --last-node.

    The plan is shown for confirmation, and all that is replaced is kept beside the database.
    If the command is interrupted, run it again. Without WHAT, it refuses to run while HA is armed.

    \b
    Examples:
      pmxcfs-ctl restore latest 201
      pmxcfs-ctl restore latest storage.cfg /etc/pve/firewall
      pmxcfs-ctl restore latest storage.cfg:pbs user.cfg:ann@pve
      pmxcfs-ctl restore --only memory,cores latest 100
      pmxcfs-ctl restore /root/storage.cfg.bak
      pmxcfs-ctl restore --rollback --dry-run latest
      pmxcfs-ctl restore pmxcfs-pve1-20260105T020000Z.tar.gz
      pmxcfs-ctl restore --last-node /mnt/dead-disk
    """
    from pmxcfs.tools.restore import file_restore, guards, host_restore
    from pmxcfs.tools.restore.arguments import LATEST, backup_named
    from pmxcfs.tools.restore.observing import read_source
    from pmxcfs.tools.restore.saved_file import read_saved_file
    from pmxcfs.tools.timeline.arguments import parse_keys

    if names and any((rejoins, is_last_node, reverts, address, reinstalled)):
        raise typer.BadParameter(
            "use it without --rejoin, --last-node, --revert, --address and --reinstalled",
            param_hint="WHAT",
        )
    if is_exact and only is not None:
        raise typer.BadParameter("use only one of --exact and --only")
    others = (rejoins, is_last_node, rolls_back, node, address, reinstalled, is_exact, only)
    if reverts and any(others):
        raise typer.BadParameter(
            "use it only with --dry-run, --yes and --json", param_hint="--revert"
        )
    if [rejoins, is_last_node, rolls_back].count(True) > 1:
        raise typer.BadParameter("use only one of --rejoin, --last-node and --rollback")
    if (rejoins or rolls_back) and (address or reinstalled):
        raise typer.BadParameter("--address and --reinstalled are only for a host that runs alone")
    with running(Dialogue(as_json, assume_yes, is_dry_run)) as dialogue:
        if reverts:
            host_restore.revert(path, dialogue)
            return
        keys = parse_keys(only)
        may_be_file = not any((rejoins, is_last_node, rolls_back, address, reinstalled))
        saved = read_saved_file(path) if may_be_file and path != LATEST else None
        if (is_exact or keys) and not (names or saved):
            raise typer.BadParameter(
                "name the files or guests to restore", param_hint="--only" if keys else "--exact"
            )
        if saved:
            dialogue.result["backup"] = str(path)
            file_restore.roll_back_to_file(
                path, saved, names or (), dialogue, is_exact=is_exact, keys=keys
            )
            return
        path = backup_named(path, dialogue)
        dialogue.result["backup"] = str(path)
        if not names:
            guards.refuse_active_ha(host.status(), keeps_its_state=rolls_back)
        if names or rolls_back:
            file_restore.roll_back(
                read_source(path, node), names or (), dialogue, is_exact=is_exact, keys=keys
            )
        elif rejoins:
            host_restore.rejoin(read_source(path, node), dialogue)
        else:
            host_restore.restore_alone(
                read_source(path, node),
                dialogue,
                node=node,
                address=address,
                reinstalled=reinstalled or (),
                is_last_node=is_last_node,
            )
