"""Checks the files of /etc/pve, and looks for the earlier version that repairs each damage."""

import os
import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check.present import Damage, Harm, Unit
from pmxcfs.tools.explain.facts import DamagedUnit, Facts, TreeFacts
from pmxcfs.tools.system.c_daemon.probes import unless_stalled
from pmxcfs.tools.system.guest_locks import stale_locks
from pmxcfs.tools.system.mount import read_all
from pmxcfs.tools.system.perl import has_proxmox_modules
from pmxcfs.tools.system.tree_check import TreeCheck
from pmxcfs.tools.system.volumes import VolumeLister
from pmxcfs.tools.wording.text import argument_of, sentence_of

if TYPE_CHECKING:
    from pmxcfs.tools.timeline.lookup import PastVersion

UNITS_MAX: Final = 1000
"""Of how many units the past is looked up."""

VERSIONS_MAX: Final = 10
"""How many earlier versions of a unit are tried as a repair."""

SEARCH_S_MAX = 15.0
"""After this time, no further version is tried."""


def with_stale_locks(facts: Facts) -> Facts:
    """Add the only damage that is quick to find: this node's guests that no task has locked."""
    status = facts.status
    if not (facts.is_writable and os.geteuid() == 0):
        return facts
    locks = stale_locks(Path(status["mountpoint"]), status["node"]) or {}
    damage = [_stale_lock(path, lock) for path, lock in sorted(locks.items())]
    return replace(facts, tree=TreeFacts(damage))


def _stale_lock(path: bytes, lock: str) -> DamagedUnit:
    guest = parse_guest_path(path)
    assert guest is not None
    damage = Damage.of(guest.vmid, Harm.STALE_LOCK, [printable(lock.encode())])
    return _described(damage)._replace(fix=_unlock(path, guest.vmid))


def with_tree_checked(facts: Facts) -> Facts:
    """Add all damage. That needs root and the mount, but no quorum."""
    status = facts.status
    if not (status["mounted"] and (facts.is_writable or has_proxmox_modules())):
        return facts
    if os.geteuid() != 0:
        unchecked = ["the files, which needs root"] if has_proxmox_modules() else []
        return replace(facts, tree=TreeFacts(unchecked=unchecked))
    mountpoint = Path(status["mountpoint"])
    if (snapshot := unless_stalled(read_all, mountpoint)) is None:
        return replace(facts, tree=TreeFacts(has_no_answer=has_proxmox_modules()))
    members = {status["node"], *facts.peer_names}
    volumes = None
    # A node that is read-only may be reset within a minute, so its diagnosis waits for no storage.
    if facts.is_writable:
        volumes = VolumeLister(status["node"], snapshot.files.get(STORAGES, b"")).record(members)
    check = TreeCheck(snapshot.files, volumes, members, status["node"], mountpoint)
    if check.damage and (later := unless_stalled(read_all, mountpoint)):
        check.confirm(later.files)
    warnings = [
        f"{printable(path)}, line {each.line}: {each.reason}"
        for path in sorted(check.warnings)
        for each in check.warnings[path]
    ]
    found = TreeFacts(
        damage=[*_Search(check, facts).damaged_units()],
        warnings=warnings,
        unchecked=[*check.unchecked()],
        has_no_answer=check.has_proxmox and not check.warnings,
        is_checked=True,
        undecided=[each.name.lower() for each in check.undecided],
        abandoned={str(x): sorted(names) for x, names in check.tree.abandoned_volumes().items()},
    )
    return replace(facts, tree=found)


class _Repair(NamedTuple):
    command: str = ""
    later_changes: int = 0


