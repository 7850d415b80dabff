"""Gathers the facts for a restore: from the backup, this host, corosync and the history."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf import this_host
from pmxcfs.core.corosync_conf.parser import Host, version_of
from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.history.db_reader import READ_ERRORS, History
from pmxcfs.core.options import DATABASE_NAME, HISTORY_NAME, STATE_DIR, host_name
from pmxcfs.core.terminal.output import path_argument
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.backup.host_backups import installation
from pmxcfs.tools.check import Ask
from pmxcfs.tools.offline import catalog, guests
from pmxcfs.tools.offline.archive_reader import HOST_FILES, KEY
from pmxcfs.tools.offline.backup_reader import open_backup
from pmxcfs.tools.offline.candidates import Form
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.planner.decisions import Kind, Reason
from pmxcfs.tools.planner.plan import (
    Files,
    Plan,
    Snapshot,
    places_of,
)
from pmxcfs.tools.restore import roll_forward_record
from pmxcfs.tools.restore.database_swap import DATABASE, apply_to_tree
from pmxcfs.tools.restore.proposals.evidence import Observed, pasts_in
from pmxcfs.tools.restore.proposals.installations import (
    Source,
    ThisHost,
    snapshot_of,
)
from pmxcfs.tools.restore.proposals.roll_forward import is_tree_lost, plan_roll_forward
from pmxcfs.tools.system import host, task_log
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import GuestActivity, guests_running_here
from pmxcfs.tools.timeline.history_file import open_history
from pmxcfs.tools.timeline.lookup import versions_of
from pmxcfs.tools.timeline.recorded import Timeline, Transition


def read_source(path: Path, node: str | None) -> Source:
    """Read a backup in any form; fail if it is damaged."""
    named = node.encode() if node else None
    with open_backup(path, node=named, node_of_loose=host_name().encode()) as backup:
        found = backup.examine()
    sentences = list(dict.fromkeys(problem.sentence for problem in found.problems))
    if not found.is_sound:
        if backup.lacks_node and backup.found.is_sound:
            raise guests.unknown_node_error(found)
        if backup.hint:
            way = backup.hint
        elif found.is_readable:
            way = f"Repair it first: pmxcfs-db repair {path_argument(backup.name)} repaired.db"
        else:
            way = "Use another backup"
        raise CommandError(f"{backup.name} cannot be restored: {'; '.join(sentences[:3])}. {way}")
    host_files = dict(backup.host_files)
    key = host_files.pop(KEY, b"")
    warnings = [*sentences, *guests.left_out(found)]
    archive = catalog.describe(path, installation()) if path.is_file() else None
    return Source(
        found.tree,
        snapshot_of(found.tree),
        key,
        host_files,
        warnings,
        path_argument(path),
        is_own=archive is not None and archive.is_own,
        time_s=archive.time_s if archive else None,
        volumes=backup.volumes,
        is_file_copy=backup.form is Form.FILES,
        is_loose=backup.is_loose,
        gaps=[Kind.IMPOSSIBLE.of(None, Reason.PARTLY_UNDERSTOOD)] if backup.unplaced else [],
    )


@contextmanager
def recorded_history() -> Iterator[Timeline | None]:
    """Yield the history, whether or not the daemon runs; None if it cannot be read."""
    with ExitStack() as stack:
        timeline = None
        with suppress(OSError, *READ_ERRORS):
            history = stack.enter_context(closing(History(STATE_DIR / HISTORY_NAME)))

            def content_of(digest: bytes) -> bytes | None:
                with suppress(*READ_ERRORS):  # the disk that damaged the database has it too
                    return history.content(digest)
                return None

            timeline = Timeline(history.revisions(), cache(content_of), history.begins_ms)
        yield timeline


class RolledForward(NamedTuple):
    """A backup with the history's later changes.

    Attributes:
        plan: those changes, and what is said about them.
        until_ms: the time of the state that the backup has with them.
        record: lets a second restore take the same changes. The daemon must be stopped.
    """

    source: Source
    plan: Plan
    until_ms: int
    record: Callable[[], None]


def rolled_forward(here: ThisHost, source: Source, ask: Ask) -> RolledForward:
    """Add the history's later changes to a backup, if the database is lost."""
    history = STATE_DIR / HISTORY_NAME
    key = roll_forward_record.key_for(source.tree.root)
    is_lost = is_tree_lost(here, source)
    end = None if is_lost else roll_forward_record.read(history, key)
    until_ms = 0 if source.is_file_copy else (source.tree.root.mtime + 1) * 1000
    if not is_lost and end is None:
        return RolledForward(source, Plan(), until_ms, lambda: None)
    with recorded_history() as timeline:
        plan = plan_roll_forward(here, source, timeline, ask, earlier_end=end)
    if timeline is None or not (plan.changes or plan.failures):
        return RolledForward(source, plan, until_ms, lambda: None)
    revisions = (each.revision for own in timeline.paths.values() for each in own)
    considered = (each for each in revisions if end is None or each.number <= end)
    last = max(considered, key=lambda each: each.number)
    apply_to_tree(plan.changes, source.tree)
    source = replace(source, snapshot=source.snapshot.after(plan.changes))
    record = partial(roll_forward_record.write, history, key, last.number)
    return RolledForward(source, plan, last.time_ms, record)


