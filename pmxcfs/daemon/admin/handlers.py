"""The request handlers behind ``pmxcfs-ctl`` and the Prometheus endpoint.

Nothing here goes through the mount or waits for quorum. Only the metrics query corosync.

Source: docs/formats.md, "The control socket".
"""

import json
import os
from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from threading import get_native_id
from typing import Any

import trio

from pmxcfs.core.control.conf_state import read_host_conf
from pmxcfs.core.control.node_report import KeptTreeReport, NodeReport
from pmxcfs.core.corosync.statistics import Statistics, read_statistics
from pmxcfs.core.corosync_conf.parser import ip_of
from pmxcfs.core.corosync_conf.this_host import has_address
from pmxcfs.core.host.damage_record import load_damage
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.host.mountpoint import FOUND_PREFIX
from pmxcfs.core.host.procfs import needs_only_cpu
from pmxcfs.core.ids import NodeId
from pmxcfs.core.options import BACKUP_STAMP_NAME, BACKUP_TIMER
from pmxcfs.core.storage.kept.merge_bases import read_metadata
from pmxcfs.core.storage.logs import left_out_logs
from pmxcfs.core.tree.entry import is_private
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.admin import metrics
from pmxcfs.daemon.admin.components import Components
from pmxcfs.daemon.admin.control import RefusedError, Reply, Request, RequestHandler
from pmxcfs.daemon.admin.ha_locks import HaLockWatch
from pmxcfs.daemon.admin.kept_trees import merged_checksums, nodes_with_unmerged_trees
from pmxcfs.daemon.admin.node_state import DiskSnapshot, node_name, status_report
from pmxcfs.daemon.history.feed import PathChange
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.timer import now_s, steady_s
from pmxcfs.daemon.process.logging import is_debug_on, set_debug
from pmxcfs.daemon.status.values import Table

DISK_WAIT_S_MAX = 1.0
"""The timeout for inspecting the database's files, after which the disk counts as unresponsive."""

BUSY_WAITS_MAX = 3
"""How many such timeouts an inspection gets that only lacks a processor."""

STATISTICS_WAIT_S_MAX = 1.0

HISTORY_WAIT_S_MAX = 4.0
"""The timeout for flushing the history. Client and server abort a whole request after 5 s."""

START_S_MAX = 60
"""An upper bound for the time from process start until the daemon can answer queries."""

LOG_PERIOD_S = 0.25
LOG_ENTRIES_MAX = 10_000


METRICS_FRESH_S = 1.0
"""How long the rendered metrics are cached, so that frequent scrapes are cheap."""


