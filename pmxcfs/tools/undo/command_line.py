"""``pmxcfs-ctl undo``: restores an earlier state of files and directories."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Annotated

import typer
from typer import echo

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import UNDO_NAME
from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR, host_name
from pmxcfs.core.pve.files import LOGIN_SECRETS
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import MountPoint, ShowSecrets, StateDir, notes, plural, printable
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.core.tree.paths import is_recorded
from pmxcfs.tools.executor.dialogue import ask_yes_no
from pmxcfs.tools.executor.run import Job, execute
from pmxcfs.tools.planner.decisions import Kind
from pmxcfs.tools.planner.plan import DIRECTORY, FileChange, Plan, Snapshot
from pmxcfs.tools.planner.undo_reasons import Ambiguity, UndoReason
from pmxcfs.tools.system.c_daemon.verbs import NeedsOurDaemonError, require_our_daemon
from pmxcfs.tools.system.check_facts import CheckFacts
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import GuestActivity
from pmxcfs.tools.timeline.arguments import (
    NAME_HELP,
    TIME_HELP,
    change_in,
    parse_keys,
    parse_revision,
    parse_since,
)
from pmxcfs.tools.timeline.history_file import open_history
from pmxcfs.tools.timeline.lookup import versions_of
from pmxcfs.tools.timeline.names import parse_names
from pmxcfs.tools.timeline.recorded import (
    ABSENT,
    BeforeRevision,
    SinceTime,
    Target,
    Timeline,
    ToRevision,
)
from pmxcfs.tools.timeline.time_parsing import format_time_with_zone
from pmxcfs.tools.undo.commands import Commands, offer
from pmxcfs.tools.undo.named_parts import before_last_change, check_parts, parts_of
from pmxcfs.tools.undo.named_units import from_backup, paths_of, target_of
from pmxcfs.tools.undo.plan_report import PlanReport
from pmxcfs.tools.undo.proposals.cases import guest_that_must_be_idle
from pmxcfs.tools.undo.proposals.differences import Facts, Request, find_differences
from pmxcfs.tools.undo.proposals.last_action import actions_on, start_of_last_action
from pmxcfs.tools.undo.proposals.plan import plan_undo, refusals_in
from pmxcfs.tools.undo.remaining_damage import report_missing_companions, report_remaining_damage
from pmxcfs.tools.undo.report import Report
from pmxcfs.tools.wording.text import sentence_of


def undo(
    paths: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help=f"Each is {NAME_HELP}")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="TIME", help=f"Roll back to this time: {TIME_HELP}"),
    ] = None,
    before: Annotated[
        int | None,
        typer.Option(
            "--before",
            metavar="REVISION",
            parser=parse_revision,
            help=(
                "Roll back to just before this revision. To list this node's revision numbers, "
                "run pmxcfs-ctl history"
            ),
        ),
    ] = None,
    to: Annotated[
        int | None,
        typer.Option("--to", metavar="REVISION", help="Restore this revision of a file."),
    ] = None,
    only: Annotated[
        str | None,
        typer.Option(
            "--only",
            metavar="KEYS",
            help="Revert only these keys, such as memory,cores, and keep all other changes.",
        ),
    ] = None,
    is_exact: Annotated[
        bool,
        typer.Option(
            "--exact",
            help=(
                "Restore the earlier state exactly, which includes removing files that were "
                "created later. Also use this option to revert a previous undo."
            ),
        ),
    ] = False,
    is_forced: Annotated[
        bool,
        typer.Option(
            "--force",
            help=(
                "Restore a file even if the result check objects, for example because a guest "
                "would lose a disk or a snapshot, and remove a guest's configuration even if the "
                "guest may be running. The file itself must be given as a NAME. Also overwrite "
                "changes that were not recorded in the history."
            ),
        ),
    ] = False,
    is_dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the plan without changing anything.")
    ] = False,
    assume_yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")
    ] = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
    _show_secrets: ShowSecrets = False,
) -> None:
    """Undo the most recent changes, or roll back to an earlier time.

    Without --since, --before or --to, all given paths are rolled back to just before the latest
    action on any of them. An action is one Proxmox VE task, or a series of changes from one login
    session; a pause of 2 seconds ends the series. If the last action is ambiguous, for example
    after another undo, nothing is changed: the last actions are listed, each with the command that
    rolls back to just before it. For an entry, or with --only, the last change of that part counts.

    The plan is shown for confirmation first. It leaves out changes that could harm a guest, and
    lists each skipped path with the reason and, where possible, a command that undoes it anyway.
    Only files are restored, never the disks or snapshots of guests. An undo needs quorum.

    The exit status is 1 if the undo is incomplete: you have to choose an action, a path was skipped
    (except for new files in a directory), a path was last changed by an earlier action, only the
    last of a series of removals was undone, the history does not cover the requested time, or a
    file is damaged afterwards.

    \b
    Examples:
      pmxcfs-ctl undo 100
      pmxcfs-ctl undo --only memory --since '3 days ago' 100
      pmxcfs-ctl undo storage.cfg:local-lvm
      pmxcfs-ctl undo --dry-run /etc/pve
      pmxcfs-ctl undo --dry-run --since 10min
      pmxcfs-ctl undo --to 4711 100
    """
    words, keys = paths or [], parse_keys(only)
    _require_history(words, keys, since, state_dir)
    target = _given_target(words, since, before, to)
    if mount_on(mountpoint) is None:
        raise CommandError(
            f"nothing is mounted on {mountpoint}, so no files can be restored; to check "
            "whether pmxcfs is running, run pmxcfs-ctl status"
        )
    mount = Mount(mountpoint)
    with open_history(state_dir) as (history, is_current):
        revisions = history.revisions()
        timeline = Timeline(revisions, cache(history.content), history.begins_ms)
        facts = Facts(timeline, _read_files(mount), GuestActivity(mount.text).objection)
        facts = replace(facts, ask=CheckFacts(facts.members))
        names = parse_names(words, mountpoint, history)
        if isinstance(target, ToRevision):
            target = target_of(names[0], history, timeline, target)
        of_names = {x: paths_of(x, history, facts, target, has_keys=bool(keys)) for x in names}
        facts = replace(facts, parts=parts_of(of_names, keys))
        scopes = [*dict.fromkeys(path for each in of_names.values() for path in each)]
        if to is not None and len(scopes) > 1:
            raise typer.BadParameter("the pattern matches several files", param_hint="--to")
        _check_recorded(facts, scopes, target, revisions)
        commands = Commands(facts, state_dir, mountpoint)
        report = Report(facts, commands)
        request = Request(target or BeforeRevision(0), scopes, is_exact, is_forced)
        if target is None and facts.parts and is_current:
            target = before_last_change(facts, request, commands)
            request = replace(request, target=target)
            report.action_at(target.number, request)
        elif target is None:
            request = _last_action(timeline, request, report, is_current=is_current)
        is_covered = report.target(request, history.state("steady_ms") or 0)
        if not is_covered and isinstance(target, SinceTime):
            _offer_backup(target.moment_ms, words, keys, state_dir)
        if facts.parts:
            check_parts(facts, request)
        is_known = is_covered and (is_current or isinstance(target, ToRevision))
        plan = plan_undo(facts, request)
        PlanReport(facts, request, commands).show(plan)
        is_action_undone = target is not None or _covers_last_action(plan, request, report)
        look_up = partial(versions_of, state_dir=state_dir, mountpoint=mountpoint)
        is_damaged = report_remaining_damage(plan, facts, request, commands, look_up)
        is_damaged |= report_missing_companions(plan, facts, request, commands)
        is_complete = is_known and is_action_undone and not (plan.failures or is_damaged)
        idle_guests = _idle_guests(plan, facts, request)
    if is_dry_run:
        echo(f"dry run: {plural(len(plan.changes), 'change')} would be made")
        if not is_complete:
            raise CommandError("the undo would not be complete, for the reasons shown above")
        return
    if plan.changes and not assume_yes:
        _ask(plan, commands.undo(request, assume_yes=True), mountpoint)
    # The history before the target cannot change, and the executor compares each file.
    plan_again = None if assume_yes else partial(_refuse_started_guests, plan, idle_guests, mount)
    failures = execute(plan, Job(UNDO_NAME, plan_again, goes_on=_goes_on), mount)
    for change, reason in failures.items():
        notes.print(f"left {printable(change.path)} as it is: {reason}")
    if failures:
        echo(f"To try again: {commands.undo(request)}")
    if failures or not is_complete:
        made = plural(len(plan.changes) - len(failures), "change")
        raise CommandError(f"the undo is not complete ({made} made), for the reasons shown above")
    _report_success(plan, request, commands, is_partial=bool(facts.parts))


def _require_history(
    words: Sequence[str], keys: Sequence[str], since: str | None, state_dir: Path
) -> None:
    """Fail beside the C daemon, with the restore that comes closest to the request."""
    try:
        only = ["--only", ",".join(keys)] if keys else []
        require_our_daemon("undo", state_dir=state_dir, paths=[*words, *only])
    except NeedsOurDaemonError:
        if since is not None and (
            command := from_backup(parse_since(since), words, keys, state_dir)
        ):
            raise CommandError(
                "undo requires Python pmxcfs, but this node has Proxmox's C daemon. Instead, use "
                f"the last backup before that time: {command}"
            ) from None
        raise


def _offer_backup(
    since_ms: int, words: Sequence[str], keys: Sequence[str], state_dir: Path
) -> None:
    if command := from_backup(since_ms, words, keys, state_dir):
        offer("to use the last backup before the requested time", command)


def _read_files(mount: Mount) -> Snapshot:
    """Read the whole tree, since the result check compares each guest with all others."""
    try:
        files, directories = mount.snapshot()
        if mount.read(LOCK_DIRECTORY) is DIRECTORY:  # the history records it, though not its locks
            directories |= {LOCK_DIRECTORY}
    except OSError as error:
        raise CommandError(f"cannot read {mount.root}: {error.strerror}") from error
    return Snapshot(files, directories)


def _goes_on(change: FileChange, failed: Collection[FileChange]) -> bool:
    """After a failure no file is removed: it may be the only copy of one that was not restored."""
    logins = (USERS, *LOGIN_SECRETS)
    if change.path in logins and any(each.path in logins for each in failed):
        return False  # logins and their secrets belong together
    return change.after is not None or not isinstance(change.before, bytes)


def _covers_last_action(plan: Plan, request: Request, report: Report) -> bool:
    """Whether a plain ``undo PATH`` does all that the operator means. If not, print the rest."""
    if plan.changes:
        return not report.earlier_actions(request)
    report.choices(request)  # the operator probably means an earlier action
    if not refusals_in(plan):
        raise _ambiguity_error(Ambiguity.NO_EFFECT)
    return False


def _ask(plan: Plan, command: str, mountpoint: Path) -> None:
    """Abort unless the operator confirms the plan."""
    if not ask_yes_no(f"{plural(len(plan.changes), 'change')} in {mountpoint}: continue?"):
        echo(f"\nTo run this without confirmation: {command}")
        raise CommandError("nothing was changed")


def _idle_guests(plan: Plan, facts: Facts, request: Request) -> list[bytes]:
    """Return the guests that lose their configuration, and that the plan found not to be in use."""
    differences = find_differences(facts, request)
    forced = {each.subject for each in plan.decisions if each.reason is UndoReason.GUEST_IN_USE}
    paths = sorted(({change.path for change in plan.changes} & differences.keys()) - forced)
    return [path for path in paths if guest_that_must_be_idle(differences[path], facts)]


def _refuse_started_guests(plan: Plan, idle_guests: Sequence[bytes], mount: Mount) -> Plan:
    """Fail if one of these guests has come into use while the operator read the plan."""
    activity = GuestActivity(mount.text)
    for path in idle_guests:
        if objection := activity.objection(path):
            raise CommandError(f"nothing was changed, because now {objection}")
    return plan


def _report_success(plan: Plan, request: Request, commands: Commands, *, is_partial: bool) -> None:
    restored = [change.path for change in plan.changes if change.after is not None]
    if restored == list(request.paths) and len(restored) == len(plan.changes) and not is_partial:
        verb = "are" if len(restored) > 1 else "is"
        echo(f"{' '.join(map(commands.full_path, restored))} {verb} restored")
    elif plan.changes:
        echo(f"{plural(len(plan.changes), 'change')} made")
    elif refusals_in(plan):
        echo("nothing was changed")
    else:
        echo("nothing to undo: the files are already in the requested state")


def _given_target(
    paths: Sequence[str], since: str | None, before: int | None, to: int | None
) -> Target | None:
    """Return the rollback target given by --since, --before or --to; None if none is given."""
    if sum(option is not None for option in (since, before, to)) > 1:
        raise typer.BadParameter("use only one of --since, --before and --to")
    if to is not None and len(paths) != 1:
        raise typer.BadParameter("specify exactly one file", param_hint="--to")
    if since is not None:
        return SinceTime(parse_since(since))
    if before is not None:
        return BeforeRevision(before)
    if not any(paths):
        raise typer.BadParameter(
            "specify a guest, a file or a directory, or use --since", param_hint="NAME"
        )
    return None if to is None else ToRevision(to)


def _check_recorded(
    facts: Facts, scopes: Sequence[bytes], target: Target | None, revisions: Sequence[Revision]
) -> None:
    """Raise CommandError if the history does not know a requested path or revision number.

    ``target`` is None if the last action is to be undone.
    """
    timeline = facts.timeline
    has_target = isinstance(target, SinceTime | BeforeRevision) or bool(
        actions_on(timeline, scopes)
    )
    for scope in scopes:
        if has_target and timeline.below([scope]):
            continue
        # Given a point to roll back to, an existing path without records is simply unchanged.
        if not (has_target and is_recorded(scope) and facts.state_at(scope) is not ABSENT):
            hint = "; another node's history may go back further" if facts.has_other_nodes else ""
            raise CommandError(
                f"no changes to {printable(scope) or '/'} have been recorded since this node's "
                f"history began at {format_time_with_zone(timeline.begins_ms)}{hint}. "
                "pmxcfs-ctl history also looks in the backups"
            )
    if isinstance(target, ToRevision):
        change_in(timeline.paths.get(scopes[0], ()), printable(scopes[0]), target.number)
    if isinstance(target, BeforeRevision) and all(
        each.number != target.number for each in revisions
    ):
        raise CommandError(
            f"{host_name()} has no revision {target.number}; to list the revisions, run "
            "pmxcfs-ctl history"
        )


def _last_action(
    timeline: Timeline, request: Request, report: Report, *, is_current: bool
) -> Request:
    """Find the last action on the requested paths; return ``request`` set up to undo that action.

    An action is a group of related changes, such as one Proxmox VE task. ``is_current`` says
    whether the history includes the latest changes.

    Raises:
        CommandError: the history is not current, or the last action is ambiguous. A list of recent
            actions is printed first, for the operator to choose from.
    """
    scopes = request.paths
    actions = actions_on(timeline, scopes)
    start = start_of_last_action(timeline, actions, scopes, is_exact=request.is_exact)
    if not is_current:
        start = Ambiguity.NOT_RECORDED
    if isinstance(start, Ambiguity):
        report.choices(request)
        raise _ambiguity_error(start)
    request = replace(request, target=timeline.just_before(start, scopes))
    report.last_action(actions[-1], request)
    return request


def _ambiguity_error(reason: Ambiguity) -> CommandError:
    why = sentence_of(Kind.IMPOSSIBLE.of(None, reason))
    return CommandError(f"nothing was changed, because {why}: run one of the commands listed above")
