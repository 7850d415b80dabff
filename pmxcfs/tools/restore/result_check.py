"""Checks the result of a host's restore or of a revert, and proves the commands that repair it.

Source: docs/restore-rules.md, "Damage that remains".
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf

from pmxcfs.core.options import MOUNTPOINT
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.tools.check import Ask
from pmxcfs.tools.check.inventory import Inventory, storage_of
from pmxcfs.tools.check.present import Damage, Harm, Unit
from pmxcfs.tools.planner.decisions import EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import (
    Consent,
    Files,
    NextStep,
    Plan,
    members_of,
    node_of,
    places_of,
    unit_at,
)
from pmxcfs.tools.restore import observing
from pmxcfs.tools.restore.file_restore import confirmed
from pmxcfs.tools.restore.proposals.installations import ThisHost
from pmxcfs.tools.settling.consents import COMMANDS_MAX, smallest_consents
from pmxcfs.tools.settling.remaining import Repair, Result
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.timeline import lookup
from pmxcfs.tools.timeline.recorded import BeforeRevision
from pmxcfs.tools.undo.proposals.differences import Facts, Request
from pmxcfs.tools.undo.proposals.plan import plan_undo
from pmxcfs.tools.wording.text import sentence_of


def add_remaining_damage(
    plan: Plan, result: ThisHost, paths: Collection[bytes], ask: Ask, until_ms: float = inf
) -> None:
    """Give a plan a failure for each damage in its result, and keep the next steps that work.

    Args:
        plan: its next steps are proposals, and are replaced by the proven ones.
        result: this host as the plan leaves it.
        paths: the files that the plan is responsible for.
        ask: gives the check the answers of Proxmox VE.
        until_ms: the time of the restored state. That it lacks something newer is no damage.
    """
    files = result.snapshot.files
    context = replace(ask(files, files), members=members_of(files) or {result.name})

    def versions_of(units: Collection[Unit]) -> Mapping[Unit, Sequence[lookup.PastVersion]]:
        known = lookup.versions_of(units).items()
        return {unit: [x for x in own if x.time_ms <= until_ms] for unit, own in known}

    requested = {*map(unit_at, paths)}

    def is_requested(unit: Unit) -> bool:
        return (unit.path if isinstance(unit, EntryName) else unit) in requested

    failed = {each.subject for each in plan.failures}

    def is_stated(damage: Damage) -> bool:
        return damage.unit in failed

    checked = Result(files, files, context, versions_of)
    repairs: list[Repair] = []
    in_use: set[bytes] | None = None
    for damage, repair in checked.damage_of({*paths}, is_requested, is_stated):
        if damage.harm is Harm.VOLUME_MISSING and repair is None:
            in_use = _storages_with_disks(files, context.inventory) if in_use is None else in_use
            if in_use.isdisjoint(map(storage_of, damage.decision.details)):
                continue
        details = [sentence_of(damage.decision)]
        plan.decisions.append(Kind.IMPOSSIBLE.of(damage.unit, Reason.DAMAGED_AFTERWARDS, details))
        if repair and repair not in repairs:
            repairs.append(repair)
    undos = _proven_undos([*plan.next_steps, *_undos_for(repairs)], result, ask)
    undone = {path for step in undos for path in step.names}
    others = [x for x in repairs if x.version.archive and x.version.path not in undone]
    restores = (NextStep(Consent(backup=str(x.version.archive)), (x.cause,)) for x in others)
    mount = Mount(MOUNTPOINT)
    plan.next_steps = undos + [confirmed(x, result, mount) for x in [*restores][:COMMANDS_MAX]]


def _storages_with_disks(files: Files, inventory: Inventory) -> set[bytes]:
    """A storage without any disk of the guests is new, as after the loss of the boot disk.

    The plan warns of that. The files are right, and the disks come from other backups.
    """
    return {
        storage_of(volume)
        for path in places_of(files).values()
        if node_of(path) == inventory.node
        for volume in guest_of(files[path]).attached
        if inventory.has(inventory.node, volume)
    }


def _undos_for(repairs: Sequence[Repair]) -> Iterator[NextStep]:
    """An undo of a whole file would revert more than the entry that is the cause."""
    for cause, version in repairs:
        if version.before and not isinstance(cause, EntryName):
            yield NextStep(Consent(undo_before=version.before), (version.path,))


def _proven_undos(proposals: Sequence[NextStep], result: ThisHost, ask: Ask) -> list[NextStep]:
    """Return the first undo for each file that the planner carries out."""
    ladders: defaultdict[bytes, list[Consent]] = defaultdict(list)
    for consent, (path,) in proposals:
        assert isinstance(path, bytes)
        ladders[path].append(consent)
    if not ladders:
        return []
    with observing.recorded_history() as timeline:
        if timeline is None:
            return []
        facts = Facts(timeline, result.snapshot, ask=ask, planned=frozenset(timeline.paths))

        def given_with(consent: Consent, paths: Sequence[bytes]) -> list[bytes]:
            undo = plan_undo(facts, Request(BeforeRevision(consent.undo_before), paths))
            return [] if undo.failures else [change.path for change in undo.changes]

        proven = smallest_consents(ladders.items(), given_with)
    return [NextStep(consent, tuple(paths)) for consent, paths in proven.items()]
