"""The text for each reason of a decision. Only ``wording`` reads it.

A template can use the decision's facts by name, and these fields:

- ``{subject}``, ``{vmid}``, ``{details}`` and ``{guest_counts}``: with ``{subject}``, each decision
  gets a line of its own. ``{guest_counts}`` counts details that are the nodes of guests.
- ``{subjects}``, and ``{vmids}`` without the word "guest": all decisions that have the same facts,
  each with its details in parentheses.
"""

from collections.abc import Mapping
from enum import Enum
from typing import Final

from pmxcfs.core.advice import Recipe
from pmxcfs.tools.plans.decisions import Reason
from pmxcfs.tools.wording.sentences_check import SENTENCES as OF_CHECK
from pmxcfs.tools.wording.sentences_merge import OF_MERGE
from pmxcfs.tools.wording.sentences_undo import OF_UNDO

_OF_ANY_PLAN: Final[dict[Enum, str]] = {
    Reason.GUEST_RETURNS: "guests that return to {node}: {vmids}",
    Reason.GUEST_DISAPPEARS: "guests that disappear from {node}: {vmids}",
    Reason.GUEST_MOVES: "guests that move from {old} to {new}: {vmids}",
    Reason.GUEST_CHANGES: "guests whose settings change: {vmids}",
    Reason.SETTINGS_CHANGE: "settings that change: {subjects}",
    Reason.ENTRIES_RETURN: "entries that return to {subject}: {details}",
    Reason.ENTRIES_DISAPPEAR: "entries that disappear from {subject}: {details}",
    Reason.SECRETS_RETURN: "secrets in {subject} that will be valid again: {details}",
    Reason.KEY_DISAPPEARS: "keys and passwords that disappear: {subjects}",
    Reason.KEY_REPLACED: "keys that are replaced: {subjects}",
    Reason.KEY_RETURNS: "keys that return, and are outdated if they were renewed: {subjects}",
    Reason.LOGIN_RETURNS: "logins that will work again, even if they were revoked: {subjects}",
    Reason.LOGIN_EXTENDED: (
        "logins that expire later or never, and will work again if expired: {subjects}"
    ),
    Reason.LOGIN_ENDS: "logins that will stop working: {subjects}",
    Reason.GRANT_RETURNS: "permissions that return: {subjects}",
    Reason.GRANT_ENDS: "permissions that are removed: {subjects}",
    Reason.POOL_CHANGES: "guests whose pool changes, with the pool afterwards: {vmids}",
}

_OF_RESTORED_GUESTS: Final[dict[Enum, str]] = {
    Reason.FROM_HISTORY: "lost, and restored from the last revision in the history: {subjects}",
    Reason.FROM_BACKUP_ONLY: (
        "whether {subjects} had changed since the backup, which is the only known version. Any "
        "such change is lost. A configuration does not bring deleted disks back"
    ),
    Reason.NEWER_PARTS_LOST: (
        "the last change also affected parts that are newer than the backup, and which only the "
        "history has: {subjects}"
    ),
    Reason.VOLUME_RESIZED: "disks were enlarged after the backup: {subjects}",
    Reason.NOT_IN_BACKUP: "the backup has no version of {subjects}",
    Reason.NO_SUCH_KEY: "neither the present files nor the backup's have the key {subjects}",
    Reason.OVERRIDDEN_BY_PENDING: (
        "pending changes stay, and will override the backup's settings at the next start: "
        "{subjects}. To drop one, run qm set VMID --revert KEY, or pct set VMID --revert KEY"
    ),
    Reason.NOTHING_TO_MIX: "--only needs a present version, and there is none of {subjects}",
    Reason.RETURNS_LOCKED: "guests that return with a lock: {vmids}",
    Reason.HAS_MIGRATED: "on {old} in the backup, but last seen on {new}: {subjects}",
    Reason.MAY_HAVE_MIGRATED: (
        "whether {subjects} migrated from {node} after the backup. A guest that runs on another "
        "node could be started twice"
    ),
    Reason.MAY_BE_IN_DIRECTORY: (
        "missing too, and possibly migrated into that directory after the backup: {subjects}"
    ),
    Reason.IS_RUNNING: (
        "running, so the restored settings only apply after a shutdown and a start. Until then, a "
        "live migration can fail: {subjects}"
    ),
    Reason.LOCK_IS_REMOTE: (
        "whether qm or pct is changing {subjects} on {node} at the same time, which could "
        "overwrite the restore. A guest's lock only works on its own node"
    ),
    Reason.ANOTHER_GUEST: (
        "the VMID was reused, so nothing in the backup applies to the present guest: {subjects}"
    ),
    Reason.DESTROYED: (
        "destroyed after the backup, including the disks: {subjects}. Restore such a guest from "
        "its vzdump backup"
    ),
    Reason.LOCKED: (
        "locked by a task: {subjects}. Wait for that task. If none is running, run qm unlock or "
        "pct unlock on the guest's node"
    ),
    Reason.HIBERNATED: (
        "hibernated, so the saved memory needs the present settings: {subjects}. Resume the guest "
        "first. If its file was edited during the hibernation, revert that with pmxcfs-ctl undo"
    ),
    Reason.UNFINISHED_IN_BACKUP: (
        "the backup was made during a task, and has no complete configuration: {subjects}"
    ),
    Reason.STILL_DAMAGED: (
        "Proxmox VE cannot read some lines, which stay: {subjects}. You can correct or remove them "
        "with an editor"
    ),
    Reason.RUNS_ELSEWHERE: (
        "running on another node, and could be started twice after a return to the wrong one: "
        "{subjects}. Run this command on the node where it runs"
    ),
    Reason.UNDER_HA_WITHOUT_NODE: (
        "{subjects} may have migrated, and HA could start it a second time. Run this command on "
        f"the node where it runs. If it runs nowhere, see {Recipe.STOP_HA}"
    ),
    Reason.NO_VERSION: (
        "the configuration of {subjects} is missing or damaged, and neither the backup nor this "
        "node's history has it. Try a newer backup, or the guest's vzdump backup"
    ),
}

