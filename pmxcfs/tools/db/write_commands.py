"""The subcommands of ``pmxcfs-db`` that write a database, or remove the files beside one.

Each imports its modules lazily, so that help and shell completion are fast.
"""

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pmxcfs.core.errors import StorageError
from pmxcfs.core.options import DATABASE_NAME, STATE_DIR
from pmxcfs.core.terminal.output import (
    AsJson,
    command_with,
    format_bytes,
    notes,
    out,
    path_argument,
    plural,
    print_sentence,
    printable,
)
from pmxcfs.tools.db.read_commands import (
    EXIT_DIFFERENT,
    DatabaseArgument,
    examine_readable,
    open_input,
    warn_of_problems,
)
from pmxcfs.tools.executor.dialogue import ask_yes_no

if TYPE_CHECKING:
    from pmxcfs.tools.db.files import StateFile
    from pmxcfs.tools.offline.findings import Examination

NodeOption = Annotated[
    str | None,
    typer.Option(
        "--node",
        metavar="NAME",
        help=(
            "The node that owns the files in local, qemu-server, lxc and openvz, if these are "
            "directories instead of links. Only needed if it cannot be determined from the input."
        ),
    ),
]


def snapshot(
    database: DatabaseArgument,
    target: Annotated[
        str,
        typer.Argument(
            metavar="OUT", help="The file to create, or a directory in which to create it."
        ),
    ],
) -> None:
    """Copy a database, even while it is in use.

    The copy is a single, consistent file with all committed changes. If OUT is a directory, the
    copy is named config.db.TIME (UTC). If DB is a backup, the copy is the database in it.

    \b
    Examples:
      pmxcfs-db snapshot /var/lib/pve-cluster/config.db /root/before-upgrade.db
      pmxcfs-db snapshot /var/lib/pve-cluster/config.db /mnt/backup/
    """
    from pmxcfs.tools.offline.snapshots import take_snapshot

    if target.endswith("/") and not Path(target).is_dir():
        raise StorageError(
            f"there is no directory {target}; to create it, run mkdir -p "
            + path_argument(Path(target))
        )
    with open_input(database) as backup:
        warn_of_problems(backup)
        written = take_snapshot(backup.database, Path(target))
    out.print(f"{written} is a copy of {backup.name}")
    _check_written(written)
    if not backup.found.is_sound:
        raise typer.Exit(EXIT_DIFFERENT)


def restore(
    source: Annotated[
        Path,
        typer.Argument(metavar="SNAPSHOT", help="An undamaged database, or a backup."),
    ],
    database: Annotated[Path, typer.Argument(metavar="DB", help="The database to replace.")],
) -> None:
    """Replace a database with a snapshot or another backup.

    Stop pmxcfs first. If you use HA, stop HA before that, or it resets the node after a minute.
    The old database is kept as DB.TIME (UTC), with its log. A damaged SNAPSHOT
    is refused. If the history beside DB has later changes, they are named, with the command that
    brings them back.

    In a cluster, the database with the highest version wins: a node with an older database copies
    /etc/pve from the other nodes. To roll back the whole cluster, stop pmxcfs on all nodes, restore
    the snapshot on one node, and move the databases of the other nodes aside.

    \b
    Example:
      pmxcfs-db restore "${SNAPSHOT:?}" /var/lib/pve-cluster/config.db
    """
    from pmxcfs.tools.db import report
    from pmxcfs.tools.db.later_changes import mention_later_changes
    from pmxcfs.tools.db.left_out import mention_left_out
    from pmxcfs.tools.offline.archive_reader import KEY
    from pmxcfs.tools.offline.snapshots import restore as restore_snapshot

    with open_input(source) as backup:
        source, examination = backup.name, backup.examine()
        if not examination.is_sound:
            report.show_findings(source, examination)
            if backup.hint:
                raise StorageError(f"{source} is incomplete, and was not restored. {backup.hint}")
            repaired = Path(f"{source}.repaired" if source.is_file() else "repaired.db")
            old, new, target = map(path_argument, (source, repaired, database))
            if backup.lacks_node and backup.found.is_sound:
                raise StorageError(
                    f"{source} does not say which node its guests belong to, and was not "
                    f"restored. Specify the node: pmxcfs-db import --node NAME {old} {new} && "
                    f"pmxcfs-db restore {new} {target}"
                )
            way = f"pmxcfs-db repair {old} {new} && pmxcfs-db restore {new} {target}"
            raise StorageError(
                f"{source} is damaged, and was not restored. Repair it first: {way}"
                if examination.is_readable
                else f"nothing in {source} is readable, so it was not restored. Use another copy"
            )
        if backup.is_loose:
            raise StorageError(
                f"{source} has only some files of /etc/pve, and was not restored. To restore them "
                f"on a running host: pmxcfs-ctl restore --rollback {path_argument(source)}"
            )
        for problem in examination.problems:
            notes.print(f"warning: {problem.sentence}")
        if KEY in backup.host_files:
            notes.print(
                "The backup also contains corosync's key, which only pmxcfs-ctl restore uses."
            )
        kept = restore_snapshot(backup.database, database)
    out.print(f"{database} is now a copy of {source}")
    report.show_guests(examination)
    if kept is not None:
        out.print(f"the old database is kept as {kept}")
    mention_left_out(database.resolve())
    mention_later_changes(examination.tree, database.parent)


