"""What a merge takes from its caller, and what it returns: merged files and conflicts."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from pmxcfs.core.merge.files import File, Versions
from pmxcfs.core.merge.references import ObjectRef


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


class Reason(Enum):
    """The reasons why a change is not merged."""

    BOTH = auto()
    OVERLAP = auto()
    """Both sides changed the same lines."""
    REMOVED_IN_CLUSTER = auto()
    REMOVED_HERE = auto()
    FIREWALL = auto()
    """The combined firewall options could lock somebody out."""
    NUMBER = auto()
    """Each side created a guest with this VMID."""
    OTHER_GUEST = auto()
    LOCKED = auto()
    IN_USE = auto()
    NO_PLACE = auto()
    """The cluster removed the parent directory, or has something else at this path."""
    PAIR = auto()
    """Both sides renewed a key or its certificate."""
    UNKNOWN_BASE = auto()
    UNKNOWN_SECRET = auto()
    NEVER = auto()
    NAMES = auto()
    """The change refers to an object that differs between the two sides."""
    NAMED = auto()
    """The change removes or replaces an object that the cluster still refers to."""
    CLAIMED = auto()
    """Both sides made a change that takes the same resource."""
    UNSAFE_RESULT = auto()
    """The caller has found that the merged tree would be harmful."""
    REMOVAL = auto()
    WITH_REMOVAL = auto()
    AWAITS_REMOVALS = auto()
    """The merged tree would be harmful without the removals."""
    EARLIER = auto()
    """An earlier run has merged the change, which may have been reverted since."""


class Skipped(Enum):
    """The reasons why a changed file is neither merged nor a conflict."""

    TEMPORARY = auto()
    """It is a temporary file, or HA's state."""
    TICKET_KEY = auto()
    """Both sides have rotated the key that signs login tickets."""


class Veto(NamedTuple):
    """A change that the caller keeps out of the merge, along with whatever depends on it.

    Attributes:
        path: the file's ``Versions.path``.
        entry: the name of one section; None for the whole file.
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
        label: the name of the conflicting section or entry; empty if the whole file conflicts.
        texts: its old text, and the text that the losing side gave it. The old text comes from the
            merge base, or from the cluster if the base is unknown.
        thing: the object that ``reason`` mentions, such as a user or a storage.
        objection: for ``Reason.IN_USE``, how the guest is in use.
    """

    reason: Reason
    versions: Versions
    label: bytes
    texts: tuple[bytes, bytes]
    thing: ObjectRef | None
    objection: str | None = None

    @property
    def is_removal(self) -> bool:
        """Whether this change is left unmerged only because ``--removals`` was not given."""
        return self.reason in (Reason.REMOVAL, Reason.WITH_REMOVAL, Reason.AWAITS_REMOVALS)


class MergedFile(NamedTuple):
    """The outcome of the merge for one file.

    Attributes:
        result: the file as it will be; None if it will not exist.
        merged_parts: the sections or entries that are added or changed, if it is merged by parts.
        removed_parts: those that are removed.
    """

    versions: Versions
    result: File | None
    merged_parts: tuple[bytes, ...]
    removed_parts: tuple[bytes, ...]
    conflicts: tuple[Conflict, ...]

    @property
    def is_changed(self) -> bool:
        """Whether the merge creates, changes, moves or removes the cluster's file."""
        return self.result != self.versions.current


class MergeNote(Enum):
    """The reasons of a merge's notes. The details of a part name its sections or entries."""

    PARTS_MERGED = auto()
    PARTS_REMOVED = auto()
    DIRECTORY_WITHOUT_BASE = auto()
    """Only the kept tree has this directory, but it is unknown whether the cluster removed it."""
