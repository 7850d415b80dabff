"""``pmxcfs-ctl history``, ``diff`` and ``show``: their arguments and help.

These commands read history.db and the backups directly, so they need root, but no running daemon.
"""

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from pmxcfs.core.pve.secrets import is_private_file
from pmxcfs.core.terminal.output import (
    AsJson,
    MountPoint,
    ShowPrivate,
    ShowSecrets,
    StateDir,
    notes,
    printable,
    shows_secrets,
)
from pmxcfs.core.tree.paths import is_secret
from pmxcfs.tools.diff import difference, print_diff, unified
from pmxcfs.tools.history import comparison, coverage, listing, one_unit
from pmxcfs.tools.history.comparison import Style
from pmxcfs.tools.history.revision_list import print_revisions
from pmxcfs.tools.paths import fixed_part, tree_path
from pmxcfs.tools.timeline.arguments import (
    NAME_HELP,
    TIME_HELP,
    parse_keys,
    parse_revision,
    parse_since,
)
from pmxcfs.tools.timeline.names import Name, parse_name, parse_names
from pmxcfs.tools.timeline.past import LATEST, Past, open_past
from pmxcfs.tools.timeline.recorded import ABSENT
from pmxcfs.tools.timeline.steps import Version

LINES: Final = 50
LINES_OF_NAMES: Final = 500
ALL: Final = 2**30

_ARCHIVE: Final = re.compile(r".*\.(tar|t?gz|t?zst|xz|bz2|zip|sql|db(\.[^/]*)?)")

Keys = Annotated[
    str | None,
    typer.Option(
        "--only", "--key", metavar="KEYS", help="Only show changes of these keys: memory,cores."
    ),
]
Patch = Annotated[
    bool, typer.Option("--patch", "-p", help="Show the full differences, as unified diffs.")
]


