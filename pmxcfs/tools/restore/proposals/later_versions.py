"""Settles the versions that a backup gets from the history. The last one may be an accident.

Source: docs/restore-rules.md, "Changes after the backup".
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from pmxcfs.core.pve.files import LOGIN_SECRETS, SDN_LOCK
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.tools.check import Ask, Finding
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import (
    Consent,
    FileChange,
    Files,
    NextStep,
    Plan,
    files_after,
    node_of,
    places_of,
    unit_at,
)
from pmxcfs.tools.settling.settle import Draft, Proposal, settle
from pmxcfs.tools.settling.substitutes import EARLIER_MAX, begins_anew, last_intact
from pmxcfs.tools.timeline.recorded import Timeline, Transition

Later = dict[bytes, list[Transition]]
"""The changes of each file after the backup."""

_Unit = Proposal[list[FileChange]]
"""A file, or a guest with its old and its new path."""


class _Replaced(NamedTuple):
    """A text that a file had, and the revision that has replaced it."""

    text: bytes
    number: int


def settle_later_versions(
    backup: Files, latest: Files, later: Later, timeline: Timeline, ask: Ask
) -> Plan:
    """Plan the changes from a backup to the latest files, without those that look like accidents.

    For each unit that stays, the next steps propose its earlier revisions, the newest first.
    """
    units = _units(backup, latest)
    pasts = {path: _replaced_texts(own, timeline) for path, own in later.items()}
    intact = {path: _intact(path, past, latest.get(path)) for path, past in pasts.items()}
    for unit in units:
        if unit.path in LOGIN_SECRETS:  # a deleted user takes any number of their lines along
            continue
        if unit.path in latest and intact[unit.path] < len(pasts[unit.path]):
            unit.reject(Kind.IMPOSSIBLE.of(unit.subject, Reason.LAST_IS_REMNANT))

    def changes() -> list[FileChange]:
        own = (change for unit in units for change in unit.version or ())
        return sorted(own, key=lambda each: (each.after is not None, each.path))

    if not units:
        return Plan()
    result = files_after(backup, changes())
    # No task holds a lock in a tree that is not served yet.
    context = replace(ask(result, result), origin=latest, is_newer=True)
    context = replace(context, is_out_of_reach=lambda _node: False)
    unlocked = {path: text for path, text in backup.items() if path != SDN_LOCK}
    is_accepted = partial(_may_be_intended, backup, latest, context.inventory)
    plan = Plan(settle(unlocked, units, lambda: Draft(changes(), context), is_accepted).changes)
    for unit in (each for each in units if each.version is None):
        plan.decisions += unit.objections
        plan.decisions.append(Kind.IMPOSSIBLE.of(unit.subject, Reason.NOT_ROLLED_FORWARD))
        candidates = pasts[unit.path][: intact[unit.path] + 1]
        plan.next_steps += _undos(unit.path, candidates, backup.get(unit.path))
    return plan


def _units(backup: Files, latest: Files) -> list[_Unit]:
    """Return the units that differ. A guest's path is its new one."""
    changes: dict[int | bytes, list[FileChange]] = {}
    for path in sorted(backup.keys() | latest.keys(), key=lambda path: (path in latest, path)):
        if backup.get(path) != latest.get(path):
            change = FileChange(path, backup.get(path), latest.get(path))
            changes.setdefault(unit_at(path), []).append(change)
    return [Proposal(unit, own[-1].path, own) for unit, own in changes.items()]


def _replaced_texts(changes: Sequence[Transition], timeline: Timeline) -> list[_Replaced]:
    """Return the known earlier texts of a file since it was last created, oldest first."""
    texts: list[_Replaced] = []
    for at, each in enumerate(changes):
        if begins_anew(timeline, changes, at):
            texts.clear()
        elif text := timeline.text_of(each.before):
            texts.append(_Replaced(text, each.revision.number))
    return texts


def _intact(path: bytes, past: Sequence[_Replaced], latest: bytes | None) -> int:
    """Return the index of the newest text that is no remnant. The latest one follows the past."""
    return last_intact(path, [*(each.text for each in past), *([] if latest is None else [latest])])


def _may_be_intended(backup: Files, latest: Files, inventory: Inventory, harm: Decision) -> bool:
    """Proxmox VE itself leaves references behind. If they are damage, a later check reports it."""
    if harm.reason is Finding.ASSET_LOST and isinstance(harm.subject, int):
        old_path = places_of(backup)[harm.subject]
        old = guest_of(backup[old_path])
        path = places_of(latest).get(harm.subject)
        slots = {"unused"}
        if path:  # a disk that was switched to another one is not lost
            added = guest_of(latest[path]).assets - old.assets
            slots |= {each.slot for each in added if inventory.has(node_of(path), each.name)}
        # Proxmox VE detaches a volume without an owner, such as a LUN, by removing its line.
        owned = {x for x in harm.details if inventory.volume(node_of(old_path), x).vmid}
        return owned <= {each.name for each in old.assets if each.slot in slots}
    return harm.reason not in (Finding.REJECTED, Finding.MASKED)


def _undos(path: bytes, past: Sequence[_Replaced], in_backup: bytes | None) -> Iterator[NextStep]:
    for each in [*reversed(past)][:EARLIER_MAX]:
        if each.text == in_backup:
            return
        yield NextStep(Consent(undo_before=each.number), (path,))
