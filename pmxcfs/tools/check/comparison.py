"""The inputs of the result check, and the reasons that it can give."""

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from enum import Enum, unique
from typing import Final

from pmxcfs.core.pve import storages
from pmxcfs.core.pve.answers import Verdicts
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.pve.guests import Asset, guest_at, guest_of, is_same_guest
from pmxcfs.core.pve.needs import Configuration
from pmxcfs.core.pve.sections import by_name
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Decision, Kind, Subject
from pmxcfs.tools.planner.plan import Files


@unique
class Finding(Enum):
    """The reasons of the result check. ``planner.decisions`` explains their templates."""

    # Objections
    ASSET_LOST = (
        "volumes or snapshots would stay on the storage, but no configuration would name them: "
        "{subjects}"
    )
    VOLUME_MOVES = "volumes would be attached, detached or move to another slot: {subjects}"
    ASSET_DELETED = "a configuration would name volumes that were deleted: {subjects}"
    ASSET_UNCONFIRMED = (
        "volumes or snapshots would return, and the storage cannot confirm that they exist: "
        "{subjects}"
    )
    STORAGE_SILENT = (
        "volumes would return that may have been deleted, and their storage gives no answer: "
        "{subjects}. Run the command again once it answers"
    )
    STORAGE_ELSEWHERE = (
        "volumes would return that are not where their storage points now, but where it pointed "
        "earlier: {subjects}. Correct storage.cfg first"
    )
    VOLUME_RESIZED = "disks that were enlarged would get their old size: {subjects}"
    ROLLED_BACK = (
        "the disks stay rolled back to another snapshot than the file's parent: {subjects}"
    )
    VOLUME_OF_ANOTHER = "volumes would return that belong to another guest now: {subjects}"
    PENDING_CHANGES = "pending changes would be dropped or return: {subjects}"
    LOCK_CHANGES = "the lock of a task would be dropped or return: {subjects}"
    IDENTITY_CHANGES = "the file to write describes another guest with the same VMID: {subjects}"
    DUPLICATE_IDENTITY = "{subject} would have the same {details} as guest {other}"
    DUPLICATE_VOLUME = "{subject} would share {details} with guest {other}"
    HA_WITHOUT_GUEST = (
        "an HA resource would be left without its guest, which stops Proxmox's HA manager from "
        "recovering any guest: {subjects}"
    )
    STORAGE_TAKEN = "{subject} would no longer be available to guest {details}"
    STORAGE_MOVES = (
        "a storage would point to another pool or directory than the one with its volumes: "
        "{subjects}"
    )
    STILL_NEEDED = "{subject} is still needed by {details}"
    REFERENCE_BROKEN = "these would refer to something that is not available: {subjects}"
    MEANT_FOR_ANOTHER = "these were made for an earlier guest with that VMID: {subjects}"
    GUEST_IS_GONE = "the guest does not return, so a later one would inherit {subjects}"
    OWNER_IS_GONE = "a secret only returns with its storage, realm or server: {subjects}"
    NEWER_GUEST_DROPPED = "{subject} would no longer include the newer guest {details}"
    DUPLICATE_STORAGE = (
        "{subject} would use the same pool or directory as the storage {other}, so each would "
        "list the other's volumes"
    )
    SUBNET_WITHOUT_RECORD = (
        "a subnet would lack its record in {path}, so guests would get no address: {subjects}"
    )
    SUBNET_IN_OTHER_IPAM = (
        "a subnet would return without its record in the IPAM {ipam}: {subjects}. Create it again "
        "with Proxmox VE"
    )
    SDN_LOCKED = (
        "somebody has locked SDN: {subjects}. Wait until they have applied their changes, or "
        "release the lock with pvesh delete /cluster/sdn/lock --force 1"
    )
    RULES_CONFLICT = (
        "{subject} would share a guest with the rule {other}, so Proxmox VE would ignore both"
    )
    VOLUMES_AFFECTED = "with that definition, disks in use would not work as now: {subjects}"
    DEVICE_SHARED = "{subject} would share {details} with guest {other}, which must be intended"
    LOCK_UNREACHABLE = (
        "a task on {node} may be changing {subjects}, and the lock cannot be taken, since SSH to "
        "{node} fails. Run this command on {node}"
    )
    MASKED = "a mask would replace the value of a secret: {subjects}"
    REJECTED = "Proxmox VE would not accept {subjects}"

    # Remarks
    STORAGE_UNAVAILABLE = "{subjects} cannot start until storage.cfg offers {storage} on {node}"
    CANNOT_START = "guests that cannot start, since something is not available: {vmids}"
    NOT_A_MEMBER = (
        "{subjects} cannot start on {node}, which is not a node any more. To move the guests of "
        "{node} to a live node afterwards, run pmxcfs-ctl move-node --dead {node} NEW, or use "
        "--rename instead of --dead if the host was renamed"
    )
    VOLUME_UNUSED = "the storage has volumes that no configuration names: {subjects}"
    STORAGE_NOT_ASKED = "whether the storages have the volumes of {subjects}, since {cause}"
    PARSER_NOT_ASKED = "whether Proxmox VE accepts the files, since it is not installed"
    NOT_PARSED = "whether Proxmox VE accepts {subjects}, since no parser has checked that"
    PARSER_WARNS = "Proxmox VE warns about {subjects}"