def earlier_versions(vmids: Collection[int]) -> dict[int, list[bytes]]:
    """Return the versions of some guests that the history has, newest first."""
    found: defaultdict[int, list[Transition]] = defaultdict(list)
    with suppress(OSError, *READ_ERRORS), closing(History(STATE_DIR / HISTORY_NAME)) as history:
        timeline = Timeline(history.revisions(), cache(history.content))
        for path, changes in timeline.paths.items():
            if (guest := parse_guest_path(path)) and guest.vmid in vmids:
                found[guest.vmid] += changes
        return {
            vmid: [
                timeline.text_of(x.before) for x in sorted(own, key=lambda x: -x.revision.number)
            ]
            for vmid, own in found.items()
        }
    return {}


def files_in_restore_point(place: Path) -> Files:
    """Return the files in a restore point's snapshot; none if it is unreadable."""
    try:
        return snapshot_of(examine(place / DATABASE_NAME, is_complete=True).tree).files
    except StorageError:
        return {}


def read_restore_point(place: Path) -> tuple[Source, bytes]:
    """Return what a restore point has kept of a whole host, and that host's corosync.conf."""
    found = examine(place / DATABASE_NAME, is_complete=True)
    if found.is_refused:
        raise CommandError(f"{place / DATABASE_NAME} is damaged: see pmxcfs-db check")
    key = this_host.read_conf(place / host.KEY.name)
    conf = this_host.text_in_use(place / host.CONF.name)
    return Source(found.tree, snapshot_of(found.tree), key, {}, []), conf


def host_by_database() -> ThisHost:
    """Read this host, whether or not its daemon runs."""
    try:
        found = examine(DATABASE)
    except StorageError:  # a lost database is the usual reason for a restore
        return _this_host(host_name(), Snapshot({}), is_sound=False)
    return _this_host(host_name(), snapshot_of(found.tree), is_sound=found.is_sound)


def host_by_mount(node: str, mount: Mount) -> ThisHost:
    """Read this host through its running daemon."""
    return _this_host(node, mount.snapshot(), is_sound=True)


def _this_host(name: str, snapshot: Snapshot, *, is_sound: bool) -> ThisHost:
    conf = this_host.text_in_use(host.CONF)
    key = this_host.read_conf(host.KEY)
    others = {
        path: this_host.read_conf(Path("/", path.decode())) for path in HOST_FILES if path != KEY
    }
    return ThisHost(name, snapshot, is_sound, conf, key, others)


