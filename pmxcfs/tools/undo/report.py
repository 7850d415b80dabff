"""Prints which point in the history an undo goes back to, and the actions to choose from."""

from collections.abc import Sequence
from dataclasses import replace

from typer import echo

from pmxcfs.core.terminal.output import format_time, printable
from pmxcfs.core.tree.paths import is_temporary_file
from pmxcfs.tools.timeline.authors import by_author, gap_period, other_node
from pmxcfs.tools.timeline.recorded import ABSENT, BeforeRevision, SinceTime
from pmxcfs.tools.timeline.time_parsing import format_time_with_zone
from pmxcfs.tools.undo.commands import SHOWN_MAX, Commands, offer
from pmxcfs.tools.undo.proposals.differences import Facts, Request
from pmxcfs.tools.undo.proposals.last_action import Action, actions_on, earlier_removals, last_step
from pmxcfs.tools.undo.proposals.plan import plan_undo

ACTIONS_MAX = 5
"""How many recent actions are listed when the operator has to choose what to undo."""


class Report:
    """Prints what the history says about one ``pmxcfs-ctl undo`` run, with follow-up commands."""

    def __init__(self, facts: Facts, commands: Commands) -> None:
        self._facts = facts
        self._timeline = facts.timeline
        self._commands = commands

    # The target

    def target(self, request: Request, steady_ms: int) -> bool:
        """Print the time or revision that the undo rolls back to, with any warnings about it.

        Return whether the history reliably covers that time or revision.

        ``steady_ms`` is the UNIX time of the daemon's start or of the clock's last forward jump,
        whichever is later. It is used to warn that revision timestamps may be wrong.
        """
        timeline = self._timeline
        target = request.target
        if isinstance(target, SinceTime):
            echo(f"Going back to {format_time_with_zone(target.moment_ms)}.")
        else:
            where = "just before revision" if isinstance(target, BeforeRevision) else "revision"
            echo(f"Going back to {where} {target.number} in this node's history.")
        gaps = timeline.gaps_hiding_changes(target)
        for gap in gaps:
            if gap.since_ms is None:
                echo(
                    "This node's history has a gap that ended at "
                    f"{format_time_with_zone(gap.time_ms)}. Changes made during the gap are "
                    "unknown."
                )
            else:
                echo(
                    "The requested time falls in a gap in this node's history "
                    f"({gap_period(gap)}). Files that were created and removed during the gap "
                    "cannot be listed."
                )
        is_too_early = isinstance(target, SinceTime) and target.moment_ms < timeline.begins_ms
        if is_too_early:
            echo(
                "This node's history begins after the requested time, so only removed files are "
                "restored."
            )
            earliest = replace(request, target=SinceTime(timeline.begins_ms))
            offer("to go back to the start of the history", self._commands.undo(earliest))
        is_known = not (gaps or is_too_early)
        corrected = timeline.last_corrected
        target_ms = target.moment_ms if isinstance(target, SinceTime) else 0
        if corrected and corrected.time_ms < target_ms <= corrected.recorded_ms:
            echo(
                f"This node's clock was set back after revision {corrected.number}, so all "
                "revisions up to that one are treated as older than the requested time."
            )
            # The clock may have been set forward again since the requested time. That can only be
            # ruled out from steady_ms on.
            if target_ms < steady_ms:
                is_known = False
                echo(
                    "However, if the clock was later set forward again, some of those revisions "
                    "may actually be newer than the requested time."
                )
                offer(
                    "to find a revision number for the --before option",
                    self._commands.history(),
                )
        if not is_known and isinstance(target, SinceTime) and self._facts.has_other_nodes:
            offer(
                "another node's history may cover the requested time; on that node, run",
                self._commands.undo(request),
            )
        return is_known

    # The last action

    def last_action(self, action: Action, request: Request) -> None:
        """Describe the action (a group of related changes) that will be undone.

        If the action also changed paths that the operator did not name, these are listed, with a
        command that undoes the whole action where possible.
        """
        timeline = self._timeline
        echo(f"The last action: {self._describe(action)}")
        if any(change.revision.author.session is None for change in action.changes):
            echo(
                "The author of some of these changes is unknown, so all changes that the same "
                "node made in quick succession are treated as one action."
            )
        untouched = [path for path in request.paths if not timeline.goals([path], request.target)]
        if untouched:
            echo(f"It did not change {_abbreviate_paths(untouched)}.")
        self._other_paths(action, request)

    def action_at(self, revision: int, request: Request) -> None:
        """List the other paths that the action which changed a part of a file has changed."""
        for action in actions_on(self._timeline, request.paths):
            if any(each.revision.number == revision for each in action.changes):
                self._other_paths(action, request)

    def _other_paths(self, action: Action, request: Request) -> None:
        timeline = self._timeline
        number = action.changes[0].action
        included = set(timeline.below(self._with_moved_guests(request)))
        others = []
        first = action.first
        for path, changes in timeline.paths.items():
            own = [change for change in changes if change.action == number]
            if (
                own
                and own[0].before != own[-1].after
                and not (path in included or is_temporary_file(path))
            ):
                others.append(path)
                first = min(first, own[0].revision)
        if any(path.startswith(b"priv/") for path in others):  # secrets may follow their entries
            written = {each.path for each in plan_undo(self._facts, request).changes}
            others = [path for path in others if path not in written]
        if others:
            echo(f"It also changed {_abbreviate_paths(others)}.")
            paths = [*request.paths, *others] if len(others) <= SHOWN_MAX else [b""]
            goals = timeline.goals(
                {*paths} - self._facts.parts.keys(), BeforeRevision(first.number)
            )
            if all(change.action == number for goal in goals for change in goal.undone):
                whole = self._commands.rollback(first, replace(request, paths=paths))
                offer("to undo the whole action", whole)
            else:  # going back that far would revert other actions too
                offer(
                    "to see what else has changed in the meantime",
                    self._commands.history(),
                )

    def earlier_actions(self, request: Request) -> bool:
        """List the given paths whose last change precedes the action that is undone.

        Each comes with the command that undoes that change. So do the files in a given directory
        that were removed just before. Return whether there are any.
        """
        timeline = self._timeline
        has_any = False
        for path in request.paths:
            if timeline.goals([path], request.target) or not (
                actions := actions_on(timeline, [path])
            ):
                continue
            start = last_step(timeline, actions[-1], [path]) or actions[-1].first
            goals = timeline.goals([path], BeforeRevision(actions[-1].first.number))
            if any(goal.state is not ABSENT for goal in goals):
                start = actions[-1].first
            elif start == actions[-1].first:
                continue  # it was only created, so there is nothing to restore
            has_any = True
            echo(
                f"leave    {printable(path)}: an earlier action changed it, "
                f"{self._describe(actions[-1])}"
            )
            offer(
                "to undo that too", self._commands.rollback(start, replace(request, paths=[path]))
            )
        return self._earlier_removals(request) or has_any

    def _earlier_removals(self, request: Request) -> bool:
        removals = earlier_removals(self._timeline, request.paths)
        paths = sorted(removals.keys() - set(request.paths))
        if paths:
            echo(f"Removed by earlier actions, and not restored: {_abbreviate_paths(paths)}")
            rest = replace(request, paths=paths) if len(paths) <= SHOWN_MAX else request
            offer("to restore them too", self._commands.rollback(min(removals.values()), rest))
        return bool(paths)

    def choices(self, request: Request) -> None:
        """List the latest groups of changes (actions) on the requested paths.

        Each comes with a command that rolls back to just before it, which undoes later actions too.
        """
        timeline = self._timeline
        paths = request.paths
        actions = actions_on(timeline, self._with_moved_guests(request))
        echo("The last actions, newest first. Each command rolls back to just before its action:")
        for action in reversed(actions[-ACTIONS_MAX:]):
            echo(f"\n{self._describe(action)}")
            command = self._commands.rollback(action.first, request)
            is_tried = command == self._commands.undo(replace(request, is_forced=False))
            echo("    (this is the action that was just tried)" if is_tried else f"    {command}")
            step = last_step(timeline, action, paths) if action is actions[-1] else None
            if step and (of_step := self._commands.rollback(step, request)) != command:
                echo(
                    f"  or, to undo only its last step ({step.action} at "
                    f"{format_time(step.time_ms / 1000)}):"
                )
                echo(f"    {of_step}")
        if len(actions) > ACTIONS_MAX:
            echo(f"\nFor earlier changes: {self._commands.history(paths[:1])}")

    def _describe(self, action: Action) -> str:
        return _describe_action(action, has_other_nodes=self._facts.has_other_nodes)

    def _with_moved_guests(self, request: Request) -> list[bytes]:
        """Return the paths to undo, adding every other path that a guest config among them has had.

        For example, ``nodes/a/lxc/100.conf`` adds ``nodes/b/lxc/100.conf`` if guest 100 was on b.
        """
        paths = request.paths
        return [
            *paths,
            *(other for path in paths for other in self._timeline.other_paths_of_guest(path)),
        ]


def _describe_action(action: Action, *, has_other_nodes: bool) -> str:
    """Describe a group of related changes (an action): its time, author and paths."""
    paths = list(dict.fromkeys(change.path for change in action.changes))
    names = _abbreviate_paths(
        [path for path in paths if not is_temporary_file(path)] or paths, at_most=3
    )
    if action.last.is_sync:
        period = gap_period(action.first)
        other = other_node(action.last)
        hint = f" ({other} may have recorded these changes)" if has_other_nodes else ""
        return f"{period}, while this node was not recording its history{hint}: {names}"
    return (
        f"{format_time(action.first.time_ms / 1000)} {by_author(action.last)}".rstrip()
        + f": {names}"
    )


def _abbreviate_paths(paths: Sequence[bytes], at_most: int = SHOWN_MAX) -> str:
    more = f" and {len(paths) - at_most} more" if len(paths) > at_most else ""
    return ", ".join(printable(path) or "/" for path in paths[:at_most]) + more
