"""Resolves the arguments BACKUP and WHAT of ``restore``."""

import difflib
import os
import re
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from pmxcfs.core.pve.entries import entries_of, has_entries
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.terminal.output import format_time, path_argument, printable
from pmxcfs.tools.backup import backup_lookup
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.paths import entries_named, find_typed
from pmxcfs.tools.planner.decisions import EntryName
from pmxcfs.tools.restore.proposals.installations import Source
from pmxcfs.tools.restore.proposals.selection import EVERYTHING, Selection
from pmxcfs.tools.wording.text import listed

LATEST = Path("latest")
WHAT_SUFFIXES = (".cfg", ".conf", ".fw", ".key", ".pem", ".txt")
"""Files in /etc/pve end in these, and backups don't."""


def backup_named(path: Path, dialogue: Dialogue) -> Path:
    """Return the backup that an argument means. A file called ``latest`` is taken as it is."""
    is_in_mount = MOUNTPOINT in path.absolute().parents  # a look at that could hang
    if path == LATEST and (is_in_mount or not path.exists()):
        archive = backup_lookup.latest(STATE_DIR)
        dialogue.say(f"the latest backup is {archive.path}, made on {format_time(archive.time_s)}")
        return archive.path
    is_like_what = path.name.isdecimal() or path.suffix in WHAT_SUFFIXES
    is_like_what = is_like_what or Path(str(path).partition(":")[0]).suffix in WHAT_SUFFIXES
    if is_like_what and (is_in_mount or not path.exists()):
        raise CommandError(
            f"{path} is not a backup. The first argument must be the backup: pmxcfs-ctl restore "
            f"latest {path_argument(path)}"
        )
    return path


def selection_of(
    names: Sequence[str],
    source: Source,
    *,
    is_exact: bool = False,
    keys: Sequence[str] = (),
    later_guests: Collection[bytes] = (),
) -> Selection:
    """Find what the operator has typed in a backup, or among ``later_guests``, or else fail."""
    if not names:
        return EVERYTHING
    files = source.snapshot.files
    paths = {*files, *source.snapshot.directories, *later_guests}
    found = {name: find_typed(name, paths, MOUNTPOINT) for name in names}
    entries = {name: _entries_named(name, source) for name in names if not found[name]}
    if missing := [name for name in entries if not entries[name]]:
        raise CommandError("\n".join(_where_else(name, source) for name in missing))
    scopes = {path for each in found.values() for path in each}
    literal = {path for name in found if not set(name) & set("*?[") for path in found[name]}
    named = frozenset(entry for each in entries.values() for entry in each)
    if keys:
        _require_keys(scopes, named)
    return Selection(
        frozenset(scopes),
        frozenset(literal - source.snapshot.directories),
        is_exact,
        named,
        (*keys,),
    )


def _require_keys(scopes: set[bytes], entries: frozenset[EntryName]) -> None:
    others = [x for x in scopes if kind_of(x).syntax not in (Syntax.GUEST, Syntax.OPTIONS)]
    others += (x.path for x in entries if kind_of(x.path).syntax is not Syntax.SECTIONS)
    if others:
        raise CommandError(
            f"--only cannot be used for {printable(min(others)) or MOUNTPOINT}. Name guests, "
            "datacenter.cfg, a node's config, or sections such as storage.cfg:pbs"
        )


def _entries_named(name: str, source: Source) -> list[EntryName]:
    """Resolve FILE:ENTRY."""
    typed, has_entry, wanted = name.partition(":")
    files = source.snapshot.files
    paths = find_typed(typed, files.keys(), MOUNTPOINT) if has_entry else []
    if len(paths) != 1 or paths[0] not in files:
        return []
    path = paths[0]
    entries = entries_of(path, files[path])
    found = entries_named(path, [files[path]], os.fsencode(wanted))
    if not found:
        known = listed([printable(each) for each in entries])
        is_named = has_entries(path) and kind_of(path).syntax is not Syntax.CRON
        lack = f"the backup's {printable(path)} has no entry {shlex.quote(wanted)}. "
        if not is_named:
            raise CommandError(f"{lack}Name the whole file")
        lack += f"It has {known or 'none'}"
        raise CommandError(_with_other_backup(lack, name) or lack)
    return [EntryName(path, each) for each in found]


def _where_else(name: str, source: Source) -> str:
    word = shlex.quote(name)
    if name.startswith("/etc/") and not Path(name).is_relative_to(MOUNTPOINT):
        return (
            f"{word} is not in {MOUNTPOINT}, so it is not restored. If the archive contains it, "
            f"you can extract it: pmxcfs-db extract --host-files {source.argument} DIR {word}"
        )
    lack = f"the backup has no guest {name}" if name.isdecimal() else f"the backup has no {word}"
    return _with_other_backup(lack, name) or (
        f"{lack}, and neither does any other backup that pmxcfs-ctl backup --list "
        f"shows{_guess(name, source)}"
    )


def _with_other_backup(lack: str, name: str) -> str | None:
    """Continue a sentence with the newest archive that has a name; None if none has."""
    try:
        archive = backup_lookup.newest_with(name, STATE_DIR)
    except (CommandError, StorageError, OSError) as error:
        return f"{lack}, and this host's other backups cannot be read: {error}"
    if archive is None:
        return None
    return (
        f"{lack}. The newest backup that contains it was made on {format_time(archive.time_s)}: "
        f"pmxcfs-ctl restore {path_argument(archive.path)} {shlex.quote(name)}"
    )


def _guess(name: str, source: Source) -> str:
    """Suggest a file for a mistyped name. A similar VMID is another guest, and no good guess."""
    paths = [printable(path) for path in source.snapshot.files if not re.search(rb"/\d+\.", path)]
    typed = name.removeprefix(f"{MOUNTPOINT}/")
    in_other_directory = [path for path in sorted(paths) if Path(path).name == Path(typed).name]
    similar = in_other_directory or difflib.get_close_matches(typed, paths, 1, 0.8)
    return f". Did you mean {similar[0]}?" if similar else ""