def settle(database: Annotated[Path, typer.Argument(metavar="DB", help="A config.db.")]) -> None:
    """Write a crashed daemon's pending changes to its database.

    pmxcfs does this itself when it starts. Run this command before you switch to the C daemon or to
    an earlier release, which do not read all logs. The package does so when it is removed. Stop
    pmxcfs first.

    The exit status is 0 only if DB is now complete without its -wal and -redo files. A log that was
    written for another database is not replayed, but kept as DB-redo.TIME.

    \b
    Example:
      pmxcfs-db settle /var/lib/pve-cluster/config.db
    """
    from pmxcfs.tools.offline.snapshots import is_sqlite_file
    from pmxcfs.tools.offline.snapshots import settle as settle_database

    database = _in_place(database)
    if count := settle_database(database):
        out.print(f"{plural(count, 'change')} written to {database}")
    else:
        if not is_sqlite_file(database):  # a whole check needs a copy, and the disk may be full
            examine_readable(database)
        out.print(f"{database} already has all changes")


def repair(
    database: DatabaseArgument,
    target: Annotated[Path, typer.Argument(metavar="NEW", help="The new database.")],
    is_confirmed: Annotated[
        bool, typer.Option("--yes", help="Do not ask for confirmation.")
    ] = False,
    is_dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show what would be done.")
    ] = False,
    node: NodeOption = None,
) -> None:
    """Write a repaired copy of a damaged database.

    In a cluster, do not repair while another node has an undamaged database: instead, move the
    damaged one aside and start pmxcfs, which then copies /etc/pve from the other nodes.

    DB is not changed. The plan is shown for confirmation, and then NEW is written. Files and
    directories that cannot be included in NEW are saved in the directory NEW.lost+found, under
    names that begin with the inode number. The file report.json there gives the reasons.

    Directories with the same path are joined. If two files have the same path, inode number or
    VMID, the one with the higher version is kept. Entries that have no parent directory, have an
    invalid name or exceed 1 MiB are set aside. Files stored under local, qemu-server, lxc or openvz
    are moved to nodes/NAME, because those names are symbolic links in /etc/pve. Damaged pages are
    recovered as far as they can be read. The plan counts the guests, and names each one that is
    left out.

    If data was lost, NEW is marked so that another node's database of the same version wins.

    \b
    Examples:
      pmxcfs-db repair --dry-run config.db new.db
      pmxcfs-db repair config.db new.db && pmxcfs-db restore new.db config.db
    """
    from pmxcfs.tools.db import report
    from pmxcfs.tools.db.repair import lost_and_found_of, perform_repair
    from pmxcfs.tools.offline.snapshots import refuse_existing

    refuse_existing(target)
    with open_input(database, node=node) as backup:
        examination = backup.examine()
    report.show_findings(backup.name, examination)
    if not examination.is_readable:
        raise StorageError(f"nothing in {backup.name} is readable")
    _reveal(examination, node)
    report.show_plan(examination, lost_and_found_of(target))
    if is_dry_run:
        return
    if not is_confirmed and not ask_yes_no(f"Write {target}?"):
        notes.print(f"Nothing was written. To confirm: {command_with('--yes')}")
        raise typer.Exit(EXIT_DIFFERENT)
    lost_and_found = perform_repair(examination, target)
    out.print(
        f"{target} was written"
        + (
            f"; entries that could not be repaired are in {lost_and_found}"
            if lost_and_found
            else ""
        )
    )
    _check_written(target)


def import_directory(
    directory: Annotated[
        Path,
        typer.Argument(
            metavar="DIR",
            help="The directory with the files that /etc/pve should contain, or another backup.",
        ),
    ],
    database: Annotated[Path, typer.Argument(metavar="DB", help="The new database.")],
    node: NodeOption = None,
) -> None:
    """Create a database from a copy of the files of /etc/pve.

    DIR is a directory or an archive. The copy may be further down in it, such as in etc/pve.

    All files and directories are imported, with the current time and writer 0. The files and links
    that the daemon provides itself are left out: .members, .version, .vmlist, .clusterlog, .rrd,
    .debug, local, qemu-server, lxc and openvz. If anything else cannot be stored in /etc/pve
    (links, files over 1 MiB, duplicate VMIDs), it is listed, and nothing is written.

    If the copy has directories in place of the links, as after rsync -L, their files go to
    nodes/NODE. The result counts the guests, and names each one that is left out.

    \b
    Examples:
      pmxcfs-db import /root/pve-backup config.db
      pmxcfs-db extract old.db tree && vi tree/corosync.conf && pmxcfs-db import tree new.db
    """
    from pmxcfs.tools.db import report
    from pmxcfs.tools.offline.candidates import Form
    from pmxcfs.tools.offline.snapshots import build, refuse_existing

    refuse_existing(database)
    with open_input(directory, prefers_files=True, node=node) as backup:
        examination = backup.found if backup.form is Form.FILES else backup.examine()
    if not examination.is_sound:
        faults = "".join(f"\n  {problem.sentence}" for problem in examination.problems)
        raise StorageError(
            f"cannot import {backup.name}:{faults}\n"
            "To create a database without these entries, use pmxcfs-db repair instead"
        )
    warn_of_problems(backup)
    _reveal(examination, node)
    if examination.rejected_entries:
        faults = "".join(f"\n  the file {each.reason}" for each in examination.rejected_entries)
        raise StorageError(f"cannot import {backup.name}:{faults}")
    build(examination.tree, database)
    out.print(f"{database} has {len(examination.tree)} entries")
    report.show_guests(examination)


