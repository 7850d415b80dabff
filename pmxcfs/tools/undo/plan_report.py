"""Prints the plan of ``pmxcfs-ctl undo``: what it reverts, what it leaves, and what to do next."""

import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from typer import echo

from pmxcfs.pve.guests import lock_of
from pmxcfs.tools.diff import print_diff
from pmxcfs.tools.output import format_time, plural, printable, shell_quote
from pmxcfs.tools.plans import wording
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason
from pmxcfs.tools.plans.effects import effects_of
from pmxcfs.tools.plans.plan import Change, Plan, node_of
from pmxcfs.tools.plans.undo.cases import related_path
from pmxcfs.tools.plans.undo.differences import Difference, Facts, Request, find_differences
from pmxcfs.tools.plans.undo.findings import DUPLICATES
from pmxcfs.tools.plans.undo.plan import override_for, path_of, plan_undo, refusals_in
from pmxcfs.tools.plans.undo.reasons import UndoReason
from pmxcfs.tools.plans.undo.timeline import ABSENT, DIRECTORY, EMPTY, ToRevision
from pmxcfs.tools.undo.commands import INDENT, SHOWN_MAX, Commands, offer
from pmxcfs.tools.undo.revisions import by_author, gap_period, other_node
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import is_temporary_file

SEPARATE_MAX: Final = 3
"""If more paths than this are left for the same reasons, they share one explanation and command."""

DIFF_BYTES_MAX: Final = 2**19

_STOP_GUEST: Final = "Stop the guest and remove it from HA, then try again"


