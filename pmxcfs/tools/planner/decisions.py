"""The records in which planners state what they have decided, and why.

``wording`` turns records into text and JSON. JSON has a reason's name. The value of a reason is the
template of its sentence, which can use the decision's facts by name, and these fields:

- ``{subject}``, ``{vmid}``, ``{details}`` and ``{guest_counts}``: with ``{subject}``, each decision
  gets a line of its own. ``{guest_counts}`` counts details that are the nodes of guests.
- ``{subjects}``, and ``{vmids}`` without the word "guest": all decisions that have the same facts,
  each with its details in parentheses.
"""

from collections.abc import Iterable
from enum import Enum, auto, unique
from typing import Final, NamedTuple

from pmxcfs.core.advice import Recipe


class EntryName(NamedTuple):
    """A section or another named part of a file, such as one storage in storage.cfg."""

    path: bytes
    name: bytes


Subject = int | bytes | EntryName | str | None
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


_ADD_HOST: Final = f"If that host has been restored, join it: see {Recipe.ADD_HOST}"
_NAMED: Final = "To get only a file or a guest, run pmxcfs-ctl restore {backup} WHAT"
_BY_HAND: Final = "To move such a guest yourself, first run ha-manager remove VMID"


@unique
class Reason(Enum):
    """Why a decision was made."""

    # The effects of any change
    GUEST_RETURNS = "guests that return to {node}: {vmids}"
    GUEST_DISAPPEARS = "guests that disappear from {node}: {vmids}"
    GUEST_MOVES = "guests that move from {old} to {new}: {vmids}"
    GUEST_CHANGES = "guests whose settings change: {vmids}"
    SETTINGS_CHANGE = "settings that change: {subjects}"
    ENTRIES_RETURN = "entries that return to {subject}: {details}"
    ENTRIES_DISAPPEAR = "entries that disappear from {subject}: {details}"
    SECRETS_RETURN = "secrets in {subject} that will be valid again: {details}"
    KEY_DISAPPEARS = "keys and passwords that disappear: {subjects}"
    KEY_REPLACED = "keys that are replaced: {subjects}"
    KEY_RETURNS = "keys that return, and are outdated if they were renewed: {subjects}"
    LOGIN_RETURNS = "logins that will work again, even if they were revoked: {subjects}"
    LOGIN_EXTENDED = "logins that expire later or never, and will work again if expired: {subjects}"
    LOGIN_ENDS = "logins that will stop working: {subjects}"
    GRANT_RETURNS = "permissions that return: {subjects}"
    GRANT_ENDS = "permissions that are removed: {subjects}"
    POOL_CHANGES = "guests whose pool changes, with the pool afterwards: {vmids}"

    # Settling any proposal
    NOT_UNDERSTOOD = (
        "an older version is not known to be safe, so these only go back if you name them: "
        "{subjects}"
    )
    LAST_IS_REMNANT = (
        "the last revision is only the remnant of an earlier one, and is not written: {subjects}"
    )
    NEWER_VERSION = "the history has a newer version than the backup: {subjects}"
    REST_STAYS = "the files of {group} only work together, and another part stays: {subjects}"

    # Restoring a guest
    FROM_HISTORY = "lost, and restored from the last revision in the history: {subjects}"
    FROM_BACKUP_ONLY = (
        "whether {subjects} had changed since the backup, which is the only known version. Any "
        "such change is lost. A configuration does not bring deleted disks back"
    )
    RETURNS_LOCKED = "guests that return with a lock: {vmids}"
    HAS_MIGRATED = "on {old} in the backup, but last seen on {new}: {subjects}"
    MAY_HAVE_MIGRATED = (
        "whether {subjects} migrated from {node} after the backup. A guest that runs on another "
        "node could be started twice"
    )
    MAY_BE_IN_DIRECTORY = (
        "missing too, and possibly migrated into that directory after the backup: {subjects}"
    )
    IS_RUNNING = (
        "running, so the restored settings only apply after a shutdown and a start. Until then, a "
        "live migration can fail: {subjects}"
    )
    LOCK_IS_REMOTE = (
        "whether qm or pct is changing {subjects} on {node} at the same time, which could "
        "overwrite the restore. A guest's lock only works on its own node"
    )
    ANOTHER_GUEST = (
        "the VMID was reused, so nothing in the backup applies to the present guest: {subjects}"
    )
    OTHER_TYPE = (
        "{subject} is in the directory of the other type of guest. To move it back: {command}"
    )
    DESTROYED = (
        "destroyed after the backup, including the disks: {subjects}. Restore such a guest from "
        "its vzdump backup"
    )
    LOCKED = (
        "locked by a task: {subjects}. Wait for that task. If none is running, run qm unlock or "
        "pct unlock on the guest's node"
    )
    HIBERNATED = (
        "hibernated, so the saved memory needs the present settings: {subjects}. Resume the guest "
        "first. If its file was edited during the hibernation, revert that with pmxcfs-ctl undo"
    )
    UNFINISHED_IN_BACKUP = (
        "the backup was made during a task, and has no complete configuration: {subjects}"
    )
    STILL_DAMAGED = (
        "Proxmox VE cannot read some lines, which stay: {subjects}. You can correct or remove them "
        "with an editor"
    )
    RUNS_ELSEWHERE = (
        "running on another node, and could be started twice after a return to the wrong one: "
        "{subjects}. Run this command on the node where it runs"
    )
    UNDER_HA_WITHOUT_NODE = (
        "{subjects} may have migrated, and HA could start it a second time. Run this command on "
        f"the node where it runs. If it runs nowhere, see {Recipe.STOP_HA}"
    )
    NO_VERSION = (
        "the configuration of {subjects} is missing or damaged, and neither the backup nor this "
        "node's history has it. Try a newer backup, or the guest's vzdump backup"
    )
    LOST_BEFORE_BACKUP = (
        "the configuration of {subjects} was already missing when the backup was made. "
        "pmxcfs-ctl history shows when it was removed"
    )
    NEWER_PARTS_LOST = (
        "the last change also affected parts that this restore does not bring back, and which the "
        "history has: {subjects}"
    )
    BACKUP_HAS_DAMAGE = (
        "damaged in the backup: {subjects}. pmxcfs-ctl explain describes what is wrong now, and "
        "pmxcfs-ctl backup --list shows other backups"
    )
    DAMAGED_AFTERWARDS = (
        "these do not work afterwards: {subjects}. pmxcfs-ctl explain describes the damage"
    )
    STILL_MISSING = "no usable version was found, so these are still missing: {subjects}"
    NOTHING_TO_MIX = "--only needs a present version, and there is none of {subjects}"
    NOT_IN_BACKUP = "the backup has no version of {subjects}"
    NO_SUCH_KEY = "neither the present files nor the backup's have the key {subjects}"
    OVERRIDDEN_BY_PENDING = (
        "pending changes stay, and will override the backup's settings at the next start: "
        "{subjects}. To drop one, run qm set VMID --revert KEY, or pct set VMID --revert KEY"
    )

    # Restoring other files
    CONF_LOST = (
        "corosync.conf is lost, and this host's copy is not the one in use. Restart nothing, and "
        "run this command on another node"
    )
    CONF_RETURNS = "corosync.conf returns as this host's corosync has it"
    CONF_IN_USE = (
        "corosync.conf differs, but the cluster is using it. To change it, use pmxcfs-ctl cluster "
        "edit"
    )
    IS_DIRECTORY = "{subject} is a directory now: move it away"
    WRITTEN_BY_SERVICE = "{subject} is never restored, since its own service writes it"
    SENSITIVE = (
        "logins, realms, permissions, keys and unknown files only go back if you name them: "
        "{subjects}"
    )
    ACCESS_UNKNOWN = (
        "lost without a history, so the backup's version would bring back whatever was revoked "
        "since. It only returns if you name it: {subjects}"
    )
    COPY_UNREADABLE = "some text of the saved copy belongs to no entry: {subjects}"
    RULE_MISSING = "an HA resource returns, but not the rules that it had: {subjects}"
    MAY_BE_EDITED_JOB = (
        "{subject} has newer lines, which may be edited versions of the jobs that it lacks"
    )
    MAY_BE_DELETED = (
        "may have been deleted on purpose, as the only entry of a file that is now empty: "
        "{subjects}"
    )
    SECRET_MISSING = (
        "without a password or secret, which a single file does not contain: {subjects}. Set a new "
        "one, or restore the entry from an archive"
    )
    FACTOR_MISSING = (
        "without a second factor, which a single file does not contain: {subjects}. A password "
        "alone is then enough. Set a new factor, or restore the user from an archive"
    )
    MAY_OVERWRITE_REPLICA = (
        "replication would start, and could overwrite the newer copy: {subjects}. Name the job "
        "once its guest is on the node with the newest data"
    )
    JOB_HAS_MIGRATED = (
        "the guest has migrated from {old} to {new}, so the backup's job does not fit: {subjects}"
    )
    OTHER_HALF_RENEWED = (
        "the backup's {subject} does not fit {half}, the other half of its pair. Name both files, "
        "or make a new pair, as with pvecm updatecerts --force"
    )
    SECRET_IN_USE = "keys and state that are in use stay as they are: {subjects}"
    STATE_IN_USE = "{subject} keeps what it has now, since it is state that is in use"
    CREDENTIALS_STAY = "entries with newer credentials stay as they are: {subjects}"
    UID_STAYS = "the present uid stays: {subjects}"
    REPLACED_ON_REQUEST = (
        "whether anything needs the present {subject}, which is {what}. It is only replaced "
        "because you have named it"
    )
    NEWER_FILE = "files that are not in the backup stay: {subjects}"
    NEWER_ENTRY = "entries that are not in the backup stay: {subjects}"
    ORPHANED_RESOURCE = (
        "an HA resource has no guest, which stops Proxmox's HA manager from recovering any guest: "
        "{subjects}. Restore the guest, or remove the resource with ha-manager remove"
    )
    REPLICA_UNKNOWN = (
        "which node has the newest data of the replicated {subjects}. Before you start or "
        "replicate a guest, compare zfs list -t snapshot -o name,creation,written on its nodes"
    )
    PERMISSION_MISSING = (
        "the backup has more for a storage that returns. To get that too, name it: {subjects}"
    )
    ALSO_HAD = "the backup has more for {subjects} in {path}"
    HA_ACTS = "HA is armed, and brings {subjects} to the state {state} at once"
    HA_MAY_MIGRATE = "HA is armed, and may migrate guests at once to follow {subjects}"

    # The backup and the host
    BACKUP_WARNING = "{subject}"
    NO_MARK_TO_COMPARE = (
        "whether the backup is of this {owner}. Its nodes fit, but there is no id or key to compare"
    )
    MARK_RENEWED = "whether the backup is of this {owner}. Its nodes fit, but it has another {mark}"
    NO_ROUTE = (
        "whether {subject} is off, since this host knows no address of it to which it has a route"
    )
    WAS_THIS_HOST = "whether {subject} was this host"
    IS_NEW_INSTALLATION = "whether {subject} ({address}) is a new installation. " + _ADD_HOST
    NODES_SILENT = (
        "nothing answers for {subjects}, but a host that is cut off, or to which this one has no "
        "route, looks the same. All other nodes must be off, and stay off"
    )
    MAY_RUN_ELSEWHERE = "whether {subjects} may run elsewhere: no pvestatd reports it"

    # Replacing a host's database
    WRITE_CONF = "write a corosync.conf that lists only {subject}, at {details}"
    RESTORE_CONF = "restore corosync.conf"
    REMOVE_CONF = "remove /etc/corosync/corosync.conf, since the backup is not of a cluster"
    RELOAD_CONF = "let corosync load the cluster's current corosync.conf"
    RESTORE_KEY = "restore corosync's key"
    CREATE_KEY = "create a key for corosync, since the backup has none"
    RENAME_NODE = "rename {subject} to {new}, this host's name"
    RESTORE_TREE = "restore /etc/pve, last changed {time}, with {guest_counts}"
    ADOPT_TREE = "replace /etc/pve, which has {guest_counts}, by the cluster's"
    REVERT_HOST = "put back corosync's files, and /etc/pve with {guest_counts}"
    SERVICES_RESTART = "this restarts pve-cluster, and in a cluster corosync"
    HA_STARTS_GUESTS = "HA starts this node's managed guests as soon as its services run"
    LEAVES_CLUSTER = (
        "this host leaves its cluster, which keeps all files and guests, but loses a vote"
    )
    AWAITS_CLUSTER = "this host is read-only until its old cluster is back"
    REPLACED_BY_ANOTHER = "{subject} would be replaced by another guest, which had its VMID"
    SWITCHES_VOLUME = "{subject} would use the old disk {old} instead of {new}, which has its data"
    FILES_REPLACED = "these files are replaced or removed: {subjects}"
    DISCARDS_CHANGES = (
        "this discards what has changed since the backup. To keep newer guests and files, run "
        "pmxcfs-ctl restore --rollback {backup}. " + _NAMED
    )
    REPLACES_ALL = "this replaces all of /etc/pve. " + _NAMED
    TREE_NOT_USED = "the backup's /etc/pve is not used"
    GUESTS_STAY_ON_NODE = "the guests of {subjects} stay there: see pmxcfs-ctl move-node --help"
    LOCAL_DISKS_MAY_BE_GONE = (
        "whether {storage} still has the disks of {subjects}, which are not in this backup. If it "
        "was on a disk that has died or was installed anew, restore those guests from vzdump "
        "backups, with qmrestore or pct restore"
    )
    LOCAL_DISKS_GONE = (
        "{storage} lacks disks of {subjects}, which are not in this backup: restore those guests "
        "from vzdump backups, with qmrestore or pct restore"
    )
    HOST_FILE_DIFFERS = "{subject} differs from the backup's, and is not changed"
    RENEW_CERTIFICATES = (
        "afterwards, run pvecm updatecerts --force, and restart pveproxy and pvestatd"
    )
    TIMER_OFF = (
        "the nightly backup is off on this host, and stays off. Afterwards, turn it on: "
        "pmxcfs-ctl backup --enable DIR"
    )
    NO_RESTORE_POINT = "there is no restore point, since the database is missing or damaged"

    # A backup that is older than the history, or is not a whole copy
    ROLLED_FORWARD = "changed after the backup, and restored from the history: {subjects}"
    REMOVED_LATER = (
        "removed after the backup, and not restored: {subjects}. To get one back, afterwards run "
        "pmxcfs-ctl restore {backup} WHAT"
    )
    NOT_ROLLED_FORWARD = (
        "the last revision may be an accident, so these stay as in the backup: {subjects}. "
        "pmxcfs-ctl history NAME lists their later versions"
    )
    LATER_CHANGE_UNKNOWN = (
        "changed after the backup, but the history does not have the content, as for any secret in "
        "use: {subjects}. The backup's version returns, so repeat these changes"
    )
    NO_LATER_CHANGES = (
        "what has changed since the backup, since the database is lost and no history continues "
        "the backup. Newer guests are gone, and logins that were revoked since will work again"
    )
    COPY_LACKS = (
        "the copy is the output of qm config or pct config, which leaves out snapshots and masks "
        "the password, and no other version has them: {subjects}"
    )
    PARTLY_UNDERSTOOD = (
        "the backup has files whose place in /etc/pve is unknown. Restore such a file by itself: "
        "pmxcfs-ctl restore FILE WHAT"
    )
    ROLLED_BACK_SINCE = (
        "the disks were rolled back to a snapshot since the backup, so these only go back if you "
        "name them: {subjects}"
    )
    SNAPSHOTS_CHANGED = (
        "the task log shows that snapshots or sizes of disks have changed since the backup, and no "
        "newer version of the file is known: {subjects}"
    )

    # Moving a node, and reverting
    CERTIFICATE_OF_OLD_NAME = "{subject} is a certificate or key for the old name"
    TARGET_EXISTS = "{subject} stays, because {target} exists"
    REPLICA_ELSEWHERE = (
        "{subjects} can only run from a replica on {nodes}: pmxcfs-ctl move-node --dead {old} "
        "{node}"
    )
    ONLY_LOCAL_DISKS = (
        "{subjects} can only run on {old}, which has all the disks. To move such guests anyway, "
        "and then restore them from vzdump backups, add --all"
    )
    LEFT_TO_HA = (
        "HA recovers {subjects}, if its services run and its rules allow another node. " + _BY_HAND
    )
    HA_DOES_NOT_RECOVER = (
        "HA manages {subjects}, but does not recover a guest from the state {state}. " + _BY_HAND
    )
    JOBS_STAY = "the backup jobs of {subject} stay there, and no longer back these guests up"
    STORAGE_REACHABLE = "whether {new} can reach the storage {subjects}"
    PLUGIN_KNOWS = (
        "whether {new} can reach the disks of {subjects}, since only the plugin {plugin} knows if "
        "they are shared"
    )
    USES_HOST_DEVICE = "guests that use devices of the dead host: {vmids}"
    NO_REPLICA = "guests with local disks of which {new} has no replica: {vmids}"
    VNET_MISSING = (
        "{subjects} cannot start until you add {new} to the SDN zone {zone} of the VNet {vnet}, "
        "and apply that"
    )
    USES_REPLICA = (
        "{subjects} will use the replica on {new}, which lacks what was written since the last "
        "replication. Only a migration can bring such a guest back to {old}"
    )
    LAST_REPLICATION = "the time of the last replication of {subjects} to {new}"
    VOLUMES_NOT_ON_NODE = "guests that cannot start, since {new} does not have a volume: {vmids}"
    CAN_RUN = "{subjects} can run on {new}"
    STAYS_LOCKED = "guests that stay locked: {vmids}"
    RENAME_BY_HAND = "{subject} still names {old} in {details}: change that yourself"
    NAMES_DEAD_NODE = (
        "{subject} still names {old} in {details}: check whether a moved guest needs that"
    )
    UNKNOWN_FILE_NAMES_NODE = (
        "whether {old} means the node in {details} of the unknown file {subject}"
    )
    GRAPHS_STAY = "{subject} has the graphs of {old}"
    CONF_STAYS = "corosync.conf stays, since the cluster is using it"
