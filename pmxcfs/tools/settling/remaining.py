"""Finds what ``explain`` would call damaged after a plan, and the version that repairs it."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from pmxcfs.tools.check import Context
from pmxcfs.tools.check.present import Damage, Evidence, Harm, PresentTree, Unit
from pmxcfs.tools.planner.plan import Files
from pmxcfs.tools.settling.substitutes import EARLIER_MAX

if TYPE_CHECKING:
    from pmxcfs.tools.timeline.lookup import PastVersion

VersionsOf = Callable[[Collection[Unit]], Mapping[Unit, Sequence["PastVersion"]]]
"""Returns the versions of some units in the history and in the backups, newest first."""

FILES_MAX: Final = 200_000
"""Each version is tried on the whole tree. The search ends once it has seen this many files."""

UNITS_MAX: Final = 200
"""Of how many units the past is looked up."""


class Repair(NamedTuple):
    """The version of a unit that ends a damage."""

    cause: Unit
    version: "PastVersion"


class Result:
    """The ``files`` that a plan makes of the ``present`` ones."""

    def __init__(
        self, present: Files, files: Files, context: Context, versions_of: VersionsOf
    ) -> None:
        self._context = replace(context.after(present, files), is_single_file=False)
        self._versions_of = versions_of
        self._tries_left = max(FILES_MAX // (len(files) + 1), EARLIER_MAX)
        self._repairs: dict[tuple[object, ...], Repair | None] = {}
        self._found: list[Damage] = []
        evidence = Evidence(self._context, context.public_key)
        if context.inventory_of:
            evidence = replace(evidence, inventory_of=context.inventory_of)
        self.tree = PresentTree(files, evidence)

    def damage_of(
        self,
        paths: Collection[bytes],
        is_requested: Callable[[Unit], bool],
        is_known: Callable[[Damage], bool],
    ) -> Iterator[tuple[Damage, Repair | None]]:
        """Yield the damage that the requested units in some files have, or cause.

        As in ``explain``, uncertain damage only counts if an earlier version repairs it. Without
        Proxmox VE, none is certain.
        """
        found = (each for each in self.tree.damage_in(paths) if not is_known(each))
        concerning = (x for x in found if any(map(is_requested, (x.unit, *x.causes))))
        self._found = sorted(concerning, key=lambda each: not each.is_certain)
        for each in self._found:
            repair = next(filter(None, (self._repair(each, x) for x in each.causes)), None)
            is_certain = each.is_certain and self._context.inventory.has_proxmox
            is_own = is_requested(each.unit) and bool(is_certain or repair)
            if is_own or (repair and is_requested(repair.cause)):
                yield each, repair

    @cached_property
    def _earlier(self) -> Mapping[Unit, Sequence["PastVersion"]]:
        causes = dict.fromkeys(cause for each in self._found for cause in each.causes)
        earlier = {
            unit: [x for x in own if x.text not in (self.tree.text_of(unit), b"")][:EARLIER_MAX]
            for unit, own in self._versions_of([*islice(causes, UNITS_MAX)]).items()
        }
        invalid = (x.unit for x in self._found if x.harm is Harm.INVALID and earlier.get(x.unit))
        texts = {self.tree.path_of(unit): earlier[unit][0].text for unit in invalid}
        if texts and self._context.read:  # the parsers take seconds to load
            self._context.read(texts)
        return earlier

    def _repair(self, damage: Damage, cause: Unit) -> Repair | None:
        """What brings a storage back for one guest does so for all."""
        key = (cause, damage.harm, damage.decision.details)
        if key not in self._repairs:
            self._repairs[key] = None
            for version in self._earlier.get(cause, ())[: self._tries_left]:
                self._tries_left -= 1
                if self.tree.is_repaired_by(damage, cause, version.path, version.text):
                    self._repairs[key] = Repair(cause, version)
                    break
        return self._repairs[key]