class PlanReport:
    """Prints the plan for one request."""

    def __init__(self, facts: Facts, request: Request, commands: Commands) -> None:
        self._facts = facts
        self._request = request
        self._commands = commands
        self._differences = find_differences(facts, request)

    def show(self, plan: Plan) -> None:
        """Print the effects, the changes, the warnings, and then the paths that are left."""
        _say(plan.of_kind(Kind.EFFECT))
        if len(plan.changes) > SHOWN_MAX:
            for line in wording.short_steps(plan.changes):
                echo(line)
        else:
            for change in sorted(plan.changes, key=lambda each: each.path):
                self._show_change(change)
        _say(plan.of_kind(Kind.WARNING))
        refusals = refusals_in(plan)
        if len(self._differences) == 1 and not refusals and not plan.of_kind(Kind.WARNING):
            self._offer_skipped_revision(*self._differences.values())
        for group in _with_same_reasons(refusals.values()):
            self._show_refusals(group)
        self._list_short_lived_files()

    # Changes

    def _show_change(self, change: Change) -> None:
        difference = self._differences[change.path]
        if change.after is None:
            verb, undone = "remove", "created"
        elif difference.present is ABSENT:
            verb, undone = "restore", "moved" if change.source else "removed"
        else:
            verb, undone = "revert", "changed"
        last = difference.goal.undone[-1].revision
        what = f"{undone} {format_time(last.time_ms / 1000)} {by_author(last)}".rstrip()
        echo(f"{verb:<8} {self._name(change.path)}  ({what})")
        if not isinstance(change.after, bytes):
            return
        if sum(map(len, change.texts)) > DIFF_BYTES_MAX:
            echo(f"{printable(change.path)} is too large, so its difference is not shown")
        else:
            print_diff(wording.difference_of(change))

    def _offer_skipped_revision(self, difference: Difference) -> None:
        """Say how many revisions lie between a file's present content and the restored one."""
        path, wanted, undone, _ = difference.goal
        between = [
            change.revision.number
            for change in undone[:-1]
            if change.path == path
            if change.after not in (ABSENT, DIRECTORY, EMPTY, wanted, difference.present)
            if not lock_of(self._facts.timeline.text_of(change.after))
        ]
        if between:
            echo(
                f"This skips {plural(len(between), 'revision')} between the current content and "
                "the restored content."
            )
            latest = Request(ToRevision(between[-1]), [path])
            offer("to restore the latest skipped revision instead", self._commands.undo(latest))

    def _name(self, path: bytes) -> str:
        difference = self._differences[path]
        is_directory = DIRECTORY in (difference.goal.state, difference.present)
        return printable(path) + ("/" if is_directory else "")

    # Refusals

    def _show_refusals(self, group: Sequence[Sequence[Decision]]) -> None:
        """Print paths that are left for the same reasons, and one suggestion for all of them."""
        verb = "skip" if group[0][0].reason is UndoReason.SWAP_FILE else "leave"
        for reasons in group:
            if reasons is group[0]:
                text = "; ".join(_lines(reasons))
            else:
                details = [detail for each in reasons for detail in each.details]
                text = "for the same reason" + (f" ({', '.join(details)})" if details else "")
            echo(f"{verb:<8} {self._name(path_of(reasons[0]))}: {printable(os.fsencode(text))}")
        refusals = [each for reasons in group for each in reasons]
        difference = self._differences[path_of(refusals[0])]
        gap = difference.goal.gap
        if gap is not None and len(group) == 1:
            hint = f"; the history on {other_node(gap)} may have recorded that change"
            echo(
                f"{INDENT}The file changed at some point in the period {gap_period(gap)}"
                f"{hint if self._facts.has_other_nodes else ''}."
            )
        if override := override_for(refusals, self._facts, self._request):
            self._offer_override(override, refusals)
        elif len(group) == 1 or refusals[0].reason is Reason.HA_WITHOUT_GUEST:
            self._offer_alternative(difference, refusals[0])
        else:
            one = replace(self._request, paths=[difference.path], is_forced=False)
            offer("for advice on one of these paths", self._commands.undo(one))

    def _offer_override(self, override: Request, refusals: Sequence[Decision]) -> None:
        """Print the command that undoes refused paths, after any harm that is not yet shown."""
        shown = {each.as_kind(Kind.WARNING) for each in refusals}
        plan = plan_undo(self._facts, override)
        warnings = plan.of_kind(Kind.WARNING)
        reasons = {each.reason for each in warnings}
        # A line that can let two guests write to one disk is never offered for pasting.
        if UndoReason.GUEST_IN_USE in reasons:
            echo(f"{INDENT}{_STOP_GUEST}. If you know that it is stopped, --force overrides this.")
            return
        if not reasons.isdisjoint(DUPLICATES):
            echo(
                f"{INDENT}The other guest was created shortly before this one was removed, as in "
                "a renumbering. If you need both, give this file's path and add --force."
            )
            return
        refused = {path_of(each) for each in refusals}
        side_effects = effects_of(each for each in plan.changes if each.path not in refused)
        for line in _lines([*side_effects, *(each for each in warnings if each not in shown)]):
            echo(f"warning: if you run the next command: {line}")
        match refusals[0].reason:
            case UndoReason.IS_NEW:
                purpose = "to remove it"
            case UndoReason.SWAP_FILE:
                purpose = "to include it"
            case UndoReason.STATE_UNKNOWN:
                purpose = "to restore the nearest known state (which may be only partly written)"
            case UndoReason.GUEST_LEFT:
                purpose = "to restore the guest's configuration on its current node"
            case _:
                purpose = "to undo it anyway"
        if len(refused) > 1:
            purpose = purpose.replace(" it", " them")
        offer(purpose, self._commands.undo(override))

    def _offer_alternative(self, difference: Difference, refusal: Decision) -> None:
        """Print what the operator can do about a path that no undo can change."""
        path = difference.path
        other = related_path(refusal) or b""
        match refusal.reason:
            case UndoReason.GUEST_LEFT:
                self._offer_guest_move(old=path, new=other)
            case UndoReason.GUEST_ARRIVED:
                self._offer_guest_move(old=other, new=path)
            case UndoReason.VMID_TAKEN:
                show = self._commands.show_before(difference.goal.undone[0].revision, path)
                offer("to print the old configuration, which you can save under a free VMID", show)
            case Reason.DUPLICATE_IDENTITY | Reason.DUPLICATE_VOLUME:
                show = self._commands.show_before(difference.goal.undone[0].revision, path)
                offer("to print the old configuration instead", show)
            case Reason.HA_WITHOUT_GUEST if isinstance(refusal.subject, Entry):
                echo(f"{INDENT}Only these entries are left out. Restore their guests first.")
            case Reason.HA_WITHOUT_GUEST:
                echo(f"{INDENT}Remove the resource with 'ha-manager remove', then try again.")
            case UndoReason.CONTENT_NOT_KEPT if self._facts.has_other_nodes:
                history = self._commands.history([path])
                offer("to find another revision, on this node or another", history)
            case UndoReason.ONLY_ADVANCES | UndoReason.PART_OF_MOVE | UndoReason.REPLICA_OUTDATED:
                pass
            case _:
                offer("to find another revision", self._commands.history([path]))

    def _offer_guest_move(self, old: bytes, new: bytes) -> None:
        """Print the command that moves a migrated guest back, which an undo never does."""
        _, node, kind, name = old.split(b"/")
        if self._facts.timeline.paths[old][-1].revision.author.is_proxmox:
            tool = "qm" if kind == b"qemu-server" else "pct"
            vmid = name.partition(b".")[0].decode()
            purpose = f"to move the guest back, run on {printable(node_of(new).encode())}"
            offer(purpose, f"{tool} migrate {vmid} {shell_quote(node)}")
        elif objection := self._facts.objection(new):
            echo(f"{INDENT}{objection}. {_STOP_GUEST}.")
        else:
            directory, source, target = map(
                self._commands.full_path, (old.rpartition(b"/")[0], new, old)
            )
            move = f"mkdir -p {directory} && mv {source} {target}"
            offer("to move the guest back, if it is not running", move)

    def _list_short_lived_files(self) -> None:
        """List the files that were created and removed again within the period being undone."""
        request = self._request
        goals = [
            goal
            for goal in self._facts.timeline.goals(request.paths, request.target)
            if goal.state is ABSENT and goal.undone[-1].revision.action == "delete"
            if goal.is_unchanged and not is_temporary_file(goal.path)
        ]
        when = "created and removed within the period being undone"
        for goal in goals[:SHOWN_MAX]:
            echo(f"skip     {printable(goal.path)}: it was {when}")
            removal = goal.undone[-1].revision
            restore = self._commands.rollback(removal, Request(request.target, [goal.path]))
            offer("to restore it", restore)
        if len(goals) > SHOWN_MAX:
            echo(f"skip     {len(goals) - SHOWN_MAX} more files that were {when}")