def files(
    database: Annotated[
        Path, typer.Argument(metavar="[DB]", help="The config.db of a daemon.")
    ] = STATE_DIR / DATABASE_NAME,
    is_cleaning: Annotated[
        bool,
        typer.Option(
            "--clean", help="Remove all files that are no longer needed (listed as spare)."
        ),
    ] = False,
    names: Annotated[
        list[str] | None,
        typer.Option(
            "--remove",
            metavar="NAME",
            help="Remove a file listed as review, after you have checked it. Can be repeated.",
        ),
    ] = None,
    is_purging: Annotated[
        bool,
        typer.Option(
            "--purge",
            help=(
                "Erase old secrets: after a confirmation, remove the history and all files listed "
                "as review or spare. The daemon must be stopped."
            ),
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """List and clean up the files beside a database.

    This is safe while the daemon is running. Each file is listed with its purpose and one of these
    labels:

    \b
      needed   in use; it is never removed, except that --purge removes the history
      review   may have the only copy of something; --remove NAME removes it
      spare    was merged, or has nothing that /etc/pve lacks; --clean removes it
      foreign  belongs to another program; it is never removed

    \b
    Examples:
      pmxcfs-db files
      pmxcfs-db files --clean
      pmxcfs-db files --remove config.db.merge-20260105T020000
    """
    from pmxcfs.tools.db.files import Retention, list_state_files, removable_item, remove

    database = _in_place(database)
    items = list_state_files(database) if database.parent.is_dir() else []
    if not any(item.kind in ("database", "lock") for item in items):
        raise StorageError(f"there is no database {database}; pass the path of a config.db")
    chosen = [removable_item(name, items) for name in names or ()]
    gone = [
        item for item in items if item in chosen or (is_cleaning and item.need is Retention.SPARE)
    ]
    if is_purging:
        gone = _confirm_purge(items, database)
    for item in gone:
        remove(item)
    if as_json:
        values = [
            {
                "paths": [str(path) for path in item.paths],
                "bytes": item.size_bytes,
                "kind": item.kind,
                "need": item.need,
                "purpose": item.purpose,
                "removed": item in gone,
            }
            for item in items
        ]
        out.print(json.dumps(values))
        return
    for item in items:
        shown = ", ".join(printable(os.fsencode(path.name)) for path in item.paths)
        word = "removed" if item in gone else item.need
        out.print(f"{word:8} {shown}  ({format_bytes(item.size_bytes)})")
        print_sentence(item.purpose, indent=" " * 9)
    if is_cleaning and not gone:
        notes.print(
            "There are no spare files (files that are no longer needed), so nothing was removed."
        )
    elif any(item.need is Retention.SPARE and item not in gone for item in items):
        notes.print("To remove the files listed as spare, which are no longer needed, add --clean.")


def _confirm_purge(items: "list[StateFile]", database: Path) -> "list[StateFile]":
    """List the files with old contents, and return them if the operator agrees to lose them."""
    from pmxcfs.tools.db.files import old_contents

    old = old_contents(items, database)
    for item in old:
        notes.print(f"{printable(os.fsencode(item.paths[0].name))}: {item.purpose}")
    if old and not ask_yes_no("Remove these files for good?"):
        notes.print("Nothing was removed.")
        raise typer.Exit(EXIT_DIFFERENT)
    old_contents(items, database)  # the daemon may have started during the question
    return old


def _in_place(database: Path) -> Path:
    """Return the database for a command that works in its directory, and so not on a backup."""
    from pmxcfs.tools.offline.backup_reader import refuse_backup

    refuse_backup(database)
    return database / DATABASE_NAME if database.is_dir() else database


def _reveal(examination: "Examination", node: str | None) -> None:
    """Move the files that the mount would hide to their node; fail if that is unknown."""
    from pmxcfs.tools.offline import guests

    if not guests.reveal(examination, os.fsencode(node) if node else None):
        raise guests.unknown_node_error(examination)


def _check_written(database: Path) -> None:
    """Check a database that was just written; if it has problems, print them and exit."""
    from pmxcfs.tools.db import report
    from pmxcfs.tools.offline.check import examine

    if not (examination := examine(database, is_complete=True)).is_sound:
        report.show_findings(database, examination)
        raise typer.Exit(EXIT_DIFFERENT)
