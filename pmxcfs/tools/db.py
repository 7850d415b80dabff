"""The command line of ``pmxcfs-db``: its subcommands, help and exit statuses.

Each subcommand imports its modules lazily, so that help and shell completion are fast.
"""

import json
import os
import signal
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pmxcfs.errors import StorageError
from pmxcfs.options import DATABASE_NAME, STATE_DIR
from pmxcfs.tools.output import (
    AsJson,
    command_with,
    format_bytes,
    new_program,
    notes,
    out,
    path_argument,
    plural,
    print_sentence,
    printable,
)

if TYPE_CHECKING:
    from pmxcfs.tools.database.backups import Backup
    from pmxcfs.tools.database.findings import Examination
    from pmxcfs.tree.tree import Tree

EXIT_DIFFERENT = 1
EXIT_FAILURE = 2
EXIT_USAGE = 255
EXIT_SIGNAL = 128  # the signal number is added to this

ABOUT = """Check, compare, copy and repair pmxcfs databases (config.db) without mounting them.

DB can be any config.db: that of a running or crashed daemon, or one copied from another host
together with its config.db-wal. Only the commands restore and settle change a database. All other
commands read a private copy below $TMPDIR; not even SQLite's -wal and -shm files are touched.

DB can also be a backup: a database or an SQL dump, a copy of the files of /etc/pve, or a directory,
tar or zip archive that contains one of these. It may be compressed (gzip, xz, zstd, bzip2, lz4,
lzop), and - reads standard input. If there are several in an archive, continue the path into it, as
in host.tar.gz/etc/pve. A database, log, dump or pipe can have up to 512 MiB.

The commands dump, diff and extract also read damaged databases: they use the files that a repair
would recover.

\b
Exit status:
    0  success; the database is sound (undamaged); no difference
    1  check found a problem; diff found a difference; snapshot copied a damaged
       database; repair was not confirmed
    2  failed: nothing can be read, the target exists, the daemon is running
  255  usage error
  128 + N  terminated by signal N

\b
Examples:
  pmxcfs-db check /var/lib/pve-cluster/config.db
  pmxcfs-db snapshot /var/lib/pve-cluster/config.db /root/backup/
  pmxcfs-db extract /root/backup/config.db.20260105T020000Z /tmp/pve
  pmxcfs-db dump /var/lib/pve-cluster/backup/config-1795380122.sql.gz
"""


app = new_program("pmxcfs-db", ABOUT)

DatabaseArgument = Annotated[Path, typer.Argument(metavar="DB", help="A config.db, or a backup.")]
NodeOption = Annotated[
    str | None,
    typer.Option(
        "--node",
        metavar="NAME",
        help="The node that owns the files in local, qemu-server, lxc and openvz, if these are "
        "directories instead of links. Only needed if the input does not show it.",
    ),
]


@app.command()
def check(database: DatabaseArgument, as_json: AsJson = False) -> None:
    """Check a database, and list all problems.

    Each line has a severity, a class and an explanation. "refused": the daemon does not start.
    "wrong": it starts, but the database is inconsistent. "warning": allowed, but worth a look. The
    exit status is 1 if anything is refused or wrong.

    \b
    What is checked:
      file    an SQLite database, complete, with valid pages and log
      schema  the expected table and nothing else
      rows    types, names, sizes, versions
      tree    version row, parents, cycles, duplicate names
      guests  duplicate VMIDs, files in place of guest directories, hidden guests
      limits  128 MiB and 262144 entries

    \b
    Examples:
      pmxcfs-db check /var/lib/pve-cluster/config.db
      pmxcfs-db check --json config.db | jq -r '.problems[].kind'
    """
    from pmxcfs.tools.database import report

    with _open(database) as backup:
        database, examination = backup.name, backup.examine()
    if as_json:
        out.print(report.findings_json(database, examination))
    else:
        report.show_findings(database, examination)
        if examination.is_refused and examination.is_readable and not backup.hint:
            notes.print(
                "The daemon refuses to start with this database. To write a repaired copy, run "
                f"pmxcfs-db repair {path_argument(database)} NEW"
            )
    if not examination.is_readable:
        raise StorageError(f"nothing in {database} is readable")
    if not examination.is_sound:
        raise typer.Exit(EXIT_DIFFERENT)