class AdminHandlers:
    """Answers the requests to the control socket, the status socket and the metrics listener."""

    def __init__(self, components: Components) -> None:
        self._components = components
        # A hanging disk blocks no more threads than this, however often it is queried.
        self._inspector = 0  # the thread that last began to inspect the disk
        self._disk_limiter = trio.CapacityLimiter(2)
        self._corosync_limiter = trio.CapacityLimiter(1)
        self._statistics: Statistics | None = None
        self.ha_locks = HaLockWatch(components)
        self._start_times = now_s(), int(steady_s())
        self._metrics_text = b""
        self._metrics_made_s = -METRICS_FRESH_S

    def all(self) -> dict[str, RequestHandler]:
        """Return the handler for each request name that the control socket accepts."""
        return {
            "status": self._status,
            "unmerged": self._unmerged,
            "values": self._values,
            "debug": self._debug,
            "log": self._log,
            "watch": self._watch,
            "metrics": self._metrics,
            "found": self._bootstrap,
            "history": self._history,
        }

    def line(self) -> bytes:
        """Return the one-line JSON status that the status socket sends to each client."""
        driver = self._components.driver
        status = self._components.status.node.status
        guarantee = driver.fsyncs.guarantee
        storage = self._components.storage
        return virtual_files.status_line(
            driver.replica,
            status,
            self._components.process,
            guarantee,
            behind_s=storage.progress.behind_s,
            has_unsaved_tree=bool(storage.merge_jobs.unsaved_trees),
        )

    async def metrics(self) -> bytes:
        """Return all metrics in Prometheus' text format. The result is cached for one second."""
        if trio.current_time() - self._metrics_made_s >= METRICS_FRESH_S:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read_statistics)
                state = await self._state(include_private=False)
            self._metrics_made_s = trio.current_time()
            self._metrics_text = metrics.metrics_text(self._components, state, self._statistics)
        return self._metrics_text

    async def _read_statistics(self) -> None:
        replica = self._components.driver.replica
        statistics = None
        if not replica.is_standalone:
            with trio.move_on_after(STATISTICS_WAIT_S_MAX):
                statistics = await in_thread(
                    read_statistics,
                    replica.node_id,
                    abandon_on_cancel=True,
                    limiter=self._corosync_limiter,
                )
        self._statistics = statistics

    async def _status(self, request: Request) -> Reply:
        return {"status": await self._state(include_private=request.is_root)}

    async def _unmerged(self, request: Request) -> Reply:
        """Handle the ``unmerged`` request: report which nodes have unmerged changes.

        When a synchronisation replaces a node's files, the node keeps its old tree.
        The reply says which nodes have a kept tree that has not been merged back yet. It is built
        without querying the other nodes.
        """
        replica = self._components.driver.replica
        names = [*nodes_with_unmerged_trees(replica, self._components.status)]
        is_here = any(not tree["is_merged"] for tree in (await self._disk_snapshot()).lost_trees)
        is_here |= bool(self._components.storage.merge_jobs.unsaved_trees)
        return {"here": is_here and not replica.is_standalone, "elsewhere": names}

    async def _state(self, *, include_private: bool) -> NodeReport:
        """Build this node's status report.

        This inspects the database's files and pings the other nodes' daemons, concurrently.
        The paths of held locks are only included with ``include_private``.
        """
        files, answers = DiskSnapshot(), dict[NodeId, bool]()

        async def ask_disk() -> None:
            nonlocal files
            files = await self._disk_snapshot()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_disk)
            if (majority := self._components.driver.fsyncs.majority) is not None:
                answers.update(await majority.pinger.ping_members())
        present_s = now_s()
        state = status_report(
            self._components, files, answers, present_s, include_private=include_private
        )
        state["ha"] = self.ha_locks.report()
        for part in (state["quorum"], state["sync"], state["database"], *state["corosync"]):
            if part["since_s"] is not None:
                part["since_s"] = self._correct_for_clock_step(part["since_s"], present_s)
        state["started_s"] = self._correct_for_clock_step(state["started_s"], present_s)
        return state

    def _correct_for_clock_step(self, moment_s: int, present_s: int) -> int:
        """Return the UNIX time of a past event, corrected if the system clock has jumped since.

        ``moment_s`` is the clock's reading at the event, and ``present_s`` its reading now. A jump
        is only detected if ``moment_s`` now lies in the future, or before the daemon's start. Then
        ``moment_s`` is shifted by as much as the clock has jumped since the daemon started.
        """
        began_s, began_steady_s = self._start_times
        ran_s = int(steady_s()) - began_steady_s
        if 0 <= present_s - moment_s <= ran_s + START_S_MAX:
            return moment_s
        return moment_s + present_s - began_s - ran_s

    async def _disk_snapshot(self) -> DiskSnapshot:
        """Inspect the database's files and file system in a thread, and return the findings.

        If the disk hangs or fails, the result has only default values, with ``answers`` false.
        """
        components = self._components
        replica = self._components.driver.replica
        entry = replica.memdb.tree.find(COROSYNC_CONF)
        text = None if entry is None else entry.data
        merged = merged_checksums(replica)
        snapshot = DiskSnapshot()

        def inspect_disk() -> DiskSnapshot:
            self._inspector = get_native_id()
            return _inspect_disk(components, text, merged)

        async def give_up(scope: trio.CancelScope) -> None:
            nonlocal snapshot
            for _ in range(BUSY_WAITS_MAX):
                await trio.sleep(DISK_WAIT_S_MAX)
                if not needs_only_cpu(self._inspector):
                    break
            else:
                snapshot = DiskSnapshot(answers=True)  # the disk is not to blame
            scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up, nursery.cancel_scope)
            with suppress(OSError):
                snapshot = await in_thread(
                    inspect_disk, abandon_on_cancel=True, limiter=self._disk_limiter
                )
            nursery.cancel_scope.cancel()
        return snapshot

    async def _values(self, request: Request) -> Reply:
        tables = self._components.status.node.status.tables()
        return {"values": {name: _keys(table) for name, table in tables.items()}}

    async def _debug(self, request: Request) -> Reply:
        if request.arguments:
            if not request.is_root:
                raise RefusedError("forbidden", "only root may turn debug logging on or off")
            set_debug(request.flag("on"))
        return {"debug": is_debug_on()}

    async def _bootstrap(self, request: Request) -> Reply:
        """Handle the ``bootstrap`` request: start the cluster with this node's new database.

        A node with a new database (a newcomer) normally waits for the absent nodes, because they
        may have the cluster's files. This request ends that wait.
        """
        if not request.is_root:
            raise RefusedError("forbidden", "only root may bootstrap a cluster")
        may_bootstrap = self._components.driver.replica.may_bootstrap
        self._components.driver.bootstrap()
        return {"found": may_bootstrap}

    async def _metrics(self, request: Request) -> Reply:
        return {"metrics": (await self.metrics()).decode()}

    async def _history(self, request: Request) -> Reply:
        """Handle the ``history`` request: flush the queued file changes to ``history.db``.

        If that database may still lack recent changes, the reply's ``doubt`` field says why.
        """
        if not request.is_root:
            raise RefusedError("forbidden", "only root may access the history of file changes")
        history = self._components.history
        driver = self._components.driver
        if history is None:
            return {"history": None}
        token = trio.lowlevel.current_trio_token()
        written = trio.Event()

        def on_written() -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(written.set)

        await self._components.feed.settle()
        history.flush(on_written)
        with trio.move_on_after(HISTORY_WAIT_S_MAX):
            await written.wait()
        doubt = history.trouble if written.is_set() else "writing history.db is taking too long"
        if not driver.is_settled or driver.replica.refusal is not None:
            doubt = (
                doubt or "this node is read-only or not in sync; run pmxcfs-ctl explain for details"
            )
        counts = {"written": history.written, "missed": history.missed}
        return {"history": {**counts, "doubt": doubt}}

    async def _log(self, request: Request) -> AsyncGenerator[Reply, None]:
        count = request.number("count", virtual_files.LOG_FILE_ENTRIES, LOG_ENTRIES_MAX)
        log = self._components.status.node.status.log
        sent = set[Any]()
        revision = -1
        while True:
            if log.revision != revision:
                revision = log.revision
                entries = list(log.entries())
                news = [entry for entry in entries if entry.key not in sent]
                sent = {entry.key for entry in entries}
                for entry in reversed(list(islice(news, count))):
                    yield {"entry": json.loads(virtual_files.log_line(entry))}
                count = LOG_ENTRIES_MAX
            if not request.flag("follow"):
                return
            await trio.sleep(LOG_PERIOD_S)

    async def _watch(self, request: Request) -> AsyncGenerator[Reply, None]:
        path = request.text("path").encode(errors="surrogateescape").strip(b"/")
        if is_private(path) and not request.is_root:
            raise RefusedError("forbidden", "only root may watch private paths")
        hides = (lambda path: False) if request.is_root else is_private
        with self._components.feed.watch(path, hides) as watcher:
            yield {"watching": request.text("path")}
            while True:
                changes, missed = await watcher.take()
                for change in changes:
                    if change.caller is not None:
                        await change.caller.wait()
                    yield self._change(change)
                if missed:
                    yield {"missed": missed}

    def _change(self, seen: PathChange) -> Reply:
        replica = self._components.driver.replica
        membership = self._components.status.node.status.membership
        author = None if seen.caller is None else seen.caller.author
        return {
            "change": {
                "action": seen.action,
                "path": _text(seen.path),
                "target": None if seen.target is None else _text(seen.target),
                "size": seen.size,
                "tree_version": seen.version,
                "node_id": seen.writer,
                "node": node_name(seen.writer, replica, membership),
                "time_s": seen.time_s,
                "is_sync": seen.is_sync,
                "program": None if author is None else author.program,
                "login": None if author is None else author.login,
                "user": None if author is None else author.user,
            }
        }


