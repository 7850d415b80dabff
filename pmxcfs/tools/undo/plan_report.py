"""Prints the plan of ``pmxcfs-ctl undo``: what it reverts, what it leaves, and what to do next."""

import os
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from enum import Enum
from typing import Final

from typer import echo

from pmxcfs.core.pve.files import kind_of
from pmxcfs.core.pve.guests import guest_of, lock_of
from pmxcfs.core.terminal.output import format_time, join_words, plural, printable, shell_quote
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import is_temporary_file
from pmxcfs.tools.check import ACCEPTABLE, Finding
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import FileChange, Plan, node_of, unit_at, units_changed_by
from pmxcfs.tools.planner.undo_reasons import Remedy, UndoReason
from pmxcfs.tools.settling.substitutes import last_intact
from pmxcfs.tools.timeline.authors import by_author, gap_period, other_node
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, EMPTY, BeforeRevision, ToRevision
from pmxcfs.tools.undo.commands import INDENT, SHOWN_MAX, Commands, offer
from pmxcfs.tools.undo.proposals.cases import before_remnant, needs_no_force, related_path
from pmxcfs.tools.undo.proposals.check_input import DUPLICATES
from pmxcfs.tools.undo.proposals.differences import Difference, Facts, Request, find_differences
from pmxcfs.tools.undo.proposals.plan import override_for, path_of, plan_undo, refusals_in
from pmxcfs.tools.wording import table
from pmxcfs.tools.wording import text as wording

SEPARATE_MAX: Final = 3
"""If more paths than this are left for the same reasons, they share one explanation and command."""

_PURPOSE_OF_OVERRIDE: Final[dict[Enum, Remedy]] = {
    UndoReason.IS_NEW: Remedy.REMOVE,
    UndoReason.SWAP_FILE: Remedy.INCLUDE,
    UndoReason.STATE_UNKNOWN: Remedy.RESTORE_NEAREST,
    UndoReason.GUEST_LEFT: Remedy.RESTORE_ON_PRESENT_NODE,
}