@app.command()
def dump(
    database: DatabaseArgument,
    as_json: AsJson = False,
    content: Annotated[
        bool, typer.Option("--content", help="With --json, include file contents as base64.")
    ] = False,
) -> None:
    """List all files and directories in a database.

    They are sorted by path, and shown with inode, version, writer, local time, type and size.

    \b
    Examples:
      pmxcfs-db dump config.db | grep qemu-server
      pmxcfs-db dump --json config.db | jq '.[] | select(.size > 100000) | .path'
    """
    from pmxcfs.tools.database import report

    tree = _load_tree(database)
    if as_json:
        out.print(report.entries_json(tree, with_content=content))
    else:
        report.show_entries(tree)


@app.command()
def extract(
    database: DatabaseArgument,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="The target directory; created if missing.")
    ],
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="A file or directory in the database.")
    ] = "",
) -> None:
    """Extract files from a database to a directory.

    PATH is a file, or a directory whose contents are written to DIR. By default, all files are
    extracted.

    You own the extracted files (mode 0600) and directories (mode 0700). Modification times are
    preserved. DIR must be empty unless PATH is a single file; existing files are never replaced.

    DB may also be a log that was left out after a crash, such as config.db-redo.TIME. Then only the
    files that it changes are extracted.

    \b
    Examples:
      pmxcfs-db extract config.db /root/pve
      pmxcfs-db extract config.db /root/guests nodes/pve1/qemu-server
      pmxcfs-db extract config.db . /etc/pve/storage.cfg
    """
    from pmxcfs.tools.database.import_extract import extract as extract_entries
    from pmxcfs.tools.database.left_out import tree_of_log

    inner = os.fsencode(path).removeprefix(b"/etc/pve/").strip(b"/")
    tree = tree_of_log(database) or _load_tree(database)
    count = sum(1 for _ in extract_entries(tree, inner, directory))
    out.print(f"{plural(count, 'file')} in {directory}")


@app.command()
def diff(
    first: Annotated[Path, typer.Argument(metavar="A", help="A config.db, or a backup.")],
    second: Annotated[
        Path,
        typer.Argument(metavar="B", help="The config.db or backup to compare with A."),
    ],
    as_json: AsJson = False,
    only_content: Annotated[
        bool,
        typer.Option("--only-content", help="Ignore inodes, versions, writers and times."),
    ] = False,
    brief: Annotated[
        bool, typer.Option("--brief", help="Show paths only, no unified diffs.")
    ] = False,
) -> None:
    """Show the differences between two databases.

    "+": only B has the path. "-": only A has it. "M": the content differs. "m": only inode,
    version, writer or time differ. A unified diff follows for text files. The exit status is 1 if
    anything differs.

    \b
    Examples:
      pmxcfs-db diff node1.db node2.db
      pmxcfs-db diff --only-content --brief yesterday.db /var/lib/pve-cluster/config.db
    """
    from pmxcfs.tools.database import report

    differences = [
        difference
        for difference in report.compare(_load_tree(first), _load_tree(second))
        if not (only_content and difference.kind is report.DifferenceKind.METADATA)
    ]
    if as_json:
        out.print(report.differences_json(differences))
    else:
        report.show_differences(differences, with_content=not brief)
    if differences:
        raise typer.Exit(EXIT_DIFFERENT)


@app.command()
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
    from pmxcfs.tools.database.snapshots import take_snapshot

    if target.endswith("/") and not Path(target).is_dir():
        raise StorageError(
            f"there is no directory {target}; to create it, run mkdir -p "
            + path_argument(Path(target))
        )
    with _open(database) as backup:
        _warn(backup)
        written = take_snapshot(backup.database, Path(target))
    out.print(f"{written} is a copy of {backup.name}")
    _check_written(written)
    if not backup.found.is_sound:
        raise typer.Exit(EXIT_DIFFERENT)


