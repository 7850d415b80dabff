"""The reasons for an undo's decisions, apart from those that every plan shares.

A path that is left out is printed before its reason, which can therefore refer to it as "it".
"""

from enum import Enum, unique

_STOP_GUEST = "Stop the guest and remove it from HA, then try again."


@unique
class UndoReason(Enum):
    """Why a path is left out, or needs a warning. The fact ``path`` is another path involved."""

    # Obstacles
    ONLY_ADVANCES = "it is {what}"
    STATE_UNKNOWN = "its state at the requested time is unknown"
    CONTENT_NOT_KEPT = (
        "the file's content is not kept in this node's history: it was never recorded, was deleted "
        "to stay within the daemon's --history size limit, or was private and has expired"
    )
    REPLICA_OUTDATED = (
        "{subject} is replicated, and may have newer data on its current node, which the next "
        "replication would overwrite: migrate it instead"
    )
    GUEST_LEFT = "{subject} is now at {path}"
    GUEST_ARRIVED = "{subject} was moved to this path from {path}"
    VMID_TAKEN = "VMID {vmid} now belongs to another guest, {path}"

    # Risks
    SWAP_FILE = "it is an editor's swap file"
    CHANGE_NOT_RECORDED = (
        "the most recent change was not recorded in the history, and would be lost: {subjects}"
    )
    CHANGES_TYPE = "a file was replaced by a directory, or a directory by a file: {subjects}"
    CREDENTIALS_IN_USE = "credentials that are in use would change in {subjects}"
    LASTING_FILE = "this would replace or remove {what}: {subjects}"
    REMNANT = "the revision to write is only the remnant of an earlier one"
    NOT_UNDERSTOOD = "an older version is not known to be safe: {subjects}"
    ACCESS_RETURNS = "access that was revoked or restricted may return: {subjects}"
    LOGIN_INCOMPLETE = (
        "a login would return without its secrets, which the history has not kept: {details}"
    )
    RECONFIGURES_CLUSTER = (
        "restoring corosync.conf reconfigures the cluster, and increases config_version"
    )
    GUEST_IN_USE = "{details}"
    GUEST_IS_NEW = "created after the requested time, and possibly running: {subjects}"
    GUEST_STAYS_ON_NODE = (
        "{subjects} migrated after the requested time, and would stay on the current node"
    )
    GUEST_WAS_ELSEWHERE = "last seen on another node, and possibly running there: {subjects}"
    VMID_REUSED = (
        "the VMID was reused, so the configuration to restore belongs to another guest: {subjects}"
    )
    SNAPSHOT_ROLLBACK = (
        "these disks stay rolled back to a snapshot, because undo does not restore disk images: "
        "{subjects}"
    )

    # Dependencies between paths
    LOGIN_STAYS_AWAY = "it has the secrets of logins that do not return to {path}"
    IS_NEW = "it is new"
    PART_OF_MOVE = "a move is only reverted as a whole, and guest {guest} cannot be moved back"
    ONLY_COPY = "it contains the only copy of the old content of {path}"
    ORIGIN_NOT_RESTORED = "it was moved from {path}, which this undo does not restore"
    NOT_EMPTY = "the directory contains a file that the undo does not remove"

    # Warnings that need no consent
    SECRET_STAYS = "secrets that are older than their removed logins stay in {subject}: {details}"
    SECRET_NOT_KEPT = (
        "an entry returns without its secret, which the history has not kept: {subjects}. Restore "
        "that from a backup"
    )
    SEVERAL_AUTHORS = "several people seem to have changed {subjects}"
    UNKNOWN_AUTHOR = (
        "the author of a change is unknown, so somebody else's work may be lost in {subjects}"
    )


@unique
class Ambiguity(Enum):
    """Why ``undo PATH`` cannot tell which changes belong to the last action."""

    NOT_RECORDED = "the last action is unknown"
    IN_GAP = "the last changes were made while this node was not recording its history"
    AFTER_GAP = "the last action may have begun while this node was not recording its history"
    IS_UNDO = "the last action was itself an undo"
    OVERLAPS = "another command made changes while the last action was in progress"
    RESUMED = (
        "the last action wrote to a file again after a pause, so it is unclear when the action "
        "began"
    )
    NO_EFFECT = "the last action had no net effect on the content of the given paths"
    CREATED_AND_CHANGED = "the last action created a file and then changed or removed it"


@unique
class Remedy(Enum):
    """What the operator can do about a path that an undo leaves out."""

    STOP_GUEST = "{objection}. " + _STOP_GUEST
    STOP_GUEST_OR_FORCE = (
        _STOP_GUEST + " If you know that it is stopped, name {paths}, and add {options}."
    )
    KEEP_BOTH_GUESTS = (
        "The other guest may be a copy of this one, as in a renumbering. If you need both, give "
        "this file's path and add --force."
    )
    RESTORE_GUESTS_FIRST = "Only these entries are left out. Restore their guests first."
    RESTORE_NEEDS_FIRST = "If that was removed by mistake too, undo its removal first."
    REMOVE_RESOURCE = "Remove the resource with 'ha-manager remove', then try again."
    GAP_IN_HISTORY = "The file changed at some point in the period {period}."
    GAP_ON_THIS_NODE = (
        "The file changed at some point in the period {period}; the history on {node} may have "
        "recorded that change."
    )

    # The purposes of suggested commands
    ASK_FOR_ONE_PATH = "for advice on one of these paths"
    FORCE = "to undo {it} anyway"
    REMOVE = "to remove {it}"
    INCLUDE = "to include {it}"
    RESTORE_INTACT = "to restore the last intact revision"
    REPAIR = "to repair it afterwards"
    EDIT_RULES = "add it with 'ha-manager rules'. To see the old rules"
    FIND_REPAIR = "to look for a repair afterwards"
    RESTORE_NEAREST = "to restore the nearest known state (which may be only partly written)"
    RESTORE_ON_PRESENT_NODE = "to restore the guest's configuration on its current node"
    PRINT_FOR_FREE_VMID = "to print the old configuration, which you can save under a free VMID"
    PRINT_INSTEAD = "to print the old configuration instead"
    FIND_REVISION = "to find another revision"
    FIND_REVISION_ANYWHERE = "to find another revision, on this node or another"
    MIGRATE_BACK = "to move the guest back, run on {node}"
    MOVE_BACK = "to move the guest back, if it is not running"