_OF_RESTORED_FILES: Final[dict[Enum, str]] = {
    Reason.CONF_LOST: (
        "corosync.conf is lost, and this host's copy is not the one in use. Restart nothing, and "
        "run this command on another node"
    ),
    Reason.CONF_RETURNS: "corosync.conf returns as this host's corosync has it",
    Reason.CONF_IN_USE: (
        "corosync.conf differs, but the cluster is using it. To change it, use pmxcfs-ctl cluster "
        "edit"
    ),
    Reason.IS_DIRECTORY: "{subject} is a directory now: move it away",
    Reason.WRITTEN_BY_SERVICE: "{subject} is never restored, since its own service writes it",
    Reason.GUEST_IS_GONE: "left out, since the guest does not return: {subjects}",
    Reason.SENSITIVE: (
        "logins, permissions, keys and unknown files only go back if you name them: {subjects}"
    ),
    Reason.MAY_BE_EDITED_JOB: (
        "{subject} has newer lines, which may be edited versions of the jobs that it lacks"
    ),
    Reason.SECRET_MISSING: (
        "without a password or secret, which a single file does not contain: {subjects}. Set a new "
        "one, or restore the entry from an archive"
    ),
    Reason.FACTOR_MISSING: (
        "without a second factor, which a single file does not contain: {subjects}. A password "
        "alone is then enough. Set a new factor, or restore the user from an archive"
    ),
    Reason.MAY_BE_DELETED: (
        "may have been deleted on purpose, as the only entry of a file that is now empty: "
        "{subjects}"
    ),
    Reason.MAY_OVERWRITE_REPLICA: (
        "replication would start, and could overwrite the newer copy: {subjects}. Name the job "
        "once its guest is on the node with the newest data"
    ),
    Reason.JOB_HAS_MIGRATED: (
        "the guest has migrated from {old} to {new}, so the backup's job does not fit: {subjects}"
    ),
    Reason.OTHER_HALF_RENEWED: (
        "the backup's {subject} does not fit {half}, the other half of its pair. Name both files, "
        "or make a new pair, as with pvecm updatecerts --force"
    ),
    Reason.SECRET_IN_USE: "keys and state that are in use stay as they are: {subjects}",
    Reason.STATE_IN_USE: "{subject} keeps what it has now, since it is state that is in use",
    Reason.CREDENTIALS_STAY: "the present credentials and their servers stay: {subjects}",
    Reason.UID_STAYS: "the present uid stays: {subjects}",
    Reason.REPLACED_ON_REQUEST: (
        "whether anything needs the present {subject}, which is {what}. It is only replaced "
        "because you have named it"
    ),
    Reason.NEWER_FILE: "files that are not in the backup stay: {subjects}",
    Reason.NEWER_ENTRY: "entries that are not in the backup stay: {subjects}",
    Reason.ORPHANED_RESOURCE: (
        "an HA resource has no guest, which stops Proxmox's HA manager from recovering any guest: "
        "{subjects}. Restore the guest, or remove the resource with ha-manager remove"
    ),
    Reason.REPLICA_UNKNOWN: (
        "which node has the newest data of the replicated {subjects}. Before you start or "
        "replicate a guest, compare zfs list -t snapshot -o name,creation,written on its nodes"
    ),
    Reason.ALSO_HAD: "the backup has more for {subjects} in {path}",
    Reason.HA_ACTS: "HA is armed, and brings {subjects} to the state {state} at once",
    Reason.HA_MAY_MIGRATE: "HA is armed, and may migrate guests at once to follow {subjects}",
}

