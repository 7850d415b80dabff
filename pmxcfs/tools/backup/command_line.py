"""``pmxcfs-ctl backup``: its options and output."""

import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.options import (
    BACKUP_TIMER,
    STATE_DIR,
)
from pmxcfs.core.terminal.output import (
    AsJson,
    StateDir,
    join_words,
    notes,
    path_argument,
    plural,
    printable,
)
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.executor.invocation import running
from pmxcfs.tools.system import host
from pmxcfs.tools.system.units import has_unit

if TYPE_CHECKING:
    from pmxcfs.tools.backup.host_backups import Result
    from pmxcfs.tools.backup.settings import Settings

_SKIPPED_SHOWN_MAX = 20


def _host_path(text: str) -> Path:
    """Parse a path without accessing it. Typer's parser calls stat(), which a hung mount blocks."""
    if not text:
        raise typer.BadParameter("the path is empty. Specify a file or directory")
    return Path(text)


def backup(
    directory: Annotated[
        Path | None, typer.Argument(metavar="DIR", help="The directory for the archives.")
    ] = None,
    lists: Annotated[
        bool, typer.Option("--list", help="Only list the archives, and what changed in each.")
    ] = False,
    keep: Annotated[
        int | None,
        typer.Option(
            "--keep",
            metavar="N",
            min=1,
            help="The number of archives to keep, including the new one.",
        ),
    ] = None,
    include: Annotated[
        list[Path] | None,
        typer.Option(
            "--include",
            metavar="PATH",
            parser=_host_path,
            help="Also save this file or directory. Can be repeated.",
        ),
    ] = None,
    exclude: Annotated[
        list[Path] | None,
        typer.Option(
            "--exclude",
            metavar="PATH",
            parser=_host_path,
            help="Do not save this file or directory, or cancel its --include. Can be repeated.",
        ),
    ] = None,
    enables: Annotated[
        bool,
        typer.Option(
            "--enable",
            help="Also run this backup every night, replacing the earlier DIR and --keep.",
        ),
    ] = False,
    disables: Annotated[
        bool, typer.Option("--disable", help="Turn the nightly backup off, and make no backup.")
    ] = False,
    allows_readable: Annotated[
        bool,
        typer.Option(
            "--allow-readable",
            help="Accept a directory in which other users could read the archive's keys.",
        ),
    ] = False,
    incomplete_status: Annotated[
        int,
        typer.Option(
            "--incomplete-status",
            metavar="N",
            min=1,
            max=125,
            help="The exit status if the archive was written, but lacks a host file.",
        ),
    ] = 1,
    as_json: AsJson = False,
    state_dir: StateDir = STATE_DIR,
) -> None:
    """Back up this host's configuration, or list the backups.

    The tar archive contains /etc/pve as a database, and the host files: the configuration of
    corosync, the network, boot, storage, mail, cron, ssh and apt, and a list of the installed
    packages. To list the host files, run pmxcfs-db dump --host-files. The archive does not contain
    guest disks, and only root can read it. The command works whether or not pmxcfs is running.

    After the new archive has been verified, this host's oldest archives in DIR are removed. If
    guests have been deleted by accident, the last archive that contains them is kept. So is the
    last archive that contains a host file that newer backups have failed to save.

    DIR and --keep default to the values of the last --enable, or else to /var/backups/pmxcfs and
    14. --enable also saves the paths of --include and --exclude, in addition to those that it has
    saved before. --exclude does not support wildcards. You get a warning if an --exclude
    matches nothing, or covers files that are always saved, such as the SSH host keys.

    If a host file cannot be saved, everything else is, but the backup counts as failed: the exit
    status is 1, and pmxcfs-ctl status reports it. Remove the cause, or --exclude the file.

    The saved /etc/pve is then checked, as by explain. Damage does not fail the backup. It is
    printed, status reports it, and the last archive without it is kept.

    --list shows this host's archives, or those of all hosts in DIR, oldest first. Its exit status
    is 1 if an archive cannot be read.

    \b
    Examples:
      pmxcfs-ctl backup
      pmxcfs-ctl backup --enable --keep 30 /mnt/backup/pve
      pmxcfs-ctl backup --enable --include /usr/local/bin --include /root/scripts
      pmxcfs-ctl backup --list
    """
    from pmxcfs.tools.backup.backup_list import list_archives
    from pmxcfs.tools.backup.host_backups import back_up
    from pmxcfs.tools.backup.settings import DIRECTORY, Settings

    if lists:
        if enables or disables or keep or allows_readable or include or exclude:
            raise typer.BadParameter("use it only with DIR and --json", param_hint="--list")
        with running(Dialogue(as_json)) as dialogue:
            is_complete = list_archives(directory, state_dir, dialogue)
        raise typer.Exit(0 if is_complete else 1)

    if disables and (enables or directory or keep or include or exclude):
        raise typer.BadParameter(
            "use it without DIR, --keep, --include, --exclude and --enable", param_hint="--disable"
        )
    failure = ""
    with running(Dialogue(as_json)) as dialogue:
        if enables or disables:
            _require_timer()
        if not disables:
            settings = Settings.load().with_options(
                directory, keep, allows_readable=allows_readable
            )
            settings = settings.with_paths(include or (), exclude or ())
            result = back_up(settings, state_dir, exclude or ())
            _report(result, dialogue)
            if result.skipped:  # the timer is still enabled, since it saves everything else
                failure = _failure_of(result)
                dialogue.result["error"] = {"code": "incomplete", "sentence": failure}
            if result.is_on_boot_disk and (enables or settings.directory != DIRECTORY):
                notes.print(
                    f"warning: {settings.directory} is on the root file system, so the archives "
                    "are lost if this host's boot disk fails. Specify a directory on a share or "
                    "another disk, or copy the archives there"
                )
            if enables:
                settings.save()
                _report_paths(settings, dialogue)
        if enables or disables:
            host.systemctl("enable" if enables else "disable", "--now", BACKUP_TIMER.name)
            dialogue.say(f"the nightly backup is {'on' if enables else 'off'}")
        dialogue.result["enabled"] = BACKUP_TIMER.exists()
    if failure:
        notes.print(f"pmxcfs-ctl: {failure}")
        raise typer.Exit(incomplete_status)


