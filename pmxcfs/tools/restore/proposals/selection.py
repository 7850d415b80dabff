"""What a restore is asked for, the facts that it has, and the units that it decides on."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.planner.decisions import Decision, EntryName
from pmxcfs.tools.planner.plan import Snapshot, members_of, parents_of, places_of
from pmxcfs.tools.restore.proposals.evidence import Observed


@dataclass(frozen=True, slots=True)
class Selection:
    """The operator's request.

    Attributes:
        scopes: the files and directories to restore.
        named: those files that were named one by one.
        entries: the entries that were named. Their files are not among the scopes.
        keys: take only these keys from the backup.
        is_exact: write the backup's files although the check objects.
    """

    scopes: frozenset[bytes]
    named: frozenset[bytes] = frozenset()
    is_exact: bool = False
    entries: frozenset[EntryName] = frozenset()
    keys: tuple[str, ...] = ()

    @property
    def is_everything(self) -> bool:
        """Whether it has the root of /etc/pve."""
        return b"" in self.scopes

    def covers(self, path: bytes) -> bool:
        """Whether a path is one of the scopes, or below one."""
        if self.is_everything or path in self.scopes:
            return True
        return not self.scopes.isdisjoint(parents_of([path]))


EVERYTHING: Final = Selection(frozenset({b""}))


@dataclass(frozen=True)
class Scene:
    """The facts from which a restore is planned."""

    present: Snapshot
    backup: Snapshot
    observed: Observed
    selection: Selection

    @cached_property
    def places(self) -> Mapping[int, bytes]:
        """The present path of each guest."""
        return places_of(self.present.files)

    @cached_property
    def backup_places(self) -> Mapping[int, bytes]:
        """The path of each guest in the backup."""
        return places_of(self.backup.files)

    @cached_property
    def nodes(self) -> set[str]:
        """The cluster's nodes, or this single host."""
        if self.observed.is_standalone:
            return {self.observed.node}
        return members_of(self.present.files) or members_of({COROSYNC_CONF: self.observed.conf})

    def is_lost(self, path: bytes) -> bool:
        """Whether a file is missing or empty."""
        return not self.present.files.get(path, b"").strip()


@dataclass(slots=True)
class Unit:
    """A guest, an entry or a whole file that differs from the backup, or is lost.

    Attributes:
        wanted: the backup's version, until there is an objection to it.
        last: the last revision of a lost unit, which it gets if it does not get the backup's.
        objections: why it does not get a version.
    """

    subject: int | bytes | EntryName
    path: bytes
    wanted: bytes | None
    last: bytes | None = None
    objections: list[Decision] = field(default_factory=list)

    @property
    def version(self) -> bytes | None:
        """The version that it gets; None if it stays as it is."""
        return self.last if self.wanted is None else self.wanted

    def reject(self, *objections: Decision) -> None:
        """Go on to the next version, if there is any objection to this one."""
        if not objections:
            return
        self.objections += objections
        if self.wanted is None or self.wanted == self.last:
            self.last = None
        self.wanted = None
