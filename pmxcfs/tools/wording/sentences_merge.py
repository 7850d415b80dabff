"""The templates for the decisions of ``merge``. ``sentences`` explains their fields.

A conflict's file or entry is printed before its reason, which refers to it as "it".
"""

from enum import Enum
from typing import Final

from pmxcfs.core.merge.results import MergeNote, Skipped
from pmxcfs.core.merge.results import Reason as Conflict

OF_MERGE: Final[dict[Enum, str]] = {
    Conflict.BOTH: "both sides have changed it",
    Conflict.OVERLAP: "both sides have changed the same lines",
    Conflict.REMOVED_IN_CLUSTER: "the cluster has removed it, but this node has changed it",
    Conflict.REMOVED_HERE: "this node has removed it, but the cluster has changed it",
    Conflict.FIREWALL: (
        "both sides have changed this firewall, and the combined options could lock somebody out"
    ),
    Conflict.NUMBER: "each side has given this VMID to a new guest of its own",
    Conflict.OTHER_GUEST: "one side may have given this VMID to another guest",
    Conflict.LOCKED: "a task has locked this guest",
    Conflict.IN_USE: "{details}, so its configuration is neither moved nor removed",
    Conflict.NO_PLACE: (
        "the cluster has removed the parent directory, or has something else at this path"
    ),
    Conflict.PAIR: "both sides have renewed this key or its certificate",
    Conflict.UNKNOWN_BASE: "it is not known which side has changed it",
    Conflict.UNKNOWN_SECRET: "it is an unknown file that may contain a key that is in use",
    Conflict.NEVER: "it is never merged",
    Conflict.NAMES: "it refers to {details}, which differs between the two sides",
    Conflict.NAMED: (
        "this node has removed or replaced {details}, which the cluster still refers to"
    ),
    Conflict.CLAIMED: "both sides have made a change that affects {details}",
    Conflict.UNSAFE_RESULT: "the merged configuration would be inconsistent, as explained below",
    Conflict.REMOVAL: "removed on this node",
    Conflict.WITH_REMOVAL: "it depends on the removal of {details}",
    Conflict.AWAITS_REMOVALS: "it is only safe together with this node's file removals",
    Conflict.EARLIER: "it was merged before, and may have been reverted since",
    Skipped.TEMPORARY: "temporary files and HA status files are never merged: {subjects}",
    Skipped.TICKET_KEY: (
        "both sides have rotated the authentication ticket key, and the cluster's key is kept. "
        "This is harmless, but users may have to log in again: {subjects}"
    ),
    MergeNote.PARTS_MERGED: "{details}",
    MergeNote.PARTS_REMOVED: "removes {details}",
    MergeNote.DIRECTORY_WITHOUT_BASE: "only this node has this directory",
}
