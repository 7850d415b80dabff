"""Finds what ``explain`` would call damaged in the units that a merge writes."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from pmxcfs.tools.check import Context
from pmxcfs.tools.check.present import Evidence, PresentTree, Unit
from pmxcfs.tools.planner.plan import FileChange, Files, files_after, unit_at, units_changed_by
from pmxcfs.tools.settling.remaining import Result, VersionsOf
from pmxcfs.tools.timeline.lookup import PastVersion


class Aftermath(NamedTuple):
    """The damage after some changes.

    Attributes:
        breaking: the changed units whose present version has none of that damage, with its path.
        damaged: the units with any other damage.
    """

    breaking: dict[Unit, bytes]
    damaged: list[Unit]


def no_versions(_units: Collection[Unit]) -> Mapping[Unit, Sequence[PastVersion]]:
    """A ``VersionsOf`` without a history or backups."""
    return {}


def aftermath_of(
    present: Files, changes: Sequence[FileChange], context: Context, versions_of: VersionsOf
) -> Aftermath:
    """Return the damage that the changed units have afterwards, or cause."""
    before = PresentTree(present, Evidence(context))

    def present_and_earlier(units: Collection[Unit]) -> Mapping[Unit, Sequence[PastVersion]]:
        versions = {unit: [*earlier] for unit, earlier in versions_of(units).items()}
        for unit in units:
            if text := before.text_of(unit):
                versions.setdefault(unit, []).insert(0, PastVersion(before.path_of(unit), text, 0))
        return versions

    paths = {path for each in changes for path in (each.path, each.source) if path}
    changed = {*map(unit_at, paths), *(unit for x in changes for unit in units_changed_by(x))}
    result = Result(present, files_after(present, changes), context, present_and_earlier)
    aftermath = Aftermath({}, [])
    for damage, repair in result.damage_of(paths, changed.__contains__, lambda _: False):
        if repair and repair.version.text == before.text_of(repair.cause):
            aftermath.breaking[repair.cause] = repair.version.path
        else:
            aftermath.damaged.append(damage.unit)
    return aftermath
