"""The reasons for an undo's decisions, apart from those that every plan shares."""

from enum import Enum, auto


class UndoReason(Enum):
    """Why a path is left out, or needs a warning. The fact ``path`` is another path involved."""

    # Obstacles
    ONLY_ADVANCES = auto()
    STATE_UNKNOWN = auto()
    CONTENT_NOT_KEPT = auto()
    REPLICA_OUTDATED = auto()
    GUEST_LEFT = auto()
    GUEST_ARRIVED = auto()
    VMID_TAKEN = auto()

    # Risks
    SWAP_FILE = auto()
    CHANGE_NOT_RECORDED = auto()
    CHANGES_TYPE = auto()
    CREDENTIALS_IN_USE = auto()
    LASTING_FILE = auto()
    ACCESS_RETURNS = auto()
    LOGIN_INCOMPLETE = auto()
    RECONFIGURES_CLUSTER = auto()
    GUEST_IN_USE = auto()
    GUEST_IS_NEW = auto()
    GUEST_STAYS_ON_NODE = auto()
    GUEST_WAS_ELSEWHERE = auto()
    VMID_REUSED = auto()
    SNAPSHOT_ROLLBACK = auto()
    DISK_RESIZED = auto()

    # Dependencies between paths
    IS_NEW = auto()
    PART_OF_MOVE = auto()
    ONLY_COPY = auto()
    ORIGIN_NOT_RESTORED = auto()
    NOT_EMPTY = auto()

    # Warnings that need no consent
    SEVERAL_AUTHORS = auto()
    UNKNOWN_AUTHOR = auto()


class Ambiguity(Enum):
    """Why ``undo PATH`` cannot tell which changes belong to the last action."""

    NOT_RECORDED = auto()
    IN_GAP = auto()
    AFTER_GAP = auto()
    IS_UNDO = auto()
    OVERLAPS = auto()
    RESUMED = auto()
    NO_EFFECT = auto()
    CREATED_AND_CHANGED = auto()


class Advice(Enum):
    """What the operator can do about a path that an undo leaves out."""

    STOP_GUEST = auto()
    STOP_GUEST_OR_FORCE = auto()
    KEEP_BOTH_GUESTS = auto()
    RESTORE_GUESTS_FIRST = auto()
    REMOVE_RESOURCE = auto()
    GAP_IN_HISTORY = auto()
    GAP_ON_THIS_NODE = auto()

    # The purposes of suggested commands
    ASK_FOR_ONE_PATH = auto()
    FORCE = auto()
    REMOVE = auto()
    INCLUDE = auto()
    RESTORE_NEAREST = auto()
    RESTORE_ON_PRESENT_NODE = auto()
    PRINT_FOR_FREE_VMID = auto()
    PRINT_INSTEAD = auto()
    FIND_REVISION = auto()
    FIND_REVISION_ANYWHERE = auto()
    MIGRATE_BACK = auto()
    MOVE_BACK = auto()