_ADD_HOST: Final = f"If that host has been restored, join it: see {Recipe.ADD_HOST}"
_NAMED: Final = "To get only a file or a guest, run pmxcfs-ctl restore {backup} WHAT"

_OF_HOSTS: Final[dict[Enum, str]] = {
    Reason.BACKUP_WARNING: "{subject}",
    Reason.NO_MARK_TO_COMPARE: (
        "whether the backup is of this {owner}. Its nodes fit, but there is no id or key to compare"
    ),
    Reason.MARK_RENEWED: (
        "whether the backup is of this {owner}. Its nodes fit, but it has another {mark}"
    ),
    Reason.NO_ROUTE: (
        "whether {subject} is off, since this host knows no address of it to which it has a route"
    ),
    Reason.WAS_THIS_HOST: "whether {subject} was this host",
    Reason.IS_NEW_INSTALLATION: "whether {subject} ({address}) is a new installation. " + _ADD_HOST,
    Reason.NODES_SILENT: (
        "nothing answers for {subjects}, but a host that is cut off, or to which this one has no "
        "route, looks the same. All other nodes must be off, and stay off"
    ),
    Reason.MAY_RUN_ELSEWHERE: "whether {subjects} may run elsewhere: no pvestatd reports it",
    Reason.WRITE_CONF: "write a corosync.conf that lists only {subject}, at {details}",
    Reason.RESTORE_CONF: "restore corosync.conf",
    Reason.REMOVE_CONF: "remove /etc/corosync/corosync.conf, since the backup is not of a cluster",
    Reason.RELOAD_CONF: "let corosync load the cluster's current corosync.conf",
    Reason.RESTORE_KEY: "restore corosync's key",
    Reason.CREATE_KEY: "create a key for corosync, since the backup has none",
    Reason.RENAME_NODE: "rename {subject} to {new}, this host's name",
    Reason.RESTORE_TREE: "restore /etc/pve, last changed {time}, with {guest_counts}",
    Reason.ADOPT_TREE: "replace /etc/pve, which has {guest_counts}, by the cluster's",
    Reason.REVERT_HOST: "put back corosync's files, and /etc/pve with {guest_counts}",
    Reason.SERVICES_RESTART: "this restarts pve-cluster, and in a cluster corosync",
    Reason.HA_STARTS_GUESTS: "HA starts this node's managed guests as soon as its services run",
    Reason.LEAVES_CLUSTER: (
        "this host leaves its cluster, which keeps all files and guests, but loses a vote"
    ),
    Reason.AWAITS_CLUSTER: "this host is read-only until its old cluster is back",
    Reason.REPLACED_BY_ANOTHER: "{subject} would be replaced by another guest, which had its VMID",
    Reason.SWITCHES_VOLUME: (
        "{subject} would use the old disk {old} instead of {new}, which has its data"
    ),
    Reason.FILES_REPLACED: "these files are replaced or removed: {subjects}",
    Reason.DISCARDS_CHANGES: (
        "this discards what has changed since the backup. To keep newer guests and files, run "
        "pmxcfs-ctl restore --rollback {backup}. " + _NAMED
    ),
    Reason.REPLACES_ALL: "this replaces all of /etc/pve. " + _NAMED,
    Reason.TREE_NOT_USED: "the backup's /etc/pve is not used",
    Reason.GUESTS_STAY_ON_NODE: (
        "the guests of {subjects} stay there: see pmxcfs-ctl move-node --help"
    ),
    Reason.LOCAL_DISKS_GONE: (
        "{storage} lacks disks of {subjects}, which are not in this backup: restore those guests "
        "from vzdump backups, with qmrestore or pct restore"
    ),
    Reason.LOCAL_DISKS_MAY_BE_GONE: (
        "whether {storage} still has the disks of {subjects}, which are not in this backup. If it "
        "was on a disk that has died or was installed anew, restore those guests from vzdump "
        "backups, with qmrestore or pct restore"
    ),
    Reason.HOST_FILE_DIFFERS: "{subject} differs from the backup's, and is not changed",
    Reason.RENEW_CERTIFICATES: (
        "afterwards, run pvecm updatecerts --force, and restart pveproxy and pvestatd"
    ),
    Reason.TIMER_OFF: (
        "the nightly backup is off on this host, and stays off. Afterwards, turn it on: "
        "pmxcfs-ctl backup --enable DIR"
    ),
    Reason.NO_RESTORE_POINT: (
        "there is no restore point, since the database is missing or damaged"
    ),
}