class _Search:
    """Finds the last change and the repair for each damage, in the history and the backups."""

    def __init__(self, check: TreeCheck, facts: Facts) -> None:
        self._check = check
        self._versions: Mapping[Unit, Sequence[PastVersion]] = {}
        self._changes: dict[Unit, str] = {}
        self._repairs: dict[tuple[object, ...], _Repair] = {}
        database = facts.status["database"]
        if check.damage and database["answers"]:
            self._look_up(Path(database["path"]).parent, Path(facts.status["mountpoint"]))
        self._deadline_s = time.monotonic() + SEARCH_S_MAX

    def _look_up(self, state_dir: Path, mountpoint: Path) -> None:
        from pmxcfs.tools.timeline import lookup  # late, since it loads SQLite

        damage = sorted(self._check.damage, key=lambda each: not each.is_certain)
        units = [*dict.fromkeys(cause for each in damage for cause in each.causes)][:UNITS_MAX]
        self._versions = lookup.versions_of(units, state_dir, mountpoint)
        changed = [unit for unit in units if self._versions.get(unit)]
        changes = lookup.last_changes(changed, state_dir, mountpoint) if changed else {}
        self._changes = {unit: change.line for unit, change in changes.items()}
        self._parse_ahead()

    def _parse_ahead(self) -> None:
        """Proxmox's parsers take seconds to load, so let them read all likely repairs at once."""
        texts = {}
        for damage in self._check.damage:
            path = self._check.tree.path_of(damage.unit)
            if damage.harm is Harm.INVALID and (earlier := self._earlier(damage.unit)):
                texts[path] = earlier[0].text
        if texts and self._check.context.read:
            self._check.context.read(texts)

    def damaged_units(self) -> Iterator[DamagedUnit]:
        """Yield the damage that is certain, or that an earlier version repairs."""
        for damage in self._check.damage:
            cause, repair = self._cause_and_repair(damage)
            if repair.command or damage.is_certain:
                yield _described(damage)._replace(
                    cause=argument_of(cause),
                    last_change=self._changes.get(cause, ""),
                    fix=repair.command,
                    later_changes=repair.later_changes,
                )

    def _cause_and_repair(self, damage: Damage) -> tuple[Unit, _Repair]:
        if damage.harm is Harm.STALE_LOCK and isinstance(damage.unit, int):
            return damage.unit, _Repair(_unlock(self._check.tree.path_of(damage.unit), damage.unit))
        for cause in damage.causes:
            # What brings a storage back for one guest does so for all.
            key = (cause, damage.harm, damage.decision.details)
            if key not in self._repairs:
                self._repairs[key] = self._repair(damage, cause)
            if self._repairs[key].command:
                return cause, self._repairs[key]
        changed = (each for each in damage.causes if each in self._changes)
        return next(changed, damage.causes[0]), _Repair()

    def _earlier(self, unit: Unit) -> list["PastVersion"]:
        present = self._check.tree.text_of(unit)
        return [each for each in self._versions.get(unit, ()) if each.text not in (present, b"")]

    def _repair(self, damage: Damage, cause: Unit) -> _Repair:
        for later_changes, version in enumerate(self._earlier(cause)[:VERSIONS_MAX]):
            if time.monotonic() > self._deadline_s:
                break
            if self._check.tree.is_repaired_by(damage, cause, version.path, version.text):
                return _Repair(_command_for(version, argument_of(cause)), later_changes)
        return _Repair()


def _described(damage: Damage) -> DamagedUnit:
    unit = argument_of(damage.unit)
    evidence = damage.decision.details if damage.harm is Harm.INVALID else ()
    sentence = sentence_of(damage.decision)
    return DamagedUnit(unit, damage.harm.name.lower(), sentence, evidence, cause=unit)


def _unlock(path: bytes, vmid: int) -> str:
    return f"{'qm' if b'/qemu-server/' in path else 'pct'} unlock {vmid}"


def _command_for(version: "PastVersion", unit: str) -> str:
    if unit.startswith("-"):  # it would be taken for an option
        return ""
    if version.before is not None:
        return shlex.join(["pmxcfs-ctl", "undo", "--before", str(version.before), unit])
    if version.revision is not None:
        return shlex.join(["pmxcfs-ctl", "undo", "--to", str(version.revision), unit])
    if version.archive is not None:
        return shlex.join(["pmxcfs-ctl", "restore", str(version.archive), unit])
    return ""
