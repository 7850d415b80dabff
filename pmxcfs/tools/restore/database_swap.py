"""Replaces a host's database and corosync's files, while its services are stopped."""

import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import this_host
from pmxcfs.core.corosync_conf.parser import version_of
from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.host.files import sync, write_atomically
from pmxcfs.core.ids import LOCAL_NODE_ID
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, STATE_DIR
from pmxcfs.core.pve.files import Role, kind_of
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.core.tree.operations import Delete
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline import guests, snapshots
from pmxcfs.tools.paths import VIRTUAL_FILES
from pmxcfs.tools.planner.plan import (
    DIRECTORY,
    FileChange,
    Replacement,
    Snapshot,
)
from pmxcfs.tools.restore.proposals.installations import (
    lists_several_nodes,
    snapshot_of,
)
from pmxcfs.tools.restore.restore_points import copy_corosync_files
from pmxcfs.tools.system import host
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.state_names import BEFORE_RESTORE_PREFIX

DATABASE = STATE_DIR / DATABASE_NAME


def replace_host(
    replacement: Replacement,
    changes: Iterable[FileChange],
    last_check: Callable[[], None],
    before_swap: Callable[[], None] = lambda: None,
) -> list[Path]:
    """Build, check, stop, replace, start and verify. Return where the old files are."""
    if replacement.has_joined:
        _load_current_conf()
        return []
    tree = replacement.tree
    STATE_DIR.mkdir(mode=0o750, exist_ok=True)
    with snapshots.temporary_file_for(DATABASE) as database:
        if tree is not None:
            apply_to_tree(changes, tree)
            if not replacement.is_revert:
                apply_to_tree(_removal_of_locks(tree), tree)
            snapshots.build(tree, database)  # a full disk shows before anything is stopped
        last_check()
        kept = _stop_and_replace(replacement, database, before_swap)
    _start(replacement)
    if tree is None:
        _load_current_conf()
    else:
        _verify(snapshot_of(tree))
    return kept


def apply_to_tree(changes: Iterable[FileChange], tree: Tree) -> None:
    """Change a tree that no daemon serves."""
    now_s = int(time.time())
    memdb = Memdb(tree, now_s)
    for change in changes:
        if change.before is not None:
            memdb.apply(Delete(change.source or change.path), LOCAL_NODE_ID, now_s, now_s)
        if change.after is DIRECTORY:
            guests.add(memdb, change.path, None, now_s)
        elif change.after is not None:
            guests.add(memdb, change.path, change.after, now_s)


def _removal_of_locks(tree: Tree) -> list[FileChange]:
    """Return the changes that drop a backup's locks, whose holders are gone."""
    paths = sorted((tree.path_of(each.inode) for each in tree.entries()), reverse=True)
    return [
        FileChange(path, DIRECTORY, None)
        for path in paths
        if path.startswith(LOCK_DIRECTORY + b"/")
    ]


def _stop_and_replace(
    replacement: Replacement, database: Path, before_swap: Callable[[], None]
) -> list[Path]:
    kept: list[Path | None] = []
    has_corosync = bool(replacement.conf or this_host.text_in_use(host.CONF))
    if has_corosync:
        kept.append(_keep_corosync_files())
        host.systemctl("stop", host.PMXCFS, host.COROSYNC)
    else:
        host.systemctl("stop", host.PMXCFS)
    try:
        with snapshots.exclude_daemon(DATABASE):
            before_swap()
            if replacement.tree is None:
                kept.append(host.set_database_aside())
            if replacement.key:
                write_atomically(host.KEY, replacement.key, 0o400)
            elif replacement.is_revert and has_corosync:  # pvecm add refuses a host with a key
                host.KEY.unlink(missing_ok=True)
            if replacement.conf:
                write_atomically(host.CONF, replacement.conf, 0o644)
            elif has_corosync:
                host.CONF.unlink()
        if replacement.tree is not None:
            kept.append(snapshots.restore(database, DATABASE))
    except (OSError, StorageError) as error:
        raise CommandError(
            f"{error}. pve-cluster is stopped: remove the cause, and run the command again"
        ) from error
    return [path for path in kept if path is not None]


def _start(replacement: Replacement) -> None:
    running.run_tool("systemctl", "reset-failed", host.PMXCFS, host.COROSYNC)
    if replacement.conf:
        host.systemctl("start", host.COROSYNC, host.PMXCFS)
    else:
        host.systemctl("start", host.PMXCFS)
    if replacement.is_revert and lists_several_nodes(replacement.conf):
        host.wait_until(host.is_mounted, "/etc/pve to be mounted", "see pmxcfs-ctl explain")
    else:
        host.wait_until(host.is_writable, "/etc/pve to become writable", "see pmxcfs-ctl explain")


def _verify(wanted: Snapshot) -> None:
    """Read the settings back through the mount. Proxmox VE renews keys as soon as it can write."""
    mount = Mount(MOUNTPOINT)
    for path, content in wanted.files.items():
        is_hidden = path.partition(b"/")[0] in (*guests.VIRTUAL_LINKS, *VIRTUAL_FILES)
        is_compared = kind_of(path).role is Role.SETTING or path == COROSYNC_CONF
        if is_compared and not is_hidden and mount.read(path) != content:
            raise CommandError(
                f"pmxcfs runs again, but {printable(path)} is not the backup's: see pmxcfs-ctl "
                "explain"
            )


def _load_current_conf() -> None:
    """Replace the backup's node list, with which corosync has rejoined, by the cluster's."""
    host.wait_until(
        lambda: bool(version_of(this_host.read_conf(host.CONF))),
        "the cluster's corosync.conf",
        "see pmxcfs-ctl explain",
    )
    running.reload()
    host.wait_until(
        lambda: bool(running.version()),
        "corosync to load the cluster's corosync.conf",
        "run systemctl restart corosync on this host",
    )


def _keep_corosync_files() -> Path:
    prefix = time.strftime(f"{BEFORE_RESTORE_PREFIX}%Y%m%dT%H%M%S-", time.gmtime())
    place = Path(tempfile.mkdtemp(prefix=prefix, dir=STATE_DIR))
    host.CONF.parent.mkdir(mode=0o755, exist_ok=True)
    copy_corosync_files(place)
    sync(STATE_DIR)
    return place
