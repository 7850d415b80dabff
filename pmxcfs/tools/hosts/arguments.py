"""Resolves the arguments BACKUP and WHAT of ``restore``."""

import difflib
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from pmxcfs.errors import CommandError, StorageError
from pmxcfs.options import MOUNTPOINT, STATE_DIR
from pmxcfs.tools.database import backup_lookup
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.output import format_time, path_argument, printable
from pmxcfs.tools.paths import find_typed
from pmxcfs.tools.plans.installations import Source
from pmxcfs.tools.plans.selection import EVERYTHING, Selection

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
    if is_like_what and (is_in_mount or not path.exists()):
        raise CommandError(
            f"{path} is not a backup. The first argument must be the backup: pmxcfs-ctl restore "
            f"latest {path_argument(path)}"
        )
    return path


def selection_of(names: Sequence[str], source: Source, *, is_exact: bool = False) -> Selection:
    """Find what the operator has typed in a backup. Fail if that lacks any of it."""
    if not names:
        return EVERYTHING
    paths = {*source.snapshot.files, *source.snapshot.directories}
    found = {name: find_typed(name, paths, MOUNTPOINT) for name in names}
    if missing := [name for name in found if not found[name]]:
        raise CommandError("\n".join(_where_else(name, source) for name in missing))
    scopes = {path for each in found.values() for path in each}
    literal = {path for name in found if not set(name) & set("*?[") for path in found[name]}
    return Selection(frozenset(scopes), frozenset(literal & source.snapshot.files.keys()), is_exact)


def _where_else(name: str, source: Source) -> str:
    word = shlex.quote(name)
    if name.startswith("/etc/") and not Path(name).is_relative_to(MOUNTPOINT):
        return (
            f"{word} is not in {MOUNTPOINT}, so it is not restored. If the archive contains it, "
            f"you can extract it: pmxcfs-db extract --host-files {source.argument} DIR {word}"
        )
    lack = f"the backup has no guest {name}" if name.isdecimal() else f"the backup has no {word}"
    try:
        archive = backup_lookup.newest_with(name, STATE_DIR)
    except (CommandError, StorageError, OSError) as error:
        return f"{lack}, and this host's other backups cannot be read: {error}"
    if archive is None:
        return (
            f"{lack}, and neither does any other backup that pmxcfs-ctl backup --list "
            f"shows{_guess(name, source)}"
        )
    return (
        f"{lack}. The newest backup that contains it was made on {format_time(archive.time_s)}: "
        f"pmxcfs-ctl restore {path_argument(archive.path)} {word}"
    )


def _guess(name: str, source: Source) -> str:
    """Suggest a file for a mistyped name. A similar VMID is another guest, and no good guess."""
    paths = [printable(path) for path in source.snapshot.files if not re.search(rb"/\d+\.", path)]
    typed = name.removeprefix(f"{MOUNTPOINT}/")
    in_other_directory = [path for path in sorted(paths) if Path(path).name == Path(typed).name]
    similar = in_other_directory or difflib.get_close_matches(typed, paths, 1, 0.8)
    return f". Did you mean {similar[0]}?" if similar else ""