_BY_HAND: Final = "To move such a guest yourself, first run ha-manager remove VMID"

_OF_MOVES: Final[dict[Enum, str]] = {
    Reason.CERTIFICATE_OF_OLD_NAME: "{subject} is a certificate or key for the old name",
    Reason.TARGET_EXISTS: "{subject} stays, because {target} exists",
    Reason.REPLICA_ELSEWHERE: (
        "{subjects} can only run from a replica on {nodes}: pmxcfs-ctl move-node --dead {old} "
        "{node}"
    ),
    Reason.ONLY_LOCAL_DISKS: (
        "{subjects} can only run on {old}, which has all the disks. To move such guests anyway, "
        "and then restore them from vzdump backups, add --all"
    ),
    Reason.LEFT_TO_HA: (
        "HA recovers {subjects}, if its services run and its rules allow another node. " + _BY_HAND
    ),
    Reason.HA_DOES_NOT_RECOVER: (
        "HA manages {subjects}, but does not recover a guest from the state {state}. " + _BY_HAND
    ),
    Reason.JOBS_STAY: "the backup jobs of {subject} stay there, and no longer back these guests up",
    Reason.STORAGE_REACHABLE: "whether {new} can reach the storage {subjects}",
    Reason.PLUGIN_KNOWS: (
        "whether {new} can reach the disks of {subjects}, since only the plugin {plugin} knows if "
        "they are shared"
    ),
    Reason.USES_HOST_DEVICE: "guests that use devices of the dead host: {vmids}",
    Reason.NO_REPLICA: "guests with local disks of which {new} has no replica: {vmids}",
    Reason.VNET_MISSING: (
        "{subjects} cannot start until you add {new} to the SDN zone {zone} of the VNet {vnet}, "
        "and apply that"
    ),
    Reason.USES_REPLICA: (
        "{subjects} will use the replica on {new}, which lacks what was written since the last "
        "replication. Only a migration can bring such a guest back to {old}"
    ),
    Reason.LAST_REPLICATION: "the time of the last replication of {subjects} to {new}",
    Reason.CAN_RUN: "{subjects} can run on {new}",
    Reason.STAYS_LOCKED: "guests that stay locked: {vmids}",
    Reason.RENAME_BY_HAND: "{subject} still names {old} in {details}: change that yourself",
    Reason.NAMES_DEAD_NODE: (
        "{subject} still names {old} in {details}: check whether a moved guest needs that"
    ),
    Reason.UNKNOWN_FILE_NAMES_NODE: (
        "whether {old} means the node in {details} of the unknown file {subject}"
    ),
    Reason.GRAPHS_STAY: "{subject} has the graphs of {old}",
    Reason.CONF_STAYS: "corosync.conf stays, since the cluster is using it",
}

SENTENCES: Final[Mapping[Enum, str]] = (
    _OF_ANY_PLAN
    | _OF_RESTORED_GUESTS
    | _OF_RESTORED_FILES
    | _OF_HOSTS
    | _OF_MOVES
    | OF_CHECK
    | OF_UNDO
    | OF_MERGE
)

KEPT_PARTS: Final[Mapping[Enum, str]] = {
    Reason.SECRET_IN_USE: "the keys and state in use",
    Reason.CREDENTIALS_STAY: "the credentials in {}",
    Reason.NEWER_ENTRY: "newer entries",
    Reason.SENSITIVE: "its permissions",
}
"""How the last line names what stays, if that is only a part of the subject."""