ACCEPTABLE: Final = frozenset(Finding) - {
    Finding.DUPLICATE_IDENTITY,
    Finding.DUPLICATE_VOLUME,
    Finding.DUPLICATE_STORAGE,
    Finding.HA_WITHOUT_GUEST,
    Finding.LOCK_UNREACHABLE,
    Finding.SDN_LOCKED,
}
"""What an operator may want. The rest would endanger other guests, or collide with a task."""


@dataclass(frozen=True, slots=True)
class Context:
    """What is known besides the files.

    Attributes:
        inventory: the volumes on the storages, as the present storage.cfg defines them.
        planned: the same by the definitions in the plan's source. It is only asked about a storage
            that has another place there.
        inventory_of: the same by the definitions in any text; None if it cannot be asked.
        is_out_of_reach: whether a node is online, but its locks cannot be taken from this host.
        members: the nodes of the cluster, or the name of a single host. Empty if unknown.
        origin: the tree from which the plan takes its content. Guests and storages that share
            something there do so on purpose.
        is_single_file: whether the plan takes its content from a saved copy of one file. The other
            files of ``origin`` are then the present ones, and show no purpose.
        last: the last revision of each file that is missing or empty, by its last path. A file
            that has only lost entries has their last versions.
        cut_off: returns what a guest's file has lost to an evident accident. Like the
            content of a lost file's last revision, it may return without a confirmation.
        later_volumes: the volumes that a later revision than the plan's content has named.
        read: returns the errors that Proxmox's parsers find in files; None if they are not asked.
        read_warnings: returns their other complaints.
        replaced: the VMIDs that are known to have passed to another guest, whatever the files say.
        returned: the guests that ``origin`` lacks only because their file was lost at that time.
        unnamed: the guests that the operator has not named. They may have been removed on purpose.
        is_newer: whether the plan's content was written after the present one, as in a merge. What
            it drops or adds has then happened, unless a storage shows otherwise.
        public_key: as in ``present.Evidence``, for the check of what a plan leaves damaged.
    """

    inventory: Inventory = field(default_factory=Inventory)
    members: AbstractSet[str] = frozenset()
    origin: Files = field(default_factory=dict)
    last: Files = field(default_factory=dict)
    cut_off: Callable[[int], AbstractSet[Asset]] = lambda _vmid: frozenset()
    read: Callable[[Files], Verdicts] | None = None
    read_warnings: Callable[[Files], Verdicts] = lambda _files: {}
    replaced: AbstractSet[int] = frozenset()
    returned: AbstractSet[int] = frozenset()
    unnamed: AbstractSet[int] = frozenset()
    is_newer: bool = False
    is_single_file: bool = False
    later_volumes: AbstractSet[str] = frozenset()
    planned: Inventory = field(default_factory=Inventory)
    inventory_of: Callable[[bytes], Inventory] | None = None
    is_out_of_reach: Callable[[str], bool] = lambda _node: False
    public_key: Callable[[bytes], bytes | None] = lambda _text: None

    def after(self, present: Files, result: Files) -> "Context":
        """Return the context once a plan is carried out, which may point storages elsewhere."""
        now, planned = (each.get(STORAGES, b"") for each in (present, result))
        if not storages.moved(by_name(planned), by_name(now)):
            return self
        inventory = self.inventory_of(planned) if self.inventory_of else self.planned
        return replace(self, inventory=inventory)


Ask = Callable[[Files, Files], Context]
"""Returns a context with the answers of Proxmox VE, given the files before and after a plan."""


def ask_nothing(_present: Files, _after: Files) -> Context:
    """The ``Ask`` of a caller that has no Proxmox VE."""
    return Context()


def storage_not_asked(
    subject: Subject, inventory: Inventory, volumes: Sequence[str] = ()
) -> Decision:
    """Return the remark that volumes are unknown, with the cause."""
    cause = "Proxmox VE is not installed"
    if inventory.has_proxmox and volumes and all(each.startswith("/") for each in volumes):
        cause = "they are paths of a host, which no storage lists"
    elif inventory.has_proxmox:
        cause = "their storage is inactive or gave no answer"
    return Kind.UNCHECKED.of(subject, Finding.STORAGE_NOT_ASKED, volumes, cause=cause)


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
        self.guests = sorted({x.vmid for path in self.paths if (x := guest_at(path))})
        revisions = {}
        for last_path, text in context.last.items():
            guest = guest_at(last_path)
            path = self.after.places.get(guest.vmid, b"") if guest else last_path
            if after.get(path, b"").strip() and not (
                guest and self.present.guest(guest.vmid).strip()
            ):
                revisions[self.present.places.get(guest.vmid, path) if guest else path] = text
        self.before = self.present
        if revisions:
            self.before = Configuration({**present, **revisions}, context.members)

    def is_another_guest(self, vmid: int) -> bool:
        """Whether a VMID may have passed to another guest since the plan's content was written."""
        if vmid in self.context.replaced:
            return True
        old, new = self.origin.guest(vmid), self.after.guest(vmid)
        is_same = is_same_guest(old, new)
        if is_same is None:  # a fragment without any disk or identity may be any guest's
            return bool(guest_of(old).marks) and not guest_of(new).marks
        return not is_same

    def is_later_guest(self, vmid: int) -> bool:
        """Whether a guest did not exist when the plan's content was written."""
        if not self.origin.files or vmid not in self.after.places:
            return vmid in self.context.replaced  # its file may be lost
        if vmid not in self.origin.places:
            return vmid not in self.context.returned
        return self.is_another_guest(vmid)