class PlanReport:
    """Prints the plan for one request."""

    def __init__(self, facts: Facts, request: Request, commands: Commands) -> None:
        self._facts = facts
        self._request = request
        self._commands = commands
        self._differences = find_differences(facts, request)

    def show(self, plan: Plan) -> None:
        """Print the table, the effects, the warnings, and then why paths are left."""
        rows = table.rows_of(plan.changes, self._source_of, self._staying(plan))
        if rows:
            echo("\n".join(table.table_lines(rows)))
        _say(each for each in plan.of_kind(Kind.EFFECT) if each.reason not in table.IN_TABLE)
        _say([*plan.of_kind(Kind.WARNING), *plan.of_kind(Kind.UNCHECKED), *plan.of_kind(Kind.NOTE)])
        refusals = refusals_in(plan)
        if len(self._differences) == 1 and not refusals and not plan.of_kind(Kind.WARNING):
            self._offer_skipped_revision(*self._differences.values())
        for count, group in enumerate(_with_same_reasons(refusals.values())):
            self._show_refusals(group, is_planned=count < SHOWN_MAX)
        self._list_short_lived_files()

    # Changes

    def _source_of(self, _unit: object, change: FileChange) -> tuple[str, ...]:
        """Name the oldest change that is undone. A long plan stays readable without that."""
        if len(self._differences) > table.DETAILED_ROWS_MAX or change.path not in self._differences:
            return ("history",)
        first = self._differences[change.path].goal.undone[0].revision
        return (f"before {format_time(first.time_ms / 1000)}", by_author(first))

    def _staying(self, plan: Plan) -> dict[int | bytes | EntryName, FileChange | None]:
        """Return the units that a plan leaves out, with what the undo would have changed."""
        staying: dict[int | bytes | EntryName, FileChange | None] = {}
        for path in dict.fromkeys(map(path_of, plan.failures)):
            difference = self._differences[path]
            if difference.content is None:
                staying[unit_at(path)] = None
            else:
                staying |= units_changed_by(difference.change)
        return staying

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
            skipped = next(x.after for x in undone if x.revision.number == between[-1])
            texts = [difference.content or b"", self._facts.timeline.text_of(skipped)]
            is_remnant = kind_of(path).module and last_intact(path, texts) == 0
            if not is_remnant and self._works(latest):
                offer("to restore the latest skipped revision instead", self._commands.undo(latest))

    def _offer_intact_revision(self, difference: Difference) -> None:
        if accident := before_remnant(difference, self._facts):
            request = Request(BeforeRevision(accident.number), [difference.path])
            forced = replace(request, is_forced=True)  # for a snapshot that was removed by hand
            if works := next(filter(self._works, (request, forced)), None):
                _offer(Remedy.RESTORE_INTACT, self._commands.undo(works))

    def _works(self, request: Request) -> bool:
        """Whether a request changes something, leaves nothing out, and forces no real harm."""
        plan = plan_undo(self._facts, request)
        harm = (x.reason for x in plan.of_kind(Kind.WARNING) if not needs_no_force(x.reason))
        return bool(plan.changes) and not plan.failures and {*harm} <= {Finding.ASSET_UNCONFIRMED}

    def _name(self, path: bytes) -> str:
        difference = self._differences[path]
        is_directory = DIRECTORY in (difference.goal.state, difference.present)
        return printable(path) + ("/" if is_directory else "")

    # Refusals

    def _show_refusals(self, group: Sequence[Sequence[Decision]], *, is_planned: bool) -> None:
        """Print paths that are left for the same reasons, and one suggestion for all of them.

        Finding the command that overrides a refusal takes several plans, hence ``is_planned``.
        """
        verb = "skip" if group[0][0].reason is UndoReason.SWAP_FILE else "leave"
        for reasons in group:
            if reasons is group[0]:
                text = "; ".join(_lines(reasons))
            else:
                details = [detail for each in reasons for detail in each.details]
                text = "for the same reason" + (f" ({wording.listed(details)})" if details else "")
            echo(f"{verb:<8} {self._name(path_of(reasons[0]))}: {printable(os.fsencode(text))}")
        refusals = [each for reasons in group for each in reasons]
        difference = self._differences[path_of(refusals[0])]
        gap = difference.goal.gap
        if gap is not None and len(group) == 1:
            advice = (
                Remedy.GAP_ON_THIS_NODE if self._facts.has_other_nodes else Remedy.GAP_IN_HISTORY
            )
            _advise(advice, period=gap_period(gap), node=other_node(gap))
        if any(each.reason is UndoReason.REMNANT for each in refusals):
            for reasons in group[:SHOWN_MAX]:
                self._offer_intact_revision(self._differences[path_of(reasons[0])])
        if any(each.reason is Finding.REFERENCE_BROKEN for each in refusals):
            _advise(Remedy.RESTORE_NEEDS_FIRST)
        if is_planned and (override := override_for(refusals, self._facts, self._request)):
            self._offer_override(override, refusals)
        elif is_planned and (len(group) == 1 or refusals[0].reason is Finding.HA_WITHOUT_GUEST):
            self._offer_alternative(difference, refusals[0])
        else:
            one = replace(self._request, paths=[difference.path], is_forced=False)
            _offer(Remedy.ASK_FOR_ONE_PATH, self._commands.undo(one))

    def _offer_override(self, override: Request, refusals: Sequence[Decision]) -> None:
        """Print the command that undoes refused paths, after any harm that is not yet shown."""
        shown = {each.as_kind(Kind.WARNING) for each in refusals}
        plan = plan_undo(self._facts, override)
        warnings = plan.of_kind(Kind.WARNING)
        reasons = {each.reason for each in warnings}
        # A line that can let two guests write to one disk is never offered for pasting.
        if UndoReason.GUEST_IN_USE in reasons:
            paths = join_words([self._commands.full_path(each) for each in override.paths])
            options = "--exact --force" if override.is_exact else "--force"
            _advise(Remedy.STOP_GUEST_OR_FORCE, paths=paths, options=options)
            return
        if not reasons.isdisjoint(DUPLICATES):
            _advise(Remedy.KEEP_BOTH_GUESTS)
            return
        if Finding.STORAGE_SILENT in reasons:  # the remedy is to bring the storage online
            return
        refused = {path_of(each) for each in refusals}
        side_effects = effects_of(each for each in plan.changes if each.path not in refused)
        for line in _lines([*side_effects, *(each for each in warnings if each not in shown)]):
            echo(f"warning: if you run the next command: {line}")
        purpose = _PURPOSE_OF_OVERRIDE.get(refusals[0].reason, Remedy.FORCE)
        _offer(purpose, self._commands.undo(override), it="them" if len(refused) > 1 else "it")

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
                _offer(Remedy.PRINT_FOR_FREE_VMID, show)
            case Finding.DUPLICATE_IDENTITY | Finding.DUPLICATE_VOLUME:
                show = self._commands.show_before(difference.goal.undone[0].revision, path)
                _offer(Remedy.PRINT_INSTEAD, show)
            case Finding.HA_WITHOUT_GUEST if isinstance(refusal.subject, EntryName):
                _advise(Remedy.RESTORE_GUESTS_FIRST)
            case Finding.HA_WITHOUT_GUEST:
                _advise(Remedy.REMOVE_RESOURCE)
            case UndoReason.CONTENT_NOT_KEPT if self._facts.has_other_nodes:
                history = self._commands.history([path])
                _offer(Remedy.FIND_REVISION_ANYWHERE, history)
            case UndoReason.ONLY_ADVANCES | UndoReason.PART_OF_MOVE | UndoReason.REPLICA_OUTDATED:
                pass
            case _:
                _offer(Remedy.FIND_REVISION, self._commands.history([path]))

    def _offer_guest_move(self, old: bytes, new: bytes) -> None:
        """Print the command that moves a migrated guest back, which an undo never does."""
        _, node, kind, name = old.split(b"/")
        inventory = self._facts.ask(self._facts.present.files, {}).inventory
        volumes = guest_of(self._facts.text_at(new)).attached
        # A migration is always safe, but impossible if the file has moved without its disks.
        if inventory.has_proxmox and all(
            inventory.has(node_of(new), x) is not False for x in volumes
        ):
            tool = "qm" if kind == b"qemu-server" else "pct"
            vmid = name.partition(b".")[0].decode()
            migrate = f"{tool} migrate {vmid} {shell_quote(node)}"
            _offer(Remedy.MIGRATE_BACK, migrate, node=printable(node_of(new).encode()))
        elif objection := self._facts.objection(new):
            _advise(Remedy.STOP_GUEST, objection=objection)
        else:
            directory, source, target = map(
                self._commands.full_path, (old.rpartition(b"/")[0], new, old)
            )
            move = f"mkdir -p {directory} && mv {source} {target}"
            _offer(Remedy.MOVE_BACK, move)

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


def _advise(advice: Remedy, **facts: str) -> None:
    echo(INDENT + advice.value.format(**facts))


def _offer(purpose: Remedy, command: str, **facts: str) -> None:
    offer(purpose.value.format(**facts), command)


def _with_same_reasons(refusals: Iterable[Sequence[Decision]]) -> list[list[Sequence[Decision]]]:
    """Group the refusals of several paths. A group stays together if it is large, or forceable."""
    groups: defaultdict[object, list[Sequence[Decision]]] = defaultdict(list)
    for reasons in refusals:
        groups[tuple((each.reason, _shared_facts(each)) for each in reasons)].append(reasons)
    shown: list[list[Sequence[Decision]]] = []
    for group in groups.values():
        is_forceable = all(each.reason in ACCEPTABLE for each in group[0])
        shown += [group] if is_forceable or len(group) > SEPARATE_MAX else ([x] for x in group)
    return sorted(shown, key=lambda group: path_of(group[0][0]))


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