def has_usable_database() -> bool:
    """Whether this host's database has the present files, and a daemon could start from it."""
    with suppress(StorageError):
        return not (process.has_lost(DATABASE) or examine(DATABASE, is_complete=True).is_refused)
    return False


def own_links(node: Host, address: str | None) -> dict[int, str]:
    """Return this host's address for each link, when it takes the place of a backup's node."""
    if address:
        if not this_host.has_address(address):
            raise CommandError(f"no interface of this host has the address {address}")
        return {node.links[0]: address}
    unchanged = {link: each for link, each in node.by_link.items() if this_host.has_address(each)}
    return unchanged or {node.links[0]: host.own_address()}


def is_rejoining() -> bool:
    """Whether corosync has reached the cluster, and still runs with a backup's node list."""
    return len(running.versions_of_nodes()) > 1 and not running.version()


@contextmanager
def observe(
    here: ThisHost, source: Source, mount: Mount, *, is_ha_armed: bool
) -> Iterator[Observed]:
    """Yield what a rollback can see of the cluster from this host, with the history open."""
    activity = GuestActivity(mount.text)
    is_in_use = version_of(here.conf) == max(running.versions_of_nodes().values(), default=None)
    observed = Observed(
        node=here.name,
        conf=here.conf if is_in_use else b"",
        running_here=guests_running_here(),
        running=activity.reported_running(),
        tasks={} if source.is_single_file else _tasks_since(source, mount),
        is_standalone=here.is_standalone,
        is_ha_armed=is_ha_armed,
        objection=activity.objection,
        versions_of=versions_of,
    )
    with closing(ExitStack()) as stack:  # an error of the caller is no error of the history
        yield observed if process.is_in_use() else _with_history(observed, source, stack)


def _tasks_since(source: Source, mount: Mount) -> dict[int, list[str]]:
    """Return the types of each guest's tasks that began after the backup.

    Times are in whole seconds. A task that the backup shows began no later than its file changed.
    """
    tree = source.tree
    entries = {vmid: tree.find(path) for vmid, path in places_of(source.snapshot.files).items()}
    tasks = defaultdict(list)
    for task in task_log.read_tasks(mount.text(b".clusterlog")):
        entry = entries.get(task.vmid) or tree.root
        is_after_archive = source.time_s is not None and task.start_s >= source.time_s
        if task.vmid and (task.start_s > entry.mtime or is_after_archive):
            tasks[task.vmid].append(task.type)
    return dict(tasks)


def _with_history(observed: Observed, source: Source, stack: ExitStack) -> Observed:
    """Add what the history has recorded since the backup, unless it lacks the latest changes."""
    root = source.tree.root
    with suppress(CommandError, *READ_ERRORS):
        history, is_current = stack.enter_context(open_history(STATE_DIR))
        if is_current:
            timeline = Timeline(history.revisions(), cache(history.content), history.begins_ms)
            observed = replace(observed, timeline=timeline)
            if source.is_single_file or source.is_file_copy:
                # Its age is unknown, so no VMID counts as used again.
                guests, files = pasts_in(timeline, 0, 0)
                guests = {vmid: replace(past, created=0) for vmid, past in guests.items()}
                if source.is_file_copy:  # what it lacks may have been removed long before it
                    vmids = places_of(source.snapshot.files)
                    guests = {vmid: past for vmid, past in guests.items() if vmid in vmids}
                    files = {x: past for x, past in files.items() if x in source.snapshot.files}
                return replace(observed, guests=guests, files=files)
            guests, files = pasts_in(timeline, root.version, root.mtime)
            backup_ms = ((source.time_s or root.mtime) + 1) * 1000
            has_gap = any(each.version > root.version for each in timeline.gaps)
            is_whole = history.begins_ms <= backup_ms and not has_gap
            return replace(observed, guests=guests, files=files, has_whole_history=is_whole)
    return observed
