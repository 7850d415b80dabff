"""Prints what is still damaged or incomplete in the files of an undo afterwards, and its repair."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from typer import echo

from pmxcfs.core.pve.entries import entries_of, guests_of
from pmxcfs.core.pve.files import HA_RESOURCES, HA_RULES
from pmxcfs.tools.check.present import Damage, Unit
from pmxcfs.tools.check.references import rules_without
from pmxcfs.tools.planner.decisions import EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import Plan, unit_at, units_changed_by
from pmxcfs.tools.planner.undo_reasons import Remedy, UndoReason
from pmxcfs.tools.settling.remaining import Result, VersionsOf
from pmxcfs.tools.timeline.recorded import BeforeRevision
from pmxcfs.tools.undo.commands import SHOWN_MAX, Commands, offer
from pmxcfs.tools.undo.proposals.cases import needs_no_force
from pmxcfs.tools.undo.proposals.companions import first_change_since, removals_of
from pmxcfs.tools.undo.proposals.differences import Facts, Request, find_differences
from pmxcfs.tools.undo.proposals.parts import Part
from pmxcfs.tools.undo.proposals.plan import path_of, plan_undo
from pmxcfs.tools.wording.text import sentence_of, text_of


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
    later = _afterwards(plan, facts)
    for damage, _ in found:
        echo(f"damaged afterwards: {sentence_of(damage.decision)}")
    for repair in dict.fromkeys(repair for _, repair in found):
        if repair and repair.version.before is not None:
            entries = [repair.cause.name] if isinstance(repair.cause, EntryName) else []
            if _offer_undo(repair.version.before, {repair.version.path: entries}, later, commands):
                continue
        offer(Remedy.FIND_REPAIR.value, "pmxcfs-ctl explain")
    return bool(found)


def report_missing_companions(
    plan: Plan, facts: Facts, request: Request, commands: Commands
) -> bool:
    """Return whether an entry returns without its secret, or an HA resource without its rules."""
    is_incomplete = any(each.reason is UndoReason.SECRET_NOT_KEPT for each in plan.decisions)
    change = next((each for each in plan.changes if each.path == HA_RESOURCES), None)
    if change is None or HA_RULES in map(path_of, plan.failures):
        return is_incomplete
    timeline, later = facts.timeline, _afterwards(plan, facts)
    removals = removals_of(change, find_differences(facts, request)[HA_RESOURCES], timeline)
    is_requested = request.covers(HA_RULES) and HA_RULES not in facts.parts
    goals = timeline.goals([HA_RULES], request.target) if is_requested else []
    undone = {each for goal in goals for each in goal.undone}
    resources = defaultdict(set)
    for name, removal in removals.items():
        of_rules = first_change_since(removal, HA_RULES, timeline)
        if of_rules and of_rules.action == removal.action and of_rules not in undone:
            resources[of_rules].add(name)
    for of_rules, names in resources.items():
        old = timeline.text_of(of_rules.before)
        if rules := rules_without(names, old, later.text_at(HA_RULES)):
            is_incomplete = True
            missing = (Kind.WARNING.of(EntryName(HA_RULES, x), Reason.RULE_MISSING) for x in rules)
            echo("\n".join(text_of(missing)))
            parts = {HA_RULES: rules}
            if others := _missing_resources(rules, old, later.text_at(HA_RESOURCES)):
                parts[HA_RESOURCES] = others
            if not _offer_undo(of_rules.revision.number, parts, later, commands):
                offer(Remedy.EDIT_RULES.value, "pmxcfs-ctl history ha/rules.cfg")
    return is_incomplete


def _missing_resources(rules: Sequence[bytes], old: bytes, resources: bytes) -> list[bytes]:
    """A rule only returns together with all its resources."""
    texts = entries_of(HA_RULES, old)
    needed = {b"%d" % vmid for name in rules for vmid in guests_of(HA_RULES, name, texts[name])}
    return sorted(needed - entries_of(HA_RESOURCES, resources).keys())


def _afterwards(plan: Plan, facts: Facts) -> Facts:
    planned = frozenset(each.path for each in plan.changes)
    return replace(facts, present=facts.present.after(plan.changes), planned=planned, parts={})


def _offer_undo(
    before: int, entries: Mapping[bytes, Sequence[bytes]], facts: Facts, commands: Commands
) -> bool:
    """Print the undo of these entries of each file, or else of the whole file, if that works."""
    facts = replace(facts, parts={path: Part(own) for path, own in entries.items() if own})
    request = Request(BeforeRevision(before), sorted(entries))
    plan = plan_undo(facts, request)
    if works := bool(plan.changes) and not plan.failures:
        offer(Remedy.REPAIR.value, commands.with_facts(facts).undo(request))
    return works
