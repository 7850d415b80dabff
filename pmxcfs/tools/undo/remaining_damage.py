"""Prints what ``explain`` would call damaged in the files of an undo afterwards, and its repair."""

from dataclasses import replace

from typer import echo

from pmxcfs.tools.check.present import Damage, Unit
from pmxcfs.tools.planner.decisions import EntryName, Kind
from pmxcfs.tools.planner.plan import Plan, unit_at, units_changed_by
from pmxcfs.tools.planner.undo_reasons import Remedy
from pmxcfs.tools.settling.remaining import Repair, Result, VersionsOf
from pmxcfs.tools.timeline.recorded import BeforeRevision
from pmxcfs.tools.undo.commands import SHOWN_MAX, Commands, offer
from pmxcfs.tools.undo.proposals.cases import needs_no_force
from pmxcfs.tools.undo.proposals.differences import Facts, Request
from pmxcfs.tools.undo.proposals.plan import path_of, plan_undo
from pmxcfs.tools.wording.text import sentence_of


def report_remaining_damage(
    plan: Plan, facts: Facts, request: Request, commands: Commands, versions_of: VersionsOf
) -> bool:
    """Return whether there is any, in a unit that the undo writes or that was named."""
    after = facts.present.after(plan.changes)
    written = [change for change in plan.changes if isinstance(change.after, bytes)]
    paths = {change.path for change in written} | (request.named & after.files.keys())
    forced = (x for x in plan.of_kind(Kind.WARNING) if not needs_no_force(x.reason))
    stated = {path_of(each) for each in (*plan.failures, *forced)}
    if not (paths := paths - stated):
        return False
    requested = {*map(unit_at, paths), *(x for each in written for x in units_changed_by(each))}
    context = replace(facts.ask(facts.present.files, after.files), members=facts.members)
    result = Result(facts.present.files, after.files, context, versions_of)

    def is_stated(damage: Damage) -> bool:
        return not stated.isdisjoint(map(result.tree.path_of, (damage.unit, *damage.causes)))

    def is_requested(unit: Unit) -> bool:
        return unit in requested

    found = [*result.damage_of(paths, is_requested, is_stated)][:SHOWN_MAX]
    later = replace(facts, present=after, planned=frozenset(x.path for x in plan.changes), parts={})
    for damage, _ in found:
        echo(f"damaged afterwards: {sentence_of(damage.decision)}")
    for repair in dict.fromkeys(repair for _, repair in found):
        if repair and (undo := _undo_for(repair, later)):
            offer(Remedy.REPAIR.value, commands.undo(undo))
        else:
            offer(Remedy.FIND_REPAIR.value, "pmxcfs-ctl explain")
    return bool(found)


def _undo_for(repair: Repair, facts: Facts) -> Request | None:
    """An undo of a whole file would revert more than the entry that is the cause."""
    version = repair.version
    if version.before is None or isinstance(repair.cause, EntryName):
        return None
    request = Request(BeforeRevision(version.before), [version.path])
    plan = plan_undo(facts, request)
    return request if plan.changes and not plan.failures else None
