"""What a merge takes from its caller, and what it returns: merged files and conflicts."""

from dataclasses import dataclass
from enum import Enum, auto, unique
from typing import NamedTuple

from pmxcfs.core.three_way.files import File, Versions
from pmxcfs.core.three_way.references import ObjectRef


class Removals(Enum):
    """How a merge treats files that the losing side has removed and the cluster still has.

    Attributes:
        LEAVE: keep these files, and merge the other changes.
        TOO: delete these files, and merge the other changes as well.
        ONLY: delete these files, and merge only changes that had to wait for their deletion. An
            example is removing a storage that a deleted guest used.
    """

    LEAVE = auto()
    TOO = auto()
    ONLY = auto()


@unique
class ConflictReason(Enum):
    """Why a change is not merged. ``tools.planner.decisions`` explains the templates."""

    BOTH = "both sides have changed {subjects}"
    OVERLAP = "both sides have changed the same lines of {subjects}"
    REMOVED_IN_CLUSTER = "removed in the cluster, but changed on this node: {subjects}"
    REMOVED_HERE = "removed on this node, but changed in the cluster: {subjects}"
    FIREWALL = (
        "both sides have changed a firewall, and the combined options could lock somebody out: "
        "{subjects}"
    )
    NUMBER = "each side has given this VMID to a new guest of its own: {vmids}"
    OTHER_GUEST = "one side may have given this VMID to another guest: {vmids}"
    LOCKED = "locked by a task: {subjects}"
    IN_USE = "{each}{subjects} {state}, so its configuration is neither moved nor removed"
    NO_PLACE = (
        "the cluster has removed the parent directory, or has something else at the path: "
        "{subjects}"
    )
    PAIR = "both sides have renewed this key or its certificate: {subjects}"
    UNKNOWN_BASE = "it is not known which side has changed {subjects}"
    UNKNOWN_SECRET = "an unknown file may contain a key that is in use: {subjects}"
    NEVER = "never merged: {subjects}"
    NAMES = "these refer to something that differs between the two sides: {subjects}"
    NAMED = "removed or replaced on this node, but the cluster still refers to it: {subjects}"
    CLAIMED = "a change in the cluster affects the same object or resource as {subjects}"
    UNSAFE_RESULT = "the merged configuration would be inconsistent, as noted below: {subjects}"
    REMOVAL = "removed on this node, but kept in the cluster unless you add --removals: {subjects}"
    WITH_REMOVAL = "these depend on a removal, and wait for --removals: {subjects}"
    AWAITS_REMOVALS = "only safe together with this node's removals: {subjects}"
    EARLIER = "merged before, and possibly reverted since: {subjects}"


@unique
class Skipped(Enum):
    """The reasons why a changed file is neither merged nor a conflict."""

    TEMPORARY = "temporary files and HA status files are never merged: {subjects}"
    TICKET_KEY = (
        "both sides have rotated the authentication ticket key, and the cluster's key is kept. "
        "This is harmless, but users may have to log in again: {subjects}"
    )


class Veto(NamedTuple):
    """A change that the caller keeps out of the merge, along with whatever depends on it.

    Attributes:
        path: the file's ``Versions.path``.
        entry: the name of one entry; None for the whole file.
        needs_removals: whether the change is safe once the kept tree's removals are applied too.
    """

    path: bytes
    entry: bytes | None
    needs_removals: bool = False


@dataclass(frozen=True, slots=True)
class Conflict:
    """A change that cannot be merged automatically, and that the operator has to resolve.

    Attributes:
        versions: the file in the merge base, on the losing side of the split brain, and as the
            cluster will have it after the merge.
        name: the name of the conflicting entry or option; empty if the whole file conflicts.
        texts: its old text, and the text that the losing side gave it. The old text comes from the
            merge base, or from the cluster if the base is unknown.
        thing: the object that ``reason`` mentions, such as a user or a storage.
        objection: for ``ConflictReason.IN_USE``, how the guest is in use.
    """

    reason: ConflictReason
    versions: Versions
    name: bytes
    texts: tuple[bytes, bytes]
    thing: ObjectRef | None
    objection: str | None = None

    @property
    def is_removal(self) -> bool:
        """Whether this change is left unmerged only because ``--removals`` was not given."""
        return self.reason in (
            ConflictReason.REMOVAL,
            ConflictReason.WITH_REMOVAL,
            ConflictReason.AWAITS_REMOVALS,
        )


class MergedFile(NamedTuple):
    """The outcome of the merge for one file.

    Attributes:
        result: the file as it will be; None if it will not exist.
    """

    versions: Versions
    result: File | None
    conflicts: tuple[Conflict, ...]

    @property
    def is_changed(self) -> bool:
        """Whether the merge creates, changes, moves or removes the cluster's file."""
        return self.result != self.versions.current


@unique
class MergeNote(Enum):
    """What a merge reports besides the conflicts of files."""

    DIRECTORY_WITHOUT_BASE = "only this node has these directories: {subjects}"
    WOULD_BREAK = "the cluster's version works, and this node's would not: {subjects}"
    TOO_MANY = "there are too many conflicts to check a command for this one"
    MAY_RUN = "{each}{subjects} {state}. Make sure that it is stopped"
    IS_RECORDED = "a finished merge is also recorded in {subject}, for all nodes to see"
