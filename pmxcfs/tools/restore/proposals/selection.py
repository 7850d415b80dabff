"""What a restore is asked for, and the facts that it has."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.check import Context
from pmxcfs.tools.planner.decisions import EntryName
from pmxcfs.tools.planner.plan import Snapshot, members_of, parents_of, places_of
from pmxcfs.tools.restore.proposals.evidence import Observed
from pmxcfs.tools.restore.proposals.installations import is_wiped
from pmxcfs.tools.settling.settle import Proposal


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
    context: Context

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

    @cached_property
    def is_wiped(self) -> bool:
        """Whether all files were removed."""
        return is_wiped(self.present.files, self.backup.files)

    def has_lost_directory(self, path: bytes) -> bool:
        """Whether a file is gone together with its whole directory."""
        directory = path.rpartition(b"/")[0]
        return self.is_wiped or (bool(directory) and directory not in self.present.directories)

    def is_lost(self, path: bytes) -> bool:
        """Whether a file is missing or empty."""
        return not self.present.files.get(path, b"").strip()


Unit = Proposal[bytes]
"""A unit that differs from the backup or is lost, with the texts that it may get."""
