"""The subcommands of ``pmxcfs-db`` that read a database: check, dump, extract and diff.

Each imports its modules lazily, so that help and shell completion are fast.
"""

import os
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pmxcfs.core.errors import StorageError
from pmxcfs.core.options import MOUNTPOINT
from pmxcfs.core.terminal.output import (
    AsJson,
    ShowSecrets,
    notes,
    out,
    path_argument,
    plural,
)

if TYPE_CHECKING:
    from pmxcfs.core.tree.tree import Tree
    from pmxcfs.tools.offline.backup_reader import Backup
    from pmxcfs.tools.offline.findings import Examination

EXIT_DIFFERENT = 1

DatabaseArgument = Annotated[Path, typer.Argument(metavar="DB", help="A config.db, or a backup.")]
HostFilesOption = Annotated[
    bool,
    typer.Option(
        "--host-files",
        help="Read the host files (those outside /etc/pve) in an archive of pmxcfs-ctl backup.",
    ),
]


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
    from pmxcfs.tools.db import report

    with open_input(database) as backup:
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


def dump(
    database: DatabaseArgument,
    as_json: AsJson = False,
    content: Annotated[
        bool, typer.Option("--content", help="With --json, include file contents as base64.")
    ] = False,
    host_files: HostFilesOption = False,
) -> None:
    """List all files and directories in a database.

    They are sorted by path, and shown with inode, version, writer (the ID of the node that last
    changed the entry), local time, type and size. With
    --host-files, they are shown with mode, owner, size and time.

    \b
    Examples:
      pmxcfs-db dump config.db | grep qemu-server
      pmxcfs-db dump --json config.db | jq '.[] | select(.size > 100000) | .path'
      pmxcfs-db dump --host-files backup.tar.gz
    """
    from pmxcfs.tools.db import report

    if host_files:
        from pmxcfs.tools.db import host_file_commands

        host_file_commands.dump(database, as_json=as_json, with_content=content)
        return
    tree = _load_tree(database)
    if as_json:
        out.print(report.entries_json(tree, with_content=content))
    else:
        report.show_entries(tree)


def extract(
    database: DatabaseArgument,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="The target directory; created if missing.")
    ],
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="A file, a directory, or the VMID of a guest.")
    ] = "",
    host_files: HostFilesOption = False,
    is_masked: Annotated[
        bool,
        typer.Option(
            "--masked",
            help="Write a copy for git: without keys and private files, and with secrets hidden.",
        ),
    ] = False,
) -> None:
    """Extract files from a database to a directory.

    PATH is a file, or a directory whose contents are written to DIR. By default, all files are
    extracted. The usual paths of /etc/pve work, such as /etc/pve/lxc/201.conf, and so does a VMID.
    A guest is found on any node.

    You own the extracted files (mode 0600) and directories (mode 0700). Modification times are
    preserved. DIR must be empty unless PATH is a single file; existing files are never replaced.

    DB may also be a log that was left out after a crash, such as config.db-redo.TIME. Then only the
    files that it changes are extracted.

    With --masked, secrets read HIDDEN as in a diff. Private files, keys, certificates, HA's state
    and files of an unknown format are left out. Such a copy is no backup.

    With --host-files, PATH is a path of the host, and DIR must be empty. Files keep their full path
    below DIR, their mode and, if root extracts them, their owner. Check each file before you copy
    it into place, since it may not fit other hardware.

    \b
    Examples:
      pmxcfs-db extract config.db /root/pve
      pmxcfs-db extract config.db /root/guests nodes/pve1/qemu-server
      pmxcfs-db extract config.db . /etc/pve/storage.cfg
      pmxcfs-db extract backup.tar.gz . 201
      pmxcfs-db extract --host-files backup.tar.gz /root/old-host /etc/network
    """
    from pmxcfs.tools.db.left_out import tree_of_log
    from pmxcfs.tools.offline.import_extract import extract as extract_entries
    from pmxcfs.tools.offline.import_extract import masked

    if host_files and is_masked:
        raise typer.BadParameter("cannot be combined with --host-files", param_hint="--masked")
    if host_files:
        from pmxcfs.tools.db import host_file_commands

        host_file_commands.extract(database, directory, path)
        return
    tree = tree_of_log(database) or _load_tree(database)
    source, left_out = str(database), 0
    if is_masked:
        tree, left_out = masked(tree)
        source = f"the masked copy of {database}"
    found = _find(path, [tree], source)
    if len(found) > 1:
        raise StorageError(
            f"{path!r} matches {len(found)} paths. Specify one of them, or their directory"
        )
    count = sum(1 for _ in extract_entries(tree, found[0], directory))
    omission = f"; {left_out} left out" if left_out and not path else ""
    out.print(f"{plural(count, 'file')} in {directory}{omission}")


