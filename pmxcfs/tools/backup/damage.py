"""Checks the tree that a backup has saved, and records its damage."""

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.damage_record import RecordedDamage, load_damage, save_damage
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, host_name
from pmxcfs.core.pve.answers import RecordedVolumes
from pmxcfs.core.pve.needs import Configuration
from pmxcfs.core.terminal.output import notes
from pmxcfs.tools.check.present import Damage, Unit
from pmxcfs.tools.offline.catalog import Archive
from pmxcfs.tools.offline.contents import read_contents
from pmxcfs.tools.offline.snapshots import private_copy
from pmxcfs.tools.planner.decisions import EntryName
from pmxcfs.tools.planner.plan import Files
from pmxcfs.tools.system.tree_check import TreeCheck
from pmxcfs.tools.wording.text import argument_of, sentence_of

SEARCHES_MAX = 20
"""For how many findings the previous archive is tried as a repair. Each try checks the tree."""


def check_saved_tree(
    files: Files,
    volumes: RecordedVolumes | None,
    members: Collection[str],
    earlier: Sequence[Archive],
    state_dir: Path,
) -> list[RecordedDamage]:
    """Record and return the damage. If that fails, the earlier record stays."""
    recorded = load_damage(state_dir)
    try:
        check = TreeCheck(files, volumes, members, host_name(), MOUNTPOINT)
        if check.damage:
            with private_copy(state_dir / DATABASE_NAME) as copy:
                check.confirm(read_contents(copy).files)
        damage = _to_record(check, earlier, recorded)
        save_damage(state_dir, damage)
    except Exception as error:  # the archive is written, and no file in it may fail its upload
        notes.print(f"warning: the saved files could not be checked: {error!r}")
        return recorded
    return damage


def identity_of(damage: RecordedDamage) -> tuple[str, str]:
    """Return what is equal if two backups find the same damage."""
    return damage["unit"], damage["reason"]


def _to_record(
    check: TreeCheck, earlier: Sequence[Archive], recorded: Sequence[RecordedDamage]
) -> list[RecordedDamage]:
    """Return the present damage. What was recorded only ends once a check shows that it is gone."""
    known = {identity_of(each): each for each in recorded}
    previous = _PreviousArchive(check, earlier)
    found: dict[tuple[str, str], RecordedDamage] = {}
    for damage in check.damage:
        key = unit, reason = argument_of(damage.unit), damage.harm.name.lower()
        sentence = sentence_of(damage.decision)
        if key in known:
            found[key] = known[key] | {"sentence": sentence}
        elif (last_good := previous.name_if_it_repairs(damage)) or damage.is_certain:
            found[key] = RecordedDamage(
                unit=unit,
                reason=reason,
                sentence=sentence,
                since_s=int(time.time()),
                last_good=last_good,
            )
    undecided = {each.name.lower() for each in check.undecided}
    return [*({key: x for key, x in known.items() if x["reason"] in undecided} | found).values()]


class _PreviousArchive:
    def __init__(self, check: TreeCheck, earlier: Sequence[Archive]) -> None:
        self._check = check
        self._archive = next((each for each in reversed(earlier) if each.is_own), None)
        self._searches = 0

    def name_if_it_repairs(self, damage: Damage) -> str:
        for cause in damage.causes:
            for path, text in self._version_of(cause):
                if self._searches < SEARCHES_MAX and self._archive is not None:
                    self._searches += 1
                    if self._check.tree.is_repaired_by(damage, cause, path, text):
                        return self._archive.name
        return ""

    @cached_property
    def _tree(self) -> Configuration:
        with suppress(StorageError):
            return Configuration(self._archive.read().files if self._archive else {})
        return Configuration({})

    def _version_of(self, unit: Unit) -> Iterator[tuple[bytes, bytes]]:
        if isinstance(unit, EntryName):
            path, text = unit.path, self._tree.entries(unit.path).get(unit.name)
        else:
            path = self._tree.places.get(unit, b"") if isinstance(unit, int) else unit
            text = self._tree.files.get(path)
        if text:
            yield path, text
