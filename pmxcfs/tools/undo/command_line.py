"""``pmxcfs-ctl undo``: restores an earlier state of files and directories."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from typing import Annotated

import typer
from typer import echo

from pmxcfs.errors import CommandError
from pmxcfs.history.author_lookup import UNDO_NAME
from pmxcfs.history.db_reader import Revision
from pmxcfs.options import MOUNTPOINT, STATE_DIR, host_name
from pmxcfs.process.files import mount_on
from pmxcfs.tools.executor.dialogue import Dialogue, ask_yes_no
from pmxcfs.tools.executor.run import Job, execute
from pmxcfs.tools.output import MountPoint, StateDir, notes, plural, printable
from pmxcfs.tools.plans.effects import effects_of
from pmxcfs.tools.plans.plan import Change, Plan
from pmxcfs.tools.plans.undo.last_action import Ambiguity, actions_on, start_of_last_action
from pmxcfs.tools.plans.undo.plan import Cause, Planner, Request, UndoStep
from pmxcfs.tools.plans.undo.timeline import (
    ABSENT,
    DIRECTORY,
    BeforeRevision,
    SinceTime,
    State,
    Target,
    Timeline,
    ToRevision,
)
from pmxcfs.tools.system.c_daemon.verbs import require_our_daemon
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import GuestActivity
from pmxcfs.tools.undo.report import Report
from pmxcfs.tools.undo.revisions import (
    TIME_HELP,
    change_of,
    open_history,
    parse_revision,
    parse_since,
    recorded_paths,
)
from pmxcfs.tools.undo.time_parsing import format_time_with_zone
from pmxcfs.tree.paths import is_recorded


@dataclass(frozen=True, slots=True)
class _Plan:
    """The steps of an undo, and whether they do all that was requested."""

    request: Request
    steps: Sequence[UndoStep]
    is_complete: bool

    @property
    def doable(self) -> list[UndoStep]:
        return [step for step in self.steps if not step.refusal]

    @property
    def writes(self) -> Plan:
        """The plan for the executor. Removals come last, and a directory after its files."""
        others, removals = list[Change](), list[Change]()
        for step in self.doable:
            removes = step.goal.state is ABSENT or step.present is DIRECTORY
            (removals if removes else others).append(step.change)
        return Plan(others + removals[::-1], effects_of(others + removals))


def undo(
    paths: Annotated[
        list[str] | None, typer.Argument(metavar="PATH", help="Files or directories.")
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
                "Restore a guest configuration even if the guest would switch to a different "
                "disk volume, and remove one even if the guest runs or HA manages it; the file "
                "itself must be given as a PATH. Also overwrite changes "
                "that were not recorded in the history."
            ),
        ),
    ] = False,
    is_dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")
    ] = False,
    assume_yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")
    ] = False,
    state_dir: StateDir = STATE_DIR,
    mountpoint: MountPoint = MOUNTPOINT,
) -> None:
    """Undo the most recent changes to files, or roll back to an earlier time.

    Without --since, --before or --to, all given paths are rolled back to just before the latest
    action on any of them. An action is one Proxmox VE task, or a series of changes from one login
    session; a pause of 2 seconds ends the series. If the last action is ambiguous, for example
    after another undo, nothing is changed: the last actions are listed, each with the command that
    rolls back to just before it.

    The plan is shown for confirmation first. Each skipped path is listed with the reason, and with
    the command that undoes it anyway. Disks and snapshots of guests are never restored.

    The exit status is 1 if you have to choose an action, if a path is skipped (except for new files
    in a directory) or was last changed by an earlier action, if only the last of a series of
    removals is undone, or if the history does not cover the requested time or revision. An undo
    needs quorum.

    \b
    Examples:
      pmxcfs-ctl undo /etc/pve/storage.cfg
      pmxcfs-ctl undo /etc/pve
      pmxcfs-ctl undo --dry-run --since 10min
      pmxcfs-ctl undo --to 4711 --yes nodes/pve1/qemu-server/100.conf
    """
    require_our_daemon("undo", state_dir=state_dir, paths=paths or ())
    target = _given_target(paths or (), since, before, to)
    if mount_on(mountpoint) is None:
        raise CommandError(
            f"nothing is mounted on {mountpoint}, so no files can be restored; to check "
            "whether pmxcfs is running, run pmxcfs-ctl status"
        )
    mount = Mount(mountpoint)
    with open_history(state_dir) as (history, is_current):
        scopes = [
            scope for each in paths or [""] for scope in recorded_paths(each, mountpoint, history)
        ]
        revisions = history.revisions()
        timeline = Timeline(revisions, cache(history.content), history.begins_ms)
        if to is not None and len(scopes) > 1:
            raise typer.BadParameter("the pattern matches several files", param_hint="--to")
        scopes = list(dict.fromkeys(scopes))
        _check_recorded(timeline, scopes, target, mount, revisions)
        activity = GuestActivity(lambda path: _read_state(mount, path)[1])
        planner = Planner(timeline, cache(partial(_read_state, mount)), activity.objection)
        report = Report(planner, state_dir, mountpoint)
        request = Request(target or BeforeRevision(0), scopes, is_exact, is_forced)
        if target is None:
            request = _last_action(timeline, request, report, is_current=is_current)
        is_known = report.target(request, history.state("steady_ms") or 0)
        is_known &= is_current or isinstance(target, ToRevision)
        plan = _plan(planner, request, report, is_known=is_known, is_last_action=target is None)
    if is_dry_run:
        _report_dry_run(plan)
        return
    if plan.doable and not assume_yes:
        _ask(plan, report, mountpoint)
    # The history before the target cannot change, and the executor compares each file.
    plan_again = None if assume_yes else partial(_refuse_started_guests, plan, mount)
    failures = execute(plan.writes, Job(UNDO_NAME, plan_again, goes_on=_goes_on), mount)
    for change, reason in failures.items():
        notes.print(f"left {printable(change.path)} as it is: {reason}")
    _report_result(plan, len(failures), report)


def _read_state(mount: Mount, path: bytes) -> tuple[State, bytes]:
    try:
        content = mount.read(path)
    except OSError as error:
        raise CommandError(f"cannot read {printable(path)}: {error.strerror}") from error
    if isinstance(content, bytes):
        return sha256(content).digest(), content
    return ABSENT if content is None else DIRECTORY, b""


def _goes_on(change: Change, _failed: Collection[Change]) -> bool:
    """After a failure no file is removed: it may be the only copy of one that was not restored."""
    return change.after is not None or not isinstance(change.before, bytes)


def _plan(
    planner: Planner, request: Request, report: Report, *, is_known: bool, is_last_action: bool
) -> _Plan:
    """Plan the steps, and print them. ``is_known`` says whether the history covers the target."""
    steps = planner.plan(request)
    is_complete = is_known and not any(_makes_incomplete(step, request.paths) for step in steps)
    plan = _Plan(request, steps, is_complete)
    Dialogue().show(plan.writes)
    report.plan(steps, request)
    if not is_last_action:
        return plan
    if plan.doable:
        return replace(plan, is_complete=False) if report.earlier_actions(request) else plan
    report.choices(request)  # the operator probably means an earlier action
    if not steps:
        raise _ambiguity_error(Ambiguity.NO_EFFECT)
    return replace(plan, is_complete=False)


def _ask(plan: _Plan, report: Report, mountpoint: Path) -> None:
    """Abort unless the operator confirms the plan."""
    if not ask_yes_no(f"{plural(len(plan.doable), 'change')} in {mountpoint}: continue?"):
        echo(f"\nTo run this without confirmation: {report.command(plan.request, assume_yes=True)}")
        raise CommandError("nothing was changed")


def _refuse_started_guests(plan: _Plan, mount: Mount) -> Plan:
    """Fail if a guest that would lose its configuration has come into use since the plan."""
    activity = GuestActivity(lambda path: _read_state(mount, path)[1])
    for step in plan.doable:
        is_at_risk = step.displaces_guest and not step.objection
        if is_at_risk and (objection := activity.objection(step.goal.path)):
            raise CommandError(f"nothing was changed, because now {objection}")
    return plan.writes


def _report_dry_run(plan: _Plan) -> None:
    echo(f"dry run: {plural(len(plan.doable), 'change')} would be made")
    if not plan.is_complete:
        raise CommandError("the undo would not be complete, for the reasons shown above")


def _report_result(plan: _Plan, failures: int, report: Report) -> None:
    """Print what was changed; raise CommandError if that is less than was requested."""
    doable = plan.doable
    scopes = list(plan.request.paths)
    if failures:
        echo(f"To try again: {report.command(plan.request)}")
    if failures or not plan.is_complete:
        made = plural(len(doable) - failures, "change")
        raise CommandError(f"the undo is not complete ({made} made), for the reasons shown above")
    if [step.goal.path if step.verb != "remove" else None for step in doable] == scopes:
        verb = "are" if len(scopes) > 1 else "is"
        echo(f"{' '.join(map(report.full_path, scopes))} {verb} restored")
    elif doable:
        echo(f"{plural(len(doable), 'change')} made")
    else:
        echo(
            "nothing was changed"
            if plan.steps
            else "nothing to undo: the files are already in the requested state"
        )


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
        raise typer.BadParameter("specify a file or a directory, or use --since", param_hint="PATH")
    return None if to is None else ToRevision(to)


def _check_recorded(
    timeline: Timeline,
    scopes: Sequence[bytes],
    target: Target | None,
    mount: Mount,
    revisions: Sequence[Revision],
) -> None:
    """Raise CommandError if the history does not know a requested path or revision number.

    Args:
        timeline: the recorded changes, indexed by path.
        scopes: the paths to undo. Each of them is checked.
        target: the time or revision to roll back to; None to undo the latest changes.
        mount: the mounted /etc/pve.
        revisions: all records of the history, in which a ``--before`` number is looked up.
    """
    has_target = isinstance(target, SinceTime | BeforeRevision) or bool(
        actions_on(timeline, scopes)
    )
    for scope in scopes:
        if has_target and timeline.below([scope]):
            continue
        # Given a point to roll back to, an existing path without records is simply unchanged.
        if not (has_target and is_recorded(scope) and _read_state(mount, scope)[0] is not ABSENT):
            raise CommandError(
                f"no changes to {printable(scope) or '/'} have been recorded since this node's "
                f"history began at {format_time_with_zone(timeline.begins_ms)}; another node's "
                "history may go back further"
            )
    if isinstance(target, ToRevision):
        change_of(timeline, scopes[0], target.number)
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
    return CommandError(
        f"nothing was changed, because {reason.value}: run one of the commands listed above"
    )


def _makes_incomplete(step: UndoStep, scopes: Sequence[bytes]) -> bool:
    """Whether this step is skipped, and the undo must therefore exit with status 1.

    ``scopes`` are the paths given on the command line.
    """
    # It is no failure to skip an editor's swap file. Nor is it one to keep a path that was created
    # after the rollback point, unless it is a file that the user has named explicitly.
    if step.refusal is None or step.refusal.cause is Cause.SWAP_FILE:
        return False
    is_named_file = step.goal.path in scopes and step.present is not DIRECTORY
    return step.refusal.cause is not Cause.NEW or is_named_file
