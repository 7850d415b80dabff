"""The two sides of a restore, a backup and this host, and whether they belong together."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pmxcfs.core.corosync_conf.identity import cluster_of
from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve.answers import RecordedVolumes
from pmxcfs.core.pve.files import ROOT_CERTIFICATE, ROOT_KEY, WEB_KEY, Role, kind_of
from pmxcfs.core.terminal.output import join_words
from pmxcfs.core.tree.entry import LOCK_DIRECTORY, ROOT_INODE
from pmxcfs.core.tree.paths import CLUSTER_ID, COROSYNC_CONF, is_within
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import Files, Snapshot, is_restorable


@dataclass(frozen=True, slots=True)
class Source:
    """An undamaged backup.

    Attributes:
        snapshot: the files of its tree.
        key: corosync's key, if the backup has it.
        host_files: its other files from outside /etc/pve.
        warnings: what it lacks.
        argument: how to name it in a command.
        is_own: whether it is an archive that this machine has made.
        is_single_file: whether it consists of the present files and one saved copy.
        volumes: what the storages had when it was made, if it has recorded that.
        time_s: when it was made, if it is one of our archives.
        is_file_copy: whether it consists of files, and so does not show when it was made.
        is_loose: whether it has only some files, in a layout of its own.
        gaps: what was not understood of it, or is missing in it: about a guest, or about all.
    """

    tree: Tree
    snapshot: Snapshot
    key: bytes
    host_files: Mapping[bytes, bytes]
    warnings: list[str]
    argument: str = "BACKUP"
    is_own: bool = False
    time_s: int | None = None
    is_single_file: bool = False
    volumes: RecordedVolumes | None = None
    is_file_copy: bool = False
    is_loose: bool = False
    gaps: Sequence[Decision] = ()

    @property
    def notes(self) -> list[Decision]:
        """Its warnings, for a plan."""
        return [Kind.NOTE.of(each, Reason.BACKUP_WARNING) for each in self.warnings]

    @property
    def conf(self) -> bytes:
        """The corosync.conf of its tree; nothing if it is not of a cluster."""
        return conf_of(self.snapshot)


@dataclass(frozen=True, slots=True)
class ThisHost:
    """The host that is restored.

    Attributes:
        snapshot: what can be read of its /etc/pve.
        is_sound: whether that is all of it.
        conf: the corosync.conf in /etc/corosync, unless it is Debian's sample.
        key: corosync's key.
        host_files: its other files from outside /etc/pve.
    """

    name: str
    snapshot: Snapshot
    is_sound: bool
    conf: bytes
    key: bytes
    host_files: Mapping[bytes, bytes]

    @property
    def is_standalone(self) -> bool:
        """Whether it belongs to no cluster."""
        return not self.conf and not conf_of(self.snapshot)


def snapshot_of(tree: Tree) -> Snapshot:
    """Return the files and directories of a tree."""
    files = {}
    directories = set()
    for entry in tree.entries():
        path = tree.path_of(entry.inode)
        if entry.inode == ROOT_INODE or is_within(path, LOCK_DIRECTORY):
            continue
        if entry.is_directory:
            directories.add(path)
        else:
            files[path] = entry.data.ljust(entry.size, b"\0")
    return Snapshot(files, frozenset(directories))


def conf_of(snapshot: Snapshot) -> bytes:
    """Return the corosync.conf among these files; nothing if it describes no cluster."""
    conf = snapshot.files.get(COROSYNC_CONF, b"")
    return b"" if settings_of(conf).is_sample else conf


def lists_several_nodes(conf: bytes) -> bool:
    """Whether a corosync.conf has more than one node."""
    return len(settings_of(conf).hosts) > 1


def is_same_installation(here: ThisHost, backup: Snapshot) -> bool:
    """Whether the host's keys are the successors of the backup's, and so are in use.

    corosync's files and ``cluster-id`` do not count: they outlive a lost database or the removal of
    all files, after which Proxmox VE makes new keys.
    """
    if not here.is_sound:
        return False
    ours = _marks(here.snapshot.files) | {"cluster-id": None}
    is_shared, differences = _compared(ours, _marks(backup.files))
    return is_shared or not (differences or is_wiped(here.snapshot.files, backup.files))


def is_origin(here: ThisHost, source: Source, origin: str) -> bool:
    """Whether this machine is evidently the backup's node ``origin``, which then runs nowhere else.

    An equal name is no evidence. All nodes of a cluster have its keys, so there it is needed too.
    """
    if source.conf and origin != here.name:
        return False
    is_shared, _ = _compared(_marks(here.snapshot.files), _marks(source.snapshot.files))
    return source.is_own or is_shared


def is_wiped(present: Files, backup: Files) -> bool:
    """Whether all files were removed, apart from those that Proxmox VE creates by itself."""

    def has_settings(files: Files) -> bool:
        kinds = ((path, kind_of(path)) for path in files if is_restorable(path))
        return any(kind.role is Role.SETTING and path != b"vzdump.cron" for path, kind in kinds)

    has_old_key = any(x in backup and present.get(x) == backup[x] for x in (ROOT_KEY, WEB_KEY))
    return has_settings(backup) and not has_settings(present) and not has_old_key


def check_same_cluster(
    here: ThisHost, source: Source, *, is_partial: bool = False
) -> list[Decision]:
    """Fail if a backup is another cluster's or host's; return what was not checked."""
    ours = _marks(here.snapshot.files, here.conf, here.key)
    is_shared, differences = _compared(ours, _marks(source.snapshot.files, source.conf, source.key))
    if is_shared:
        # The host may have been renamed since, or have founded a cluster.
        is_earlier_self = not source.conf and (here.is_standalone or is_partial)
        if is_earlier_self or _nodes_fit(here, source):
            return []
        raise _foreign_backup(here, [])
    if here.is_standalone and source.is_own and not source.conf:
        return []  # a lost /etc/pve gets new keys
    if not _nodes_fit(here, source) and not (source.is_loose and not source.conf):
        raise _foreign_backup(here, differences)
    owner = "host" if here.is_standalone else "cluster"
    if not differences:
        return [Kind.UNCHECKED.of(None, Reason.NO_MARK_TO_COMPARE, owner=owner)]
    if differences in (["root certificate"], ["corosync key"]):  # it may have been renewed
        return [Kind.UNCHECKED.of(None, Reason.MARK_RENEWED, owner=owner, mark=differences[0])]
    raise _foreign_backup(here, differences)


def _marks(files: Files, conf: bytes = b"", key: bytes = b"") -> dict[str, object]:
    """Return what tells installations with the same names and addresses apart."""
    return {
        "cluster_uuid": settings_of(conf).value("totem.cluster_uuid"),
        "cluster-id": files.get(CLUSTER_ID),
        "root certificate": files.get(ROOT_CERTIFICATE),
        "root key": files.get(ROOT_KEY),
        "pve-www.key": files.get(WEB_KEY),
        "corosync key": key,
    }


def _compared(ours: dict[str, object], theirs: dict[str, object]) -> tuple[bool, list[str]]:
    """Return whether any mark is equal, which is proof of one installation, and which differ."""
    in_both = [name for name in ours if ours[name] and theirs[name]]
    differences = [name for name in in_both if ours[name] != theirs[name]]
    return differences != in_both, differences


def _nodes_fit(here: ThisHost, source: Source) -> bool:
    if here.is_standalone:
        homes = {path for path in source.snapshot.directories if path.startswith(b"nodes/")}
        return not source.conf and (not homes or f"nodes/{here.name}".encode() in homes)
    ours = cluster_of(here.conf)
    theirs = cluster_of(source.conf)
    return ours is not None and theirs is not None and not ours.is_different_from(theirs)


def _foreign_backup(here: ThisHost, differences: list[str]) -> CommandError:
    what = "this installation" if here.is_standalone else "this host's cluster"
    reason = f"another {join_words(differences)}" if differences else "other nodes"
    advice = "To get files from it, use pmxcfs-db extract"
    if here.is_standalone:
        advice += (
            ". If this is a new installation that replaces the backup's host, restore all of it: "
            "pmxcfs-ctl restore BACKUP"
        )
    return CommandError(f"the backup is not of {what}: it has {reason}. {advice}")