def _with_same_reasons(refusals: Iterable[Sequence[Decision]]) -> list[list[Sequence[Decision]]]:
    """Group the refusals of several paths. Only a large group is kept together."""
    groups: defaultdict[object, list[Sequence[Decision]]] = defaultdict(list)
    for reasons in refusals:
        groups[tuple((each.reason, _shared_facts(each)) for each in reasons)].append(reasons)
    large = [group for group in groups.values() if len(group) > SEPARATE_MAX]
    small = [[each] for group in groups.values() if len(group) <= SEPARATE_MAX for each in group]
    return sorted(large + small, key=lambda group: path_of(group[0][0]))


def _shared_facts(decision: Decision) -> tuple[tuple[str, str], ...]:
    return tuple((name, value) for name, value in decision.facts if name != "path")


def _about_guest(decision: Decision) -> Decision:
    """Name a guest by its VMID, which is shorter than its path."""
    guest = parse_guest_path(decision.subject) if isinstance(decision.subject, bytes) else None
    return decision if guest is None else decision._replace(subject=guest.vmid)


def _lines(decisions: Iterable[Decision]) -> list[str]:
    lines = wording.lines_of(map(_about_guest, decisions))
    return [printable(os.fsencode(line)) for _, line in lines]


def _say(decisions: Iterable[Decision]) -> None:
    for line in wording.text_of(map(_about_guest, decisions)):
        echo(printable(os.fsencode(line)))