def _failure_of(result: "Result") -> str:
    names = [printable(os.fsencode(f"/{each.path}")) for each in result.skipped]
    return (
        f"the backup is incomplete: {result.archive} lacks {abbreviate_names(names)}. Remove the "
        "cause, or pass a path that you do not need to pmxcfs-ctl backup --exclude, with --enable "
        "for the nightly backup"
    )


def _require_timer() -> None:
    """Fail if systemd lacks the timer, as after an installation with pipx."""
    if not has_unit(BACKUP_TIMER.name) or not shutil.which("systemctl"):
        raise CommandError(
            f"the nightly backup needs systemd and {BACKUP_TIMER.name}, which is not installed. "
            "Install the Debian package pmxcfs-tools: run make install-tools in a clone. For a "
            "single backup, omit --enable"
        )


def _report_paths(settings: "Settings", dialogue: Dialogue) -> None:
    for verb, paths in (("includes", settings.include), ("excludes", settings.exclude)):
        if paths:
            names = join_words([printable(os.fsencode(each)) for each in paths])
            dialogue.say(f"the nightly backup {verb} {names}")


def _report(result: "Result", dialogue: Dialogue) -> None:
    from pmxcfs.tools.backup.damage import identity_of

    new = {*map(identity_of, result.new_damage)}
    dialogue.result |= {
        "archive": result.archive,
        "guests": result.guests,
        "files": result.files,
        "removed": result.removed,
        "kept": result.kept,
        "skipped": [
            {"path": f"/{each.path}", "reason": each.reason, "sentence": each.explanation}
            for each in result.skipped
        ],
        "damage": [each | {"is_new": identity_of(each) in new} for each in result.damage],
        "lost": [
            {"archive": str(each.archive.path), "guests": each.vmids} for each in result.losses
        ],
    }
    dialogue.say(f"{result.archive} was verified, and contains {plural(result.guests, 'guest')}")
    for path in result.removed:
        dialogue.say(f"removed {path}")
    for path in result.kept:
        dialogue.say(f"kept {path}, for files that newer backups have failed to save")
    for each in result.skipped[:_SKIPPED_SHOWN_MAX]:
        sentence = f"/{each.path} {each.predicate}"
        notes.print(f"warning: {printable(os.fsencode(sentence))}")
    if (more := len(result.skipped) - _SKIPPED_SHOWN_MAX) > 0:
        notes.print(f"warning: {plural(more, 'more path')} could not be saved; --json lists all")
    for sentence in result.exclusion_warnings:
        notes.print(f"warning: {printable(os.fsencode(sentence))}")
    _report_damage(result)
    for loss in result.losses:
        archive = path_argument(loss.archive.path)
        notes.print(
            f"warning: /etc/pve has lost {plural(len(loss.vmids), 'guest')}. The last good backup "
            f"is {archive}, which is kept. If the loss was intended, rename or remove that "
            "archive. Otherwise, run\n"
            f"    pmxcfs-ctl restore {archive} {' '.join(map(str, loss.vmids))}"
        )


def _report_damage(result: "Result") -> None:
    for each in result.new_damage[:_SKIPPED_SHOWN_MAX]:
        notes.print(f"warning: {each['sentence']}")
    if result.damage:
        notes.print(
            f"warning: the saved /etc/pve is damaged in {plural(len(result.damage), 'place')} "
            f"({len(result.new_damage)} new). For the repairs, run pmxcfs-ctl explain"
        )