@app.command()
def restore(
    source: Annotated[
        Path,
        typer.Argument(metavar="SNAPSHOT", help="An undamaged database, or a backup."),
    ],
    database: Annotated[Path, typer.Argument(metavar="DB", help="The database to replace.")],
) -> None:
    """Replace a database with a snapshot or another backup.

    Stop pmxcfs first. The old database is kept as DB.TIME (UTC), with its log. A damaged SNAPSHOT
    is refused.

    In a cluster, the database with the highest version wins: a node with an older database copies
    /etc/pve from the other nodes. To roll back the whole cluster, stop pmxcfs on all nodes, restore
    the snapshot on one node, and move the databases of the other nodes aside.

    \b
    Example:
      systemctl stop pve-cluster
      pmxcfs-db restore /root/before-upgrade.db /var/lib/pve-cluster/config.db
      systemctl start pve-cluster
    """
    from pmxcfs.tools.database import report
    from pmxcfs.tools.database.archives import KEY
    from pmxcfs.tools.database.left_out import mention_left_out
    from pmxcfs.tools.database.snapshots import restore as restore_snapshot

    with _open(source) as backup:
        source, examination = backup.name, backup.examine()
        if not examination.is_sound:
            report.show_findings(source, examination)
            if backup.hint:
                raise StorageError(f"{source} is incomplete, and was not restored. {backup.hint}")
            repaired = Path(f"{source}.repaired" if source.is_file() else "repaired.db")
            old, new, target = map(path_argument, (source, repaired, database))
            way = f"pmxcfs-db repair {old} {new} && pmxcfs-db restore {new} {target}"
            raise StorageError(
                f"{source} is damaged, and was not restored. Repair it first: {way}"
                if examination.is_readable
                else f"nothing in {source} is readable, so it was not restored. Use another copy"
            )
        for problem in examination.problems:
            notes.print(f"warning: {problem.sentence}")
        if KEY in backup.host_files:
            notes.print("The backup also has corosync's key, which only pmxcfs-ctl restore uses.")
        kept = restore_snapshot(backup.database, database)
    out.print(f"{database} is now a copy of {source}")
    report.show_guests(examination)
    if kept is not None:
        out.print(f"the old database is kept as {kept}")
    mention_left_out(database.resolve())


@app.command()
def settle(database: Annotated[Path, typer.Argument(metavar="DB", help="A config.db.")]) -> None:
    """Replay a crashed daemon's logs into its database.

    pmxcfs does this itself when it starts. Run this command before you switch to the C daemon or to
    an earlier release, which do not read all logs. The package does so when it is removed. Stop
    pmxcfs first.

    The exit status is 0 only if DB alone has all changes. A log that was written for another
    database is not replayed, but kept as DB-redo.TIME.

    \b
    Example:
      pmxcfs-db settle /var/lib/pve-cluster/config.db
    """
    from pmxcfs.tools.database.snapshots import is_sqlite_file
    from pmxcfs.tools.database.snapshots import settle as settle_database

    database = _in_place(database)
    if count := settle_database(database):
        out.print(f"{plural(count, 'change')} written to {database}")
    else:
        if not is_sqlite_file(database):  # a whole check needs a copy, and the disk may be full
            _examine_readable(database)
        out.print(f"{database} already has all changes")


