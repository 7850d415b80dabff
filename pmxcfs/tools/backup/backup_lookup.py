"""Looks up this host's backups: the latest, the newest that has a file, and the last good one.

All of this reads the directory of the backups, which may be on a share that hangs.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.corosync_conf.this_host import text_in_use
from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.options import COROSYNC_CONF, DATABASE_NAME, STATE_DIR, host_name
from pmxcfs.core.terminal.output import join_words, path_argument
from pmxcfs.tools.backup.host_backups import installation
from pmxcfs.tools.backup.losses import Loss, losses_since
from pmxcfs.tools.backup.settings import DIRECTORY, Settings
from pmxcfs.tools.check.present import Abandoned
from pmxcfs.tools.offline.catalog import Archive, archives_in, describe
from pmxcfs.tools.offline.contents import read_contents
from pmxcfs.tools.offline.snapshots import private_copy
from pmxcfs.tools.paths import entries_named, find_typed
from pmxcfs.tools.system.last_backup import LastBackup


def known_directories(state_dir: Path) -> list[Path]:
    """Return the directory of the timer, that of the last backup, and the default one."""
    directories = [Path(Settings.load().directory), Path(DIRECTORY)]
    if last := LastBackup.load(state_dir):
        directories.insert(0, last.archive.parent)
    return [*dict.fromkeys(each.resolve() for each in directories)]


def all_archives(directories: Iterable[Path], state_dir: Path) -> list[Archive]:
    """Return the archives of any host in those of the directories that exist."""
    existing = filter(Path.is_dir, directories)
    return archives_in(existing, installation(), LastBackup.load(state_dir))


def host_archives(state_dir: Path = STATE_DIR) -> list[Archive]:
    """Return the archives with this host's name in the known directories, oldest first."""
    archives = all_archives(known_directories(state_dir), state_dir)
    return [each for each in archives if each.node == host_name()]


def latest(state_dir: Path = STATE_DIR) -> Archive:
    """Return the archive that this host has made last. An older one never stands in for it.

    Raises:
        CommandError: there is none, or it is out of reach.
    """
    archives = host_archives(state_dir)
    if problem := problem_of_last(archives, state_dir):
        if earlier := _last_under_another_name(state_dir):
            return earlier
        raise CommandError(problem)
    if not archives:
        places = join_words([*map(str, known_directories(state_dir))], "or")
        raise CommandError(
            f"there is no backup of {host_name()} in {places}. Specify an archive. To list the "
            "archives in another directory, run pmxcfs-ctl backup --list DIR"
            + other_nodes_hint(state_dir)
        )
    newest = archives[-1]
    if not newest.is_own:
        raise CommandError(
            "this installation has not made any backup. To use the backup of another host that "
            f"was called {host_name()}, specify its archive, such as {path_argument(newest.path)}"
        )
    return newest


def _last_under_another_name(state_dir: Path) -> Archive | None:
    """Return the last backup if the host has been renamed since. Its own record names it."""
    last = LastBackup.load(state_dir)
    archive = describe(last.archive, installation()) if last and last.archive.is_file() else None
    return archive if archive and archive.is_of_this_machine and not archive.is_own else None


def other_nodes_hint(state_dir: Path) -> str:
    """Return a further sentence for a cluster node without backups; empty for any other host."""
    hosts = settings_of(text_in_use(COROSYNC_CONF)).hosts
    others = sorted({each.name for each in hosts if each.name} - {host_name()})
    if not others:
        return ""
    hint = ". The backup of any other node contains the same /etc/pve"
    archives = all_archives(known_directories(state_dir), state_dir)
    if theirs := [each for each in archives if each.node in others]:
        newest = max(theirs, key=lambda each: each.time_s)
        return f"{hint}, such as {path_argument(newest.path)}"
    return f"{hint}: run the same command on {join_words(others, 'or')}"


def problem_of_last(archives: Iterable[Archive], state_dir: Path) -> str | None:
    """Return a sentence if these archives lack the one that this host has made last."""
    last = LastBackup.load(state_dir)
    if last is None:
        return None
    for each in archives:
        if each.is_own and (each.name == last.archive.name or each.number > last.number):
            return None
    state = "is missing: mount its disk, or specify another archive"
    if earlier := _last_under_another_name(state_dir):
        state = f"was made while this host was called {earlier.node}: make a new backup"
    elif last.archive.exists():
        state = "is damaged, or was made before this host was reinstalled: specify an archive"
    return (
        f"the last backup, {last.archive}, {state}. To list the archives, run pmxcfs-ctl backup "
        "--list " + path_argument(last.archive.parent)
    )


def newest_with(typed: str, state_dir: Path = STATE_DIR) -> Archive | None:
    """Return this host's newest readable archive that has a guest, an entry or a path."""
    file, _, entry = typed.partition(":")
    for archive in reversed(host_archives(state_dir)):
        with suppress(StorageError):
            contents = archive.read()
            if find_typed(typed, {*contents.files, *contents.directories}):
                return archive
            for path in find_typed(file, contents.files.keys()) if entry else ():
                if entries_named(path, [contents.files.get(path, b"")], os.fsencode(entry)):
                    return archive
    return None


def present_losses(state_dir: Path = STATE_DIR, abandoned: Abandoned | None = None) -> list[Loss]:
    """Return the guests that the database lacks by accident, each with the last good backup.

    Raises:
        StorageError: the database cannot be read.
    """
    archives = host_archives(state_dir)
    if not archives:
        return []
    with private_copy(state_dir / DATABASE_NAME) as copy:
        present = read_contents(copy)
    # A backup to a new directory knows nothing of a loss, so the timer's directory counts too.
    for directory in dict.fromkeys(
        [archives[-1].path.parent, Path(Settings.load().directory).resolve()]
    ):
        in_directory = [each for each in archives if each.path.parent == directory]
        if losses := losses_since(in_directory, present, abandoned or {}):
            return losses
    return []
