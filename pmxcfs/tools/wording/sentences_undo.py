"""The templates for the decisions of ``undo``. ``sentences`` explains their fields.

A path that is left out is printed before its reason, so a template that never appears as a warning
can refer to that path as "it".
"""

from enum import Enum
from typing import Final

from pmxcfs.tools.plans.undo_reasons import Advice, Ambiguity, UndoReason

OF_UNDO: Final[dict[Enum, str]] = {
    UndoReason.ONLY_ADVANCES: "it is {what}",
    UndoReason.STATE_UNKNOWN: "its state at the requested time is unknown",
    UndoReason.CONTENT_NOT_KEPT: (
        "the file's content is not kept in this node's history: it was never recorded, was deleted "
        "to stay within the daemon's --history size limit, or was private and has expired"
    ),
    UndoReason.REPLICA_OUTDATED: (
        "{subject} is replicated, and may have newer data on its current node, which the next "
        "replication would overwrite: migrate it instead"
    ),
    UndoReason.GUEST_LEFT: "{subject} is now at {path}",
    UndoReason.GUEST_ARRIVED: "{subject} was moved to this path from {path}",
    UndoReason.VMID_TAKEN: "VMID {vmid} now belongs to another guest, {path}",
    UndoReason.SWAP_FILE: "it is an editor's swap file",
    UndoReason.CHANGE_NOT_RECORDED: (
        "the most recent change was not recorded in the history, and would be lost: {subjects}"
    ),
    UndoReason.CHANGES_TYPE: (
        "a file was replaced by a directory, or a directory by a file: {subjects}"
    ),
    UndoReason.CREDENTIALS_IN_USE: "credentials that are in use would change in {subjects}",
    UndoReason.LASTING_FILE: "this would replace or remove {what}: {subjects}",
    UndoReason.SEVERAL_AUTHORS: "several people seem to have changed {subjects}",
    UndoReason.UNKNOWN_AUTHOR: (
        "the author of a change is unknown, so somebody else's work may be lost in {subjects}"
    ),
    UndoReason.ACCESS_RETURNS: "logins or permissions that were revoked would return: {subjects}",
    UndoReason.LOGIN_INCOMPLETE: "a login would return without its secrets in {path}",
    UndoReason.RECONFIGURES_CLUSTER: (
        "restoring corosync.conf reconfigures the cluster, and increases config_version"
    ),
    UndoReason.GUEST_IN_USE: "{details}",
    UndoReason.GUEST_IS_NEW: "created after the requested time, and possibly running: {subjects}",
    UndoReason.GUEST_STAYS_ON_NODE: (
        "{subjects} migrated after the requested time, and would stay on the current node"
    ),
    UndoReason.GUEST_WAS_ELSEWHERE: (
        "last seen on another node, and possibly running there: {subjects}"
    ),
    UndoReason.VMID_REUSED: (
        "the VMID was reused, so the configuration to restore belongs to another guest: {subjects}"
    ),
    UndoReason.SNAPSHOT_ROLLBACK: (
        "these disks stay rolled back to a snapshot, because undo does not restore disk images: "
        "{subjects}"
    ),
    UndoReason.DISK_RESIZED: (
        "the configuration would list the old size of resized disks: {subjects}"
    ),
    UndoReason.IS_NEW: "it is new",
    UndoReason.PART_OF_MOVE: (
        "a move is only reverted as a whole, and guest {guest} cannot be moved back"
    ),
    UndoReason.ONLY_COPY: "it contains the only copy of the old content of {path}",
    UndoReason.ORIGIN_NOT_RESTORED: "it was moved from {path}, which this undo does not restore",
    UndoReason.NOT_EMPTY: "the directory contains a file that the undo does not remove",
    Ambiguity.NOT_RECORDED: "the last action is unknown",
    Ambiguity.IN_GAP: "the last changes were made while this node was not recording its history",
    Ambiguity.AFTER_GAP: (
        "the last action may have begun while this node was not recording its history"
    ),
    Ambiguity.IS_UNDO: "the last action was itself an undo",
    Ambiguity.OVERLAPS: "another command made changes while the last action was in progress",
    Ambiguity.RESUMED: (
        "the last action wrote to a file again after a pause, so it is unclear when the action "
        "began"
    ),
    Ambiguity.NO_EFFECT: "the last action had no net effect on the content of the given paths",
    Ambiguity.CREATED_AND_CHANGED: "the last action created a file and then changed or removed it",
}

_STOP_GUEST: Final = "Stop the guest and remove it from HA, then try again."

ADVICE: Final[dict[Advice, str]] = {
    Advice.STOP_GUEST: "{objection}. " + _STOP_GUEST,
    Advice.STOP_GUEST_OR_FORCE: (
        _STOP_GUEST + " If you know that it is stopped, name {paths}, and add {options}."
    ),
    Advice.KEEP_BOTH_GUESTS: (
        "The other guest was created shortly before this one was removed, as in a renumbering. If "
        "you need both, give this file's path and add --force."
    ),
    Advice.RESTORE_GUESTS_FIRST: "Only these entries are left out. Restore their guests first.",
    Advice.REMOVE_RESOURCE: "Remove the resource with 'ha-manager remove', then try again.",
    Advice.GAP_IN_HISTORY: "The file changed at some point in the period {period}.",
    Advice.GAP_ON_THIS_NODE: (
        "The file changed at some point in the period {period}; the history on {node} may have "
        "recorded that change."
    ),
    Advice.ASK_FOR_ONE_PATH: "for advice on one of these paths",
    Advice.FORCE: "to undo {it} anyway",
    Advice.REMOVE: "to remove {it}",
    Advice.INCLUDE: "to include {it}",
    Advice.RESTORE_NEAREST: "to restore the nearest known state (which may be only partly written)",
    Advice.RESTORE_ON_PRESENT_NODE: "to restore the guest's configuration on its current node",
    Advice.PRINT_FOR_FREE_VMID: (
        "to print the old configuration, which you can save under a free VMID"
    ),
    Advice.PRINT_INSTEAD: "to print the old configuration instead",
    Advice.FIND_REVISION: "to find another revision",
    Advice.FIND_REVISION_ANYWHERE: "to find another revision, on this node or another",
    Advice.MIGRATE_BACK: "to move the guest back, run on {node}",
    Advice.MOVE_BACK: "to move the guest back, if it is not running",
}