def _inspect_disk(
    components: Components, tree_conf: bytes | None, merged: frozenset[str]
) -> DiskSnapshot:
    """Collect the facts for a status report that need disk access, such as the free space.

    The database is not opened. The call blocks if the disk hangs.

    Args:
        components: the parts of the running daemon.
        tree_conf: the content of /etc/pve/corosync.conf; None if there is none.
        merged: the checksums of the kept trees that were already merged into /etc/pve.
    """
    options = components.options
    database = components.options.database
    space = os.statvfs(database.parent)
    kept = components.kept_trees.kept()
    announced = components.status.node.status.membership.ip_of(options.node_name) or b""
    address = announced.decode(errors="replace")
    return DiskSnapshot(
        answers=True,
        path=str(database),
        size_bytes=_size_of(database),
        free_bytes=space.f_bavail * space.f_frsize,
        kept_trees=tuple(map(str, kept)),
        lost_trees=tuple(_kept_trees(kept, merged)),
        left_out_journals=tuple(map(str, left_out_logs(database, options.run_dir))),
        found_below_mount=tuple(map(str, sorted(options.state_dir.glob(f"{FOUND_PREFIX}*")))),
        restart_flag=components.ipc.trouble is not None and options.restart_flag.exists(),
        is_unmounted=mount_on(options.mountpoint) is None,
        foreign_address=address if ip_of(address) and not has_address(address) else None,
        backup={
            "enabled_s": _mtime_s(BACKUP_TIMER),
            "last_good_s": _mtime_s(options.state_dir / BACKUP_STAMP_NAME),
            "damaged_units": len({each["unit"] for each in load_damage(options.state_dir)}),
        },
        conf=read_host_conf(options.corosync_conf, tree_conf),
    )


def _mtime_s(path: Path) -> int | None:
    try:
        return int(path.lstat().st_mtime)
    except OSError:
        return None


def _kept_trees(kept: Iterable[Path], merged: frozenset[str]) -> Iterator[KeptTreeReport]:
    for path in kept:
        metadata = read_metadata(path)
        if metadata is not None and not metadata.is_rescued:
            is_merged = metadata.is_merged or metadata.checksum in merged
            yield {
                "path": str(path),
                "began_s": metadata.began_s,
                "ended_s": metadata.ended_s,
                "is_merged": is_merged,
            }


def _size_of(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except OSError:
        return None


def _keys(table: Table) -> dict[str, dict[str, int]]:
    return {
        _text(key): {"version": value.version, "size": len(value.data)}
        for key, value in table.values.items()
    }


def _text(raw: bytes) -> str:
    return raw.decode(errors="replace")
