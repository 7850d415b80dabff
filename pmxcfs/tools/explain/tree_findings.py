"""Diagnoses the damage in the files of /etc/pve: as it is now, or as the last backup found it."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from pmxcfs.core.advice import MANUAL_DIR, Advice
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.terminal.output import format_time, plural
from pmxcfs.tools.explain.facts import DamagedUnit, Facts

SHOWN_MAX: Final = 20

INDEPENDENT_CODES: Final = ("damaged", "invalid-file", "guest-locked")
"""The findings that each have a repair of their own, which can be made in any order."""

_RENEW: Final = f'see "A key or certificate is damaged" in {MANUAL_DIR}/troubleshooting.md'
_BY_HAND: Final = {
    "invalid": "Proxmox VE ignores such a line or entry, and may delete it when it next saves the "
    "file. Correct it with an editor",
    "volume_missing": "restore the guest from its vzdump backup, or detach the disk",
    "cannot_start": "define or enable what it needs, or change the guest",
    "reference_broken": "define what it needs, or change the entry",
    "ha_without_guest": "restore the guest, or remove the resource with ha-manager remove",
    "rules_conflict": "remove the guest from one of the rules",
    "empty": "restore the guest from its vzdump backup, or remove the file",
    "key_missing": _RENEW,
    "key_unreadable": _RENEW,
    "key_mismatch": _RENEW,
}
"""What to do if no earlier version repairs the damage."""


def damaged_units(facts: Facts) -> Iterator[Advice]:
    """Report each damage with its last change and its repair. The effects of one cause share it."""
    groups: defaultdict[tuple[str, str, str], list[DamagedUnit]] = defaultdict(list)
    reported = {*map(str, facts.guests.missing)}  # as guests without a configuration
    for each in facts.tree.damage:
        if each.cause not in reported:
            groups[each.cause, each.reason, each.fix].append(each)
    for group in [*groups.values()][:SHOWN_MAX]:
        yield _advice(group)
    if rest := [each.unit for group in [*groups.values()][SHOWN_MAX:] for each in group]:
        units = [*dict.fromkeys(rest)]
        sentence = f"there is more damage, in {abbreviate_names(units, 5 * SHOWN_MAX)}"
        yield Advice("damaged", sentence, ("explain --json lists all damage, with its repairs",))


def _advice(group: Sequence[DamagedUnit]) -> Advice:
    first = group[0]
    details = [*first.evidence[:SHOWN_MAX]]
    if len(first.evidence) > SHOWN_MAX:
        details.append(f"and {len(first.evidence) - SHOWN_MAX} more")
    if others := [*dict.fromkeys(each.unit for each in group if each.unit != first.unit)]:
        details.append(f"the same cause affects {abbreviate_names(others, 5 * SHOWN_MAX)} too")
    if first.last_change:
        details.append(f"last change of {first.cause}: {first.last_change}")
    if first.reason == "stale_lock":
        details.append(
            "its task has failed or was killed, and may have left a snapshot or a disk unfinished: "
            "read the guest's task history"
        )
        return Advice("guest-locked", first.sentence, tuple(details), fix=first.fix)
    if first.fix and first.later_changes:
        details.append(
            f"the damage is older than that change, so the command also reverts "
            f"{plural(first.later_changes, 'later change')}: read its plan"
        )
    if not first.fix:
        remedy = _BY_HAND.get(first.reason, "correct it with an editor")
        details.append(f"no earlier version was found that repairs it: {remedy}")
    elif first.reason.startswith("key_") and first.unit.startswith("nodes/"):
        details.append("afterwards, restart pveproxy on that node")
    if first.reason == "invalid":
        return Advice("invalid-file", first.sentence, tuple(details), fix=first.fix)
    return Advice("damaged", first.sentence, tuple(details), fix=first.fix)


def found_by_backup(facts: Facts) -> Iterator[Advice]:
    """Report the damage that the last backup has found, unless it has just been looked for."""
    tree = facts.tree
    present = {(each.unit, each.reason) for each in tree.damage}
    damage = [
        each
        for each in facts.status.get("backup_damage", ())
        if (each["unit"], each["reason"]) not in present
        if not tree.is_checked or each["reason"] in tree.undecided
    ]
    if damage:
        newest = max(damage, key=lambda each: each["since_s"])
        more = f", and {plural(len(damage) - 1, 'more finding')}" if len(damage) > 1 else ""
        yield Advice(
            "backup-damage",
            f"the backup of {format_time(newest['since_s'])} found damage: "
            f"{newest['sentence']}{more}",
            ("this is reported until a backup no longer finds it",),
            ("pmxcfs-ctl explain",),
        )


def repaired_since_backup(facts: Facts) -> Iterator[Advice]:
    """Say how to end the alert about damage that is gone."""
    tree = facts.tree
    recorded = facts.status.get("backup_damage", ())
    if recorded and tree.is_checked and not tree.damage and not any(found_by_backup(facts)):
        yield Advice(
            "backup-damage-repaired",
            "the damage that the last backup found is gone, but status reports it until the next "
            "backup",
            fix="pmxcfs-ctl backup",
        )


def warnings(facts: Facts) -> Iterator[Advice]:
    """Report the lines that Proxmox VE uses despite a warning, and parsers without an answer."""
    if lines := facts.tree.warnings:
        more = [f"and {len(lines) - SHOWN_MAX} more"] if len(lines) > SHOWN_MAX else []
        sentence = f"Proxmox VE warns about {plural(len(lines), 'line')}, but ignores no setting"
        yield Advice("file-warning", sentence, (*lines[:SHOWN_MAX], *more))
    if facts.tree.has_no_answer:
        yield Advice(
            "files-not-checked",
            "not checked: whether Proxmox VE can parse the files in /etc/pve",
            ("the mount or Proxmox's Perl modules gave no answer",),
        )