def diff(
    first: Annotated[Path, typer.Argument(metavar="A", help="A config.db, or a backup.")],
    second: Annotated[
        Path,
        typer.Argument(metavar="B", help="The config.db or backup to compare with A."),
    ],
    paths: Annotated[
        list[str] | None,
        typer.Argument(metavar="[PATH]...", help="Compare only these files, directories or VMIDs."),
    ] = None,
    as_json: AsJson = False,
    only_content: Annotated[
        bool,
        typer.Option("--only-content", help="Ignore inodes, versions, writers and times."),
    ] = False,
    brief: Annotated[
        bool, typer.Option("--brief", help="Show paths only, no unified diffs.")
    ] = False,
    host_files: HostFilesOption = False,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Show the differences between two databases.

    "+": only B has the path. "-": only A has it. "M": the content differs. "m": only inode,
    version, writer or time differ. A unified diff follows for text files. The exit status is 1 if
    anything differs. Private files and secret values are hidden unless you add --show-secrets.

    With --host-files, A or B can be /, which stands for this host's present files. "m" then means
    that the mode or owner differs, and "?" that the path could not be read on one side, which
    also makes the exit status 1. A file that not all users may read counts as private.

    \b
    Examples:
      pmxcfs-db diff node1.db node2.db
      pmxcfs-db diff backup.tar.gz /var/lib/pve-cluster/config.db 201 storage.cfg
      pmxcfs-db diff --only-content --brief yesterday.db /var/lib/pve-cluster/config.db
      pmxcfs-db diff --host-files backup.tar.gz / /etc/network
    """
    from pmxcfs.core.tree.paths import is_within
    from pmxcfs.tools.db import report

    if host_files:
        from pmxcfs.tools.db import host_file_commands

        differs = host_file_commands.diff(
            (first, second), paths or (), as_json=as_json, only_content=only_content, is_brief=brief
        )
        raise typer.Exit(EXIT_DIFFERENT if differs else 0)
    trees = [_load_tree(first), _load_tree(second)]
    scopes = [scope for path in paths or [""] for scope in _find(path, trees, "either database")]
    differences = [
        difference
        for difference in report.compare(*trees)
        if any(is_within(difference.path, scope) for scope in scopes)
        if not (only_content and difference.kind is report.DifferenceKind.METADATA)
    ]
    if as_json:
        out.print(report.differences_json(differences))
    else:
        report.show_differences(differences, with_content=not brief)
    if differences:
        raise typer.Exit(EXIT_DIFFERENT)


def open_input(
    path: Path, *, prefers_files: bool = False, node: str | None = None
) -> AbstractContextManager["Backup"]:
    """Open the database or backup that an argument names."""
    from pmxcfs.tools.offline.backup_reader import open_backup
    from pmxcfs.tools.offline.guests import is_node_name

    if node is not None and not is_node_name(os.fsencode(node)):
        raise typer.BadParameter("use the host's name without its domain", param_hint="--node")
    return open_backup(path, prefers_files=prefers_files, node=os.fsencode(node) if node else None)


def warn_of_problems(backup: "Backup") -> None:
    """Print the problems of the backup itself, for a command that lists no others."""
    for problem in backup.found.problems:
        notes.print(f"warning: {problem.sentence}")


def examine_readable(database: Path) -> "Examination":
    """Check a database or backup; raise StorageError if nothing in it is readable."""
    is_from_merge = ".merge-" in database.absolute().parent.name  # these have only a few files
    with open_input(database, prefers_files=is_from_merge) as backup:
        examination = backup.examine()
        warn_of_problems(backup)
    if not examination.is_readable:
        name = path_argument(database)
        raise StorageError(
            f"nothing in {database} is readable; for details, run pmxcfs-db check {name}"
        )
    return examination


def _find(typed: str, trees: list["Tree"], where: str) -> list[bytes]:
    """Return the paths that an argument means in these trees; raise StorageError if none has it."""
    from pmxcfs.tools.offline.contents import entries_by_path
    from pmxcfs.tools.paths import find_typed

    if not typed:
        return [b""]
    found = []
    for tree in trees:
        found += find_typed(typed, entries_by_path(tree, skips_long_paths=True))
    if not found and _is_host_path(typed):
        raise StorageError(
            f"there is no {typed!r} in {where}. For a file outside {MOUNTPOINT} in an archive of "
            "pmxcfs-ctl backup, add --host-files"
        )
    if not found:
        raise StorageError(
            f"there is no {typed!r} in {where}. pmxcfs-db dump lists the files of a backup, and "
            "pmxcfs-ctl backup --list shows when one was removed"
        )
    return found


def _is_host_path(typed: str) -> bool:
    is_on_host = typed.startswith(("/etc/", "/root/", "/usr/", "/var/", "/opt/", "/srv/", "/home/"))
    return is_on_host and not Path(typed).is_relative_to(MOUNTPOINT)


def _load_tree(database: Path) -> "Tree":
    """Return the tree of a database; if it is damaged, warn and return the repaired tree."""
    from pmxcfs.tools.db.repair import repaired_tree

    examination = examine_readable(database)
    if examination.is_sound:
        return examination.tree
    notes.print(
        f"{database} has {plural(len(examination.problems), 'problem')}; using the files that a "
        "repair would recover. For details, run pmxcfs-db check on that database"
    )
    return repaired_tree(examination)