@app.command()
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
    invalid name or exceed 1 MiB are set aside. Files that the mount's links would hide are moved to
    their node. Damaged pages are recovered as far as they can be read. The plan counts the guests,
    and names each one that is left out.

    If data was lost, NEW gets modification time 0 in its version row, so that the cluster prefers
    another node's database with the same version.

    \b
    Examples:
      pmxcfs-db repair --dry-run config.db new.db
      pmxcfs-db repair config.db new.db
      pmxcfs-db restore new.db /var/lib/pve-cluster/config.db
    """
    from pmxcfs.tools.database import report
    from pmxcfs.tools.database.repair import lost_and_found_of, perform_repair
    from pmxcfs.tools.database.snapshots import refuse_existing

    refuse_existing(target)
    with _open(database, node=node) as backup:
        examination = backup.examine()
    report.show_findings(backup.name, examination)
    if not examination.is_readable:
        raise StorageError(f"nothing in {backup.name} is readable")
    _reveal(examination, node)
    report.show_plan(examination, lost_and_found_of(target))
    if is_dry_run:
        return
    if not is_confirmed and not (sys.stdin.isatty() and typer.confirm(f"Write {target}?")):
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


@app.command(name="import")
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
    from pmxcfs.tools.database import report
    from pmxcfs.tools.database.backups import Form
    from pmxcfs.tools.database.snapshots import build, refuse_existing

    refuse_existing(database)
    with _open(directory, prefers_files=True, node=node) as backup:
        examination = backup.found if backup.form is Form.FILES else backup.examine()
    if not examination.is_sound:
        faults = "".join(f"\n  {problem.sentence}" for problem in examination.problems)
        raise StorageError(
            f"cannot import {backup.name}:{faults}\nTo get a database with all the rest, use "
            "pmxcfs-db repair instead"
        )
    _warn(backup)
    _reveal(examination, node)
    if examination.rejected_entries:
        faults = "".join(f"\n  the file {each.reason}" for each in examination.rejected_entries)
        raise StorageError(f"cannot import {backup.name}:{faults}")
    build(examination.tree, database)
    out.print(f"{database} has {len(examination.tree)} entries")
    report.show_guests(examination)


@app.command()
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
    as_json: AsJson = False,
) -> None:
    """List and clean up the files beside a database.

    This is safe while the daemon is running. Each file is listed with its purpose and one of these
    labels:

    \b
      needed   in use; it is never removed
      review   may have the only copy of something; --remove NAME removes it
      spare    was merged, or has nothing that /etc/pve lacks; --clean removes it
      foreign  belongs to another program; it is never removed

    \b
    Examples:
      pmxcfs-db files
      pmxcfs-db files --clean
      pmxcfs-db files --remove config.db.merge-20260105T020000
    """
    from pmxcfs.tools.database.files import Retention, list_state_files, removable_item, remove

    database = _in_place(database)
    items = list_state_files(database) if database.parent.is_dir() else []
    if not any(item.kind in ("database", "lock") for item in items):
        raise StorageError(f"there is no database {database}; pass the path of a config.db")
    chosen = [removable_item(name, items) for name in names or ()]
    gone = [
        item for item in items if item in chosen or (is_cleaning and item.need is Retention.SPARE)
    ]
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


def _open(
    path: Path, *, prefers_files: bool = False, node: str | None = None
) -> AbstractContextManager["Backup"]:
    from pmxcfs.tools.database.backups import open_backup
    from pmxcfs.tools.database.guests import is_node_name

    if node is not None and not is_node_name(os.fsencode(node)):
        raise typer.BadParameter("use the host's name without its domain", param_hint="--node")
    return open_backup(path, prefers_files=prefers_files, node=os.fsencode(node) if node else None)


def _in_place(database: Path) -> Path:
    """Return the database for a command that works in its directory, and so not on a backup."""
    from pmxcfs.tools.database.backups import refuse_backup

    refuse_backup(database)
    return database / DATABASE_NAME if database.is_dir() else database


def _warn(backup: "Backup") -> None:
    """Print the problems of the backup itself, for a command that lists no others."""
    for problem in backup.found.problems:
        notes.print(f"warning: {problem.sentence}")


def _reveal(examination: "Examination", node: str | None) -> None:
    """Move the files that the mount would hide to their node; fail if that is unknown."""
    from pmxcfs.tools.database import guests

    if not guests.reveal(examination, os.fsencode(node) if node else None):
        raise guests.unknown_node_error(examination)


def _examine_readable(database: Path) -> "Examination":
    """Check a database or backup; raise StorageError if nothing in it is readable."""
    with _open(database) as backup:
        examination = backup.examine()
        _warn(backup)
    if not examination.is_readable:
        name = path_argument(database)
        raise StorageError(
            f"nothing in {database} is readable; for details, run pmxcfs-db check {name}"
        )
    return examination


def _load_tree(database: Path) -> "Tree":
    """Return the tree of a database; if it is damaged, warn and return the repaired tree."""
    from pmxcfs.tools.database.repair import repaired_tree

    examination = _examine_readable(database)
    if examination.is_sound:
        return examination.tree
    notes.print(
        f"{database} has {plural(len(examination.problems), 'problem')}; using the files that a "
        "repair would recover. For details, run pmxcfs-db check on that database"
    )
    return repaired_tree(examination)


def _check_written(database: Path) -> None:
    """Check a database that was just written; if it has problems, print them and exit."""
    from pmxcfs.tools.database import report
    from pmxcfs.tools.database.check import examine

    if not (examination := examine(database, is_complete=True)).is_sound:
        report.show_findings(database, examination)
        raise typer.Exit(EXIT_DIFFERENT)


def main() -> None:
    """Run the command line and exit with its status."""
    # Exit normally on a signal, so that no temporary copy of private keys is left behind.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _frame: sys.exit(EXIT_SIGNAL + number))
    try:
        app()
    except SystemExit as end:
        # Typer only exits with 2 for a usage error. Our own failures raise other exceptions.
        sys.exit(EXIT_USAGE if end.code == EXIT_FAILURE else end.code)
    except (StorageError, OSError) as error:
        notes.print(f"pmxcfs-db: {error}")
        sys.exit(EXIT_FAILURE)
    except MemoryError as error:
        error.__traceback__ = None  # releases what was read
        notes.print(
            "pmxcfs-db: out of memory. Reading a database takes about seven times its size; check "
            "ulimit -v"
        )
        sys.exit(EXIT_FAILURE)


if __name__ == "__main__":
    main()
