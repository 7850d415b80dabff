"""The records in which planners state what they have decided, and why.

A record contains no prose. ``wording`` turns records into text and JSON.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple


class Entry(NamedTuple):
    """A section or another named part of a file, such as one storage in storage.cfg."""

    path: bytes
    name: bytes


Subject = int | bytes | Entry | str | None
"""What a decision is about: a VMID, a path, an entry, another name, or the whole command."""


class Kind(Enum):
    """What a decision means for the operator. A plan is shown in this order."""

    EFFECT = auto()
    """What the changes will do."""
    WARNING = auto()
    """Harm that the changes will do."""
    IMPOSSIBLE = auto()
    """Something was requested and cannot be done, so the command exits with 1."""
    UNCHECKED = auto()
    """The command could find something neither safe nor unsafe."""
    KEPT = auto()
    """Something stays as it is on purpose. The command's last line names it."""
    NOTE = auto()
    STEP = auto()
    """An action that is not a change of a file in /etc/pve."""

    def of(
        self, subject: Subject, reason: Enum, details: Iterable[str] = (), /, **facts: str
    ) -> "Decision":
        """Return a decision of this kind."""
        return Decision(self, subject, reason, tuple(details), tuple(sorted(facts.items())))


class Decision(NamedTuple):
    """One statement of a plan.

    Decisions with the same kind, reason and facts can be shown in one line.

    Attributes:
        details: the parts of the subject that are concerned, such as keys or volumes.
        facts: the other values that explain the reason, by name, such as a node.
    """

    kind: Kind
    subject: Subject
    reason: Enum
    details: tuple[str, ...] = ()
    facts: tuple[tuple[str, str], ...] = ()

    def as_kind(self, kind: Kind) -> "Decision":
        """Return the same decision with another kind."""
        return self._replace(kind=kind)


class Reason(Enum):
    """Why a decision was made. ``sentences`` has the text of each, and JSON uses its name."""

    # The effects of any change
    GUEST_RETURNS = auto()
    GUEST_DISAPPEARS = auto()
    GUEST_MOVES = auto()
    GUEST_CHANGES = auto()
    SETTINGS_CHANGE = auto()
    ENTRIES_RETURN = auto()
    ENTRIES_DISAPPEAR = auto()
    SECRETS_RETURN = auto()
    KEY_DISAPPEARS = auto()
    KEY_REPLACED = auto()
    KEY_RETURNS = auto()
    LOGIN_RETURNS = auto()
    LOGIN_EXTENDED = auto()
    LOGIN_ENDS = auto()
    GRANT_RETURNS = auto()
    GRANT_ENDS = auto()
    POOL_CHANGES = auto()

    # Restoring a guest
    FROM_HISTORY = auto()
    FROM_BACKUP_ONLY = auto()
    RETURNS_LOCKED = auto()
    HAS_MIGRATED = auto()
    MAY_HAVE_MIGRATED = auto()
    MAY_BE_IN_DIRECTORY = auto()
    IS_RUNNING = auto()
    LOCK_IS_REMOTE = auto()
    ANOTHER_GUEST = auto()
    DESTROYED = auto()
    LOCKED = auto()
    HIBERNATED = auto()
    UNFINISHED_IN_BACKUP = auto()
    STILL_DAMAGED = auto()
    RUNS_ELSEWHERE = auto()
    UNDER_HA_WITHOUT_NODE = auto()
    NO_VERSION = auto()
    NEWER_PARTS_LOST = auto()
    NOTHING_TO_MIX = auto()
    VOLUME_RESIZED = auto()
    NOT_IN_BACKUP = auto()
    NO_SUCH_KEY = auto()
    OVERRIDDEN_BY_PENDING = auto()

    # Restoring other files
    CONF_LOST = auto()
    CONF_RETURNS = auto()
    CONF_IN_USE = auto()
    IS_DIRECTORY = auto()
    WRITTEN_BY_SERVICE = auto()
    GUEST_IS_GONE = auto()
    SENSITIVE = auto()
    MAY_BE_EDITED_JOB = auto()
    MAY_BE_DELETED = auto()
    SECRET_MISSING = auto()
    FACTOR_MISSING = auto()
    MAY_OVERWRITE_REPLICA = auto()
    JOB_HAS_MIGRATED = auto()
    OTHER_HALF_RENEWED = auto()
    SECRET_IN_USE = auto()
    STATE_IN_USE = auto()
    CREDENTIALS_STAY = auto()
    UID_STAYS = auto()
    REPLACED_ON_REQUEST = auto()
    NEWER_FILE = auto()
    NEWER_ENTRY = auto()
    ORPHANED_RESOURCE = auto()
    REPLICA_UNKNOWN = auto()
    ALSO_HAD = auto()
    HA_ACTS = auto()
    HA_MAY_MIGRATE = auto()

    # The backup and the host
    BACKUP_WARNING = auto()
    NO_MARK_TO_COMPARE = auto()
    MARK_RENEWED = auto()
    NO_ROUTE = auto()
    WAS_THIS_HOST = auto()
    IS_NEW_INSTALLATION = auto()
    NODES_SILENT = auto()
    MAY_RUN_ELSEWHERE = auto()

    # Replacing a host's database
    WRITE_CONF = auto()
    RESTORE_CONF = auto()
    REMOVE_CONF = auto()
    RELOAD_CONF = auto()
    RESTORE_KEY = auto()
    CREATE_KEY = auto()
    RENAME_NODE = auto()
    RESTORE_TREE = auto()
    ADOPT_TREE = auto()
    REVERT_HOST = auto()
    SERVICES_RESTART = auto()
    HA_STARTS_GUESTS = auto()
    LEAVES_CLUSTER = auto()
    AWAITS_CLUSTER = auto()
    REPLACED_BY_ANOTHER = auto()
    SWITCHES_VOLUME = auto()
    FILES_REPLACED = auto()
    DISCARDS_CHANGES = auto()
    REPLACES_ALL = auto()
    TREE_NOT_USED = auto()
    GUESTS_STAY_ON_NODE = auto()
    LOCAL_DISKS_MAY_BE_GONE = auto()
    LOCAL_DISKS_GONE = auto()
    HOST_FILE_DIFFERS = auto()
    RENEW_CERTIFICATES = auto()
    TIMER_OFF = auto()
    NO_RESTORE_POINT = auto()

    # Moving a node, and reverting
    CERTIFICATE_OF_OLD_NAME = auto()
    TARGET_EXISTS = auto()
    REPLICA_ELSEWHERE = auto()
    ONLY_LOCAL_DISKS = auto()
    LEFT_TO_HA = auto()
    HA_DOES_NOT_RECOVER = auto()
    JOBS_STAY = auto()
    STORAGE_REACHABLE = auto()
    PLUGIN_KNOWS = auto()
    USES_HOST_DEVICE = auto()
    NO_REPLICA = auto()
    VNET_MISSING = auto()
    USES_REPLICA = auto()
    LAST_REPLICATION = auto()
    CAN_RUN = auto()
    STAYS_LOCKED = auto()
    RENAME_BY_HAND = auto()
    NAMES_DEAD_NODE = auto()
    UNKNOWN_FILE_NAMES_NODE = auto()
    GRAPHS_STAY = auto()
    CONF_STAYS = auto()
