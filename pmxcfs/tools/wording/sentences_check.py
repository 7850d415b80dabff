"""The templates for the findings of the result check. ``sentences`` explains their fields."""

from enum import Enum
from typing import Final

from pmxcfs.tools.check import Finding

SENTENCES: Final[dict[Enum, str]] = {
    Finding.ASSET_LOST: (
        "volumes or snapshots would stay on the storage, but no configuration would name them: "
        "{subjects}"
    ),
    Finding.VOLUME_MOVES: "volumes would be attached, detached or move to another slot: {subjects}",
    Finding.ASSET_DELETED: "a configuration would name volumes that were deleted: {subjects}",
    Finding.ASSET_UNCONFIRMED: (
        "volumes or snapshots would return, and the storage cannot confirm that they exist: "
        "{subjects}"
    ),
    Finding.VOLUME_OF_ANOTHER: "volumes would return that belong to another guest now: {subjects}",
    Finding.PENDING_CHANGES: "pending changes would be dropped or return: {subjects}",
    Finding.LOCK_CHANGES: "the lock of a task would be dropped or return: {subjects}",
    Finding.IDENTITY_CHANGES: (
        "the file to write describes another guest with the same VMID: {subjects}"
    ),
    Finding.DUPLICATE_IDENTITY: "{subject} would have the same {details} as guest {other}",
    Finding.DUPLICATE_VOLUME: "{subject} would share {details} with guest {other}",
    Finding.HA_WITHOUT_GUEST: (
        "an HA resource would be left without its guest, which stops Proxmox's HA manager from "
        "recovering any guest: {subjects}"
    ),
    Finding.STORAGE_TAKEN: "{subject} would no longer be available to guest {details}",
    Finding.STORAGE_MOVES: (
        "a storage would point to another pool or directory than the one with its volumes: "
        "{subjects}"
    ),
    Finding.STILL_NEEDED: "{subject} is still needed by {details}",
    Finding.REFERENCE_BROKEN: "these would refer to something that is not available: {subjects}",
    Finding.MEANT_FOR_ANOTHER: "these were made for an earlier guest with that VMID: {subjects}",
    Finding.NEWER_GUEST_DROPPED: "{subject} would no longer include the newer guest {details}",
    Finding.DUPLICATE_STORAGE: (
        "{subject} would use the same pool or directory as the storage {other}, so each would "
        "list the other's volumes"
    ),
    Finding.RULES_CONFLICT: (
        "{subject} would share a guest with the rule {other}, so Proxmox VE would ignore both"
    ),
    Finding.REJECTED: "Proxmox VE would not accept {subjects}",
    Finding.STORAGE_UNAVAILABLE: (
        "{subjects} cannot start until storage.cfg offers {storage} on {node}"
    ),
    Finding.CANNOT_START: "guests that cannot start, since something is not available: {vmids}",
    Finding.NOT_A_MEMBER: (
        "{subjects} cannot start on {node}, which is not a node any more. To move the guests of "
        "{node} to a live node afterwards, run pmxcfs-ctl move-node --dead {node} NEW, or use "
        "--rename instead of --dead if the host was renamed"
    ),
    Finding.VOLUME_UNUSED: "the storage has volumes that no configuration names: {subjects}",
    Finding.STORAGE_NOT_ASKED: (
        "whether the storages have the volumes of {subjects}, since Proxmox VE is not installed "
        "or gave no answer"
    ),
    Finding.PARSER_NOT_ASKED: (
        "whether Proxmox VE accepts the files, since it is not installed or gave no answer"
    ),
}
