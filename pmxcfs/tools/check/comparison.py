"""The inputs of the result check, and the reasons that it can give."""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from pmxcfs.core.pve.answers import Verdicts
from pmxcfs.core.pve.guests import is_same_guest
from pmxcfs.core.pve.needs import Configuration
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.plans.plan import Files


class Finding(Enum):
    """The reasons of the result check. ``sentences_check`` has their text."""

    # Objections
    ASSET_LOST = auto()
    VOLUME_MOVES = auto()
    ASSET_DELETED = auto()
    ASSET_UNCONFIRMED = auto()
    VOLUME_OF_ANOTHER = auto()
    PENDING_CHANGES = auto()
    LOCK_CHANGES = auto()
    IDENTITY_CHANGES = auto()
    DUPLICATE_IDENTITY = auto()
    DUPLICATE_VOLUME = auto()
    HA_WITHOUT_GUEST = auto()
    STORAGE_TAKEN = auto()
    STORAGE_MOVES = auto()
    STILL_NEEDED = auto()
    REFERENCE_BROKEN = auto()
    MEANT_FOR_ANOTHER = auto()
    NEWER_GUEST_DROPPED = auto()
    DUPLICATE_STORAGE = auto()
    RULES_CONFLICT = auto()
    REJECTED = auto()

    # Remarks
    STORAGE_UNAVAILABLE = auto()
    CANNOT_START = auto()
    NOT_A_MEMBER = auto()
    VOLUME_UNUSED = auto()
    STORAGE_NOT_ASKED = auto()
    PARSER_NOT_ASKED = auto()


ACCEPTABLE: Final = frozenset(Finding) - {
    Finding.DUPLICATE_IDENTITY,
    Finding.DUPLICATE_VOLUME,
    Finding.DUPLICATE_STORAGE,
    Finding.HA_WITHOUT_GUEST,
}
"""What an operator may want. The rest would endanger guests that the plan does not name."""


@dataclass(frozen=True, slots=True)
class Context:
    """What is known besides the files.

    Attributes:
        members: the nodes of the cluster, or the name of a single host. Empty if unknown.
        origin: the tree from which the plan takes its content. Guests and storages that share
            something there do so on purpose.
        is_single_file: whether the plan takes its content from a saved copy of one file. The other
            files of ``origin`` are then the present ones, and show no purpose.
        last: the last revision of each file that is missing or empty, by its last path.
        later_volumes: the volumes that a later revision than the plan's content has named.
        read: lets Proxmox's parsers read files; None if the caller does not ask them.
        replaced: the VMIDs that are known to have passed to another guest, whatever the files say.
        is_newer: whether the plan's content was written after the present one, as in a merge. What
            it drops or adds has then happened, unless a storage shows otherwise.
    """

    inventory: Inventory = field(default_factory=Inventory)
    members: AbstractSet[str] = frozenset()
    origin: Files = field(default_factory=dict)
    last: Files = field(default_factory=dict)
    read: Callable[[Files], Verdicts] | None = None
    replaced: AbstractSet[int] = frozenset()
    is_newer: bool = False
    is_single_file: bool = False
    later_volumes: AbstractSet[str] = frozenset()


Ask = Callable[[Files, Files], Context]
"""Returns a context with the answers of Proxmox VE, given the files before and after a plan."""


def ask_nothing(_present: Files, _after: Files) -> Context:
    """The ``Ask`` of a caller that has no Proxmox VE."""
    return Context()


class Comparison:
    """The trees that the check compares.

    Attributes:
        before: the present files, with the last revision of each lost one that the plan writes.
        paths: the paths that the plan changes.
        guests: the VMIDs whose file it changes, moves or removes.
    """

    def __init__(self, present: Files, after: Files, context: Context) -> None:
        self.context = context
        self.present = Configuration(present, context.members)
        self.after = Configuration(after, context.members)
        self.origin = Configuration(context.origin, context.members)
        paths = present.keys() | after.keys()
        self.paths = {path for path in paths if present.get(path) != after.get(path)}
        self.guests = sorted({x.vmid for path in self.paths if (x := parse_guest_path(path))})
        revisions = {}
        for last_path, text in context.last.items():
            guest = parse_guest_path(last_path)
            path = self.after.places.get(guest.vmid, b"") if guest else last_path
            now = self.present.guest(guest.vmid) if guest else present.get(path, b"")
            if after.get(path, b"").strip() and not now.strip():
                revisions[self.present.places.get(guest.vmid, path) if guest else path] = text
        self.before = self.present
        if revisions:
            self.before = Configuration({**present, **revisions}, context.members)

    def is_another_guest(self, vmid: int) -> bool:
        """Whether a VMID has passed to another guest since the plan's content was written."""
        if vmid in self.context.replaced:
            return True
        return is_same_guest(self.origin.guest(vmid), self.after.guest(vmid)) is False

    def is_later_guest(self, vmid: int) -> bool:
        """Whether a guest did not exist when the plan's content was written."""
        if not self.origin.files or vmid not in self.after.places:
            return False
        return vmid not in self.origin.places or self.is_another_guest(vmid)