def history(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help=f"Default: everything. Each is {NAME_HELP}"),
    ] = None,
    only: Keys = None,
    has_patches: Patch = False,
    since: Annotated[
        str | None,
        typer.Option(
            "--since", metavar="TIME", help=f"Only list changes since this time: {TIME_HELP}"
        ),
    ] = None,
    count: Annotated[
        int | None,
        typer.Option(
            "--lines",
            "-n",
            min=1,
            max=100_000,
            help=(
                f"Number of changes to show. Default: {LINES}; with a NAME, {LINES_OF_NAMES}; with "
                "--since, all."
            ),
        ),
    ] = None,
    is_by_key: Annotated[
        bool | None,
        typer.Option(
            "--by-key/--revisions",
            help=(
                "List what each command changed, or every single save with its size. Default: "
                "--by-key, but with --json alone, --revisions."
            ),
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """List what has changed, when, and by whom, oldest first.

    Each line shows the time, the revision numbers, the node, the guest or file, the keys with their
    old and new values, and the author. A guest is followed across nodes. The subcommands show, diff
    and undo accept the revision numbers, but only on the node that printed them.

    Where the history does not reach, and with Proxmox's C daemon, the changes are found by
    comparing this host's backups. Such a line names the archive that has the old version.

    The exit status is 1 if the history or an archive is damaged. The rest is still listed.

    \b
    Examples:
      pmxcfs-ctl history 100
      pmxcfs-ctl history --only memory 100
      pmxcfs-ctl history --patch storage.cfg:local-lvm
      pmxcfs-ctl history --since 10min
      pmxcfs-ctl history --json user.cfg | jq -r .action
    """
    keys = parse_keys(only)
    if is_by_key is False and (keys or has_patches):
        raise typer.BadParameter(
            "cannot be combined with --only or --patch", None, None, "--revisions"
        )
    if as_json and has_patches:
        raise typer.BadParameter("cannot be combined with --json", param_hint="--patch")
    since_ms = 0 if since is None else parse_since(since)
    with open_past(state_dir, mountpoint) as past:
        coverage.require_a_source(past)
        names = parse_names(words or (), mountpoint, past.history)
        if is_by_key is False or (is_by_key is None and as_json and not keys):
            count = count or (LINES if since is None else ALL)
            print_revisions(past, names, since_ms, count, as_json=as_json)
            return
        lines = LINES if names[0].is_everything else LINES_OF_NAMES
        count = count or (lines if since is None else ALL)
        found = listing.latest_changes(past, names, keys, since_ms, count + 1)
        changes = found[-count:]
        if as_json:
            listing.print_json(changes)
        else:
            listing.print_changes(past, changes, has_patches=has_patches)
            if len(found) > count:
                notes.print("There are earlier changes. To list them, use --lines or --since.")
            listing.print_notes(past, changes, names, keys)
        coverage.fail_if_damaged(past)


def diff(
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[BACKUP] [NAME]... [FROM [TO]]",
            help=(
                f"BACKUP is latest, or the path of a backup. NAME is {NAME_HELP} FROM and TO are "
                "revisions of a single NAME; TO defaults to the latest."
            ),
        ),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since", metavar="TIME", help=f"Compare the present with this time: {TIME_HELP}"
        ),
    ] = None,
    only: Keys = None,
    has_patches: Patch = False,
    as_json: AsJson = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Show what has changed since a time or a backup, or in the last command.

    With --since or a BACKUP, the changed keys are grouped by guest and entry, for everything or for
    the given names. Otherwise the last change is shown; that of a single guest, entry or file as a
    unified diff. With Proxmox's C daemon, the past is taken from this host's backups.

    Private files and secret values are hidden unless you add --show-secrets. The exit status is 0
    whether or not anything differs, and 1 if the history or an archive is damaged.

    \b
    Examples:
      pmxcfs-ctl diff --since yesterday
      pmxcfs-ctl diff --since '3 days ago' --patch 100 storage.cfg
      pmxcfs-ctl diff latest
      pmxcfs-ctl diff 100
      pmxcfs-ctl diff storage.cfg 120 188
    """
    style = Style(parse_keys(only), has_patches, as_json)
    if as_json and has_patches:
        raise typer.BadParameter("cannot be combined with --json", param_hint="--patch")
    since_ms = None if since is None else parse_since(since)
    backups = [word for word in words or () if _is_backup(word, mountpoint)]
    typed = [word for word in words or () if word not in backups]
    if len(backups) + (since is not None) > 1:
        raise typer.BadParameter(
            "specify either one backup or --since. To compare two backups, use pmxcfs-db diff"
        )
    with open_past(state_dir, mountpoint, is_quiet=bool(backups)) as past:
        if backups:
            past.problems.clear()  # this answer does not need the history
            names = parse_names(typed, mountpoint, past.history)
            comparison.print_since_backup(past, names, backups[0], style)
        elif since_ms is not None:
            coverage.require_a_source(past)
            names = parse_names(typed, mountpoint, past.history)
            comparison.print_period(past, names, since_ms, style)
        else:
            coverage.require_a_source(past)
            _diff_of_revisions(past, typed, style)
        coverage.fail_if_damaged(past)


def show(
    word: Annotated[
        str,
        typer.Argument(
            metavar="NAME", help="A VMID, an entry such as storage.cfg:local, or a file."
        ),
    ],
    source: Annotated[
        str | None,
        typer.Argument(
            metavar="[REVISION|BACKUP]",
            help="BACKUP is latest, or the path of a backup. Default: the latest version.",
        ),
    ] = None,
    before: Annotated[
        int | None,
        typer.Option(
            "--before",
            metavar="REVISION",
            parser=parse_revision,
            help="Print it as it was just before this revision.",
        ),
    ] = None,
    at: Annotated[
        str | None,
        typer.Option("--at", metavar="TIME", help=f"Print it as it was at this time: {TIME_HELP}"),
    ] = None,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowPrivate = False,
) -> None:
    """Print a version of a guest's configuration, an entry or a file.

    A private file, such as a key, is only printed with --show-secrets. Anything else is printed
    unchanged, including the passwords and tokens in it.

    \b
    Examples:
      pmxcfs-ctl show 100 4711
      pmxcfs-ctl show --at yesterday storage.cfg:local-lvm
      pmxcfs-ctl show 100 latest
    """
    if sum(each is not None for each in (source, before, at)) > 1:
        raise typer.BadParameter("use only one of REVISION, BACKUP, --before and --at")
    if source is not None and _is_backup(word, mountpoint):  # in the order of restore
        word, source = source, word
    at_ms = None if at is None else parse_since(at, "--at")
    with open_past(state_dir, mountpoint) as past:
        name = one_unit.only_match(parse_name(word, mountpoint, past.history), past)
        if is_secret(name.scope) and not shows_secrets.get():
            raise _private(name)
        if source is not None and not source.isdecimal():
            version, where = one_unit.in_backup(past, name, source), "is not in the backup"
        elif source is not None:
            version = one_unit.in_revision(past, name, int(source))
            where = f"did not exist after revision {source}"
        elif before is not None:
            version = one_unit.in_revision(past, name, before, is_before=True)
            where = f"did not exist before revision {before}"
        elif at_ms is not None:
            version, where = one_unit.at_time(past, name, at_ms), "did not exist at that time"
        else:
            version, where = one_unit.latest(past, name), "does not exist"
        content = one_unit.content_of(past, name, version)
        if version.state is ABSENT or (name.entry is not None and not content):
            hint = one_unit.where_else(past, name) or f", and no changes to {name} are recorded"
            raise CommandError(f"{name} {where}{hint}")
        if is_secret(version.path, content) and not shows_secrets.get():
            raise _private(name)
        sys.stdout.buffer.write(content)
        sys.stdout.flush()
        coverage.fail_if_damaged(past)


def _is_backup(word: str, mountpoint: Path) -> bool:
    """Whether an argument names a backup, and nothing in /etc/pve. The mount is not accessed."""
    if word == LATEST:
        return True
    place = Path(os.path.abspath(word))  # noqa: PTH100  # resolve() could hang
    is_path = word.startswith(("/", "./", "../"))
    if _ARCHIVE.fullmatch(word) and not place.is_relative_to(mountpoint.absolute()):
        return is_path or place.exists()
    try:
        tree_path(word, mountpoint)
    except CommandError:
        return is_path and place.exists()
    return False


def _diff_of_revisions(past: Past, words: Sequence[str], style: Style) -> None:
    """Print the last change of some names, or how two revisions of one unit differ."""
    has_revisions = len(words) in (2, 3) and all(word.isdecimal() for word in words[1:])
    names = parse_names(words[:1] if has_revisions else words, past.mountpoint, past.history)
    name = names[0]
    if has_revisions:
        name = one_unit.only_match(name, past)
        old, *new = (one_unit.in_revision(past, name, int(word)) for word in words[1:])
        versions = old, new[0] if new else one_unit.latest(past, name)
        if style.keys or style.as_json:
            comparison.print_versions(past, name, *versions, style)
        else:
            _print_unified(past, name, *versions)
        return
    is_single = len(names) == 1 and not (name.is_everything or style.keys or style.as_json)
    if is_single and fixed_part(name.scope) != name.scope:
        name = one_unit.only_match(name, past)
    if is_single and (last := one_unit.last_change(past, name)):
        _print_unified(past, name, *last)
    else:
        comparison.print_last_action(past, names, style)


def _print_unified(past: Past, name: Name, old: Version, new: Version) -> None:
    path = new.path or old.path
    if is_private_file(path) and not shows_secrets.get():  # its content may not be stored
        texts = [repr(version.state).encode() for version in (old, new)]
    else:
        texts = [one_unit.content_of(past, name, version) for version in (old, new)]
    if old.path not in (b"", path):
        notes.print(f"{name} has moved from {printable(old.path)} to {printable(path)}.")
    layout = unified((f"{printable(old.path or path)} (before)", f"{printable(path)} (after)"))
    print_diff(difference(path, texts[0], texts[1], layout), is_patch=True)


def _private(name: Name) -> CommandError:
    return CommandError(
        f"{name} is private, so its content is only printed with --show-secrets; to restore it, "
        "use pmxcfs-ctl undo"
    )
