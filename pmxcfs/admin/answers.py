"""The control socket's answers, one for each request.

Nothing here goes through the mount, waits for quorum, or queries corosync.

Source: docs/protocol/interfaces.md, "The control socket".
"""

import json
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from pmxcfs.admin.conf_state import look_at_host
from pmxcfs.admin.control import CONTROL_NAME, Answerer, ControlSocket, RefusedError, Reply, Request
from pmxcfs.admin.node_report import LostTreeReport, NodeReport, ServiceReport
from pmxcfs.admin.state import Files, QueriedState, node_name, status_report
from pmxcfs.history.feed import ChangeFeed, PathChange
from pmxcfs.history.recorder import HistoryRecorder
from pmxcfs.ids import NodeId
from pmxcfs.loop.threads import in_thread
from pmxcfs.node import virtual_files
from pmxcfs.node.driver import Driver
from pmxcfs.node.fsync import FsyncWait
from pmxcfs.node.merge_storage import merged_checksums
from pmxcfs.node.status_driver import StatusDriver
from pmxcfs.node.timer import now_s, steady_s
from pmxcfs.options import Options
from pmxcfs.process.logging import DebugSwitch
from pmxcfs.process.mountpoint import FOUND_PREFIX
from pmxcfs.replication.fsync.guarantee import Guarantee
from pmxcfs.status.values import Table
from pmxcfs.storage.kept.common_trees import note_of
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.storage.leftovers import left_out_journals
from pmxcfs.storage.writer import Writer
from pmxcfs.tree.entry import is_private
from pmxcfs.tree.newcomer import COROSYNC_CONF

if TYPE_CHECKING:  # it needs corosync's libraries, which a standalone node can do without
    from pmxcfs.corosync.reconnecting import Trouble

DISK_WAIT_S_MAX = 1.0
"""How long to wait for the sizes of files. After that the disk counts as not responding."""

HISTORY_WAIT_S_MAX = 5.0

START_S_MAX = 60
"""The longest time from a daemon's start until it can be queried."""

LOG_PERIOD_S = 0.25
LOG_ENTRIES_MAX = 10_000


Troubles = Callable[[], "Mapping[str, Trouble | None]"]
"""Why each service of corosync is not usable; None for one that is."""


@dataclass(slots=True)
class Inquiries:
    """Answers the requests of the control socket.

    Attributes:
        driver: of the tree.
        status: what is known of the cluster.
        process: this daemon.
        options: where things are.
        kept_trees: what is kept beside the database.
        troubles: of corosync's services, by their names.
        switch: of the debug lines.
        exposition: returns the metrics as Prometheus reads them.
        guarantee: returns what a successful fsync means now.
        fsync_wait: returns who waits in fsync.
        roll: asks the members, within a second, and returns which of them answered.
        feed: reports the changes of the tree.
        ipc_trouble: returns why management tools cannot connect; None if they can.
        history: what records the changes; None if nothing does.
        storage: of the tree.
    """

    driver: Driver
    status: StatusDriver
    process: virtual_files.Process
    options: Options
    kept_trees: KeptTrees
    troubles: Troubles
    switch: DebugSwitch
    exposition: Callable[[], str]
    guarantee: Callable[[], Guarantee]
    fsync_wait: Callable[[], FsyncWait | None]
    roll: Callable[[], Awaitable[Mapping[NodeId, bool]]]
    feed: ChangeFeed
    ipc_trouble: Callable[[], str | None] = lambda: None
    history: HistoryRecorder | None = None
    storage: Writer | None = None
    _disk_looks: trio.CapacityLimiter = field(init=False)
    _began: tuple[int, int] = field(init=False)

    def __post_init__(self) -> None:
        # A hanging disk blocks no more threads than this, however often it is queried.
        self._disk_looks = trio.CapacityLimiter(2)
        self._began = now_s(), int(steady_s())

    def socket(self, gid: int) -> ControlSocket:
        """Return the control socket, for root and one group."""
        return ControlSocket(self.options.run_dir / CONTROL_NAME, gid, self.answerers())

    def answerers(self) -> dict[str, Answerer]:
        """Return the handler of each request."""
        return {
            "status": Answerer(self._status),
            "values": Answerer(self._values),
            "debug": Answerer(self._debug),
            "log": Answerer(self._log, streams=True),
            "watch": Answerer(self._watch, streams=True),
            "metrics": Answerer(self._metrics),
            "found": Answerer(self._bootstrap),
            "history": Answerer(self._history),
        }

    async def _status(self, request: Request) -> AsyncGenerator[Reply, None]:
        asked, present_s = await self._ask(), now_s()
        state = status_report(
            self.driver,
            self.status,
            self.process,
            self.options.database,
            asked,
            present_s,
            self.storage,
            sees_private=request.is_root,
        )
        troubles = self.troubles()
        corosync = [_trouble(name, troubles[name]) for name in troubles]
        for part in (state["quorum"], state["sync"], state["database"], *corosync):
            if part["since_s"] is not None:
                part["since_s"] = self._on_present_clock(part["since_s"], present_s)
        state["started_s"] = self._on_present_clock(state["started_s"], present_s)
        report: NodeReport = {
            **state,
            "mountpoint": str(self.options.mountpoint),
            "forced_local": self.options.is_local,
            "fsync": self.guarantee().value,
            "ipc_trouble": self.ipc_trouble(),
            "corosync": corosync,
            "debug": self.switch.is_on,
            "watchers": len(self.feed),
        }
        yield {"status": report}

    def _on_present_clock(self, moment_s: int, present_s: int) -> int:
        """Return a time of the past on the present clock, if the clock was set since then.

        A time before our start, or in the future, shows that. Smaller steps are not corrected.
        """
        began_s, began_steady_s = self._began
        ran_s = int(steady_s()) - began_steady_s
        if 0 <= present_s - moment_s <= ran_s + START_S_MAX:
            return moment_s
        return moment_s + present_s - began_s - ran_s

    async def _ask(self) -> QueriedState:
        """Query the disk and the other members at the same time."""
        files, answers = Files(), dict[NodeId, bool]()

        async def ask_disk() -> None:
            nonlocal files
            files = await self._files()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_disk)
            answers.update(await self.roll())
        return QueriedState(files, answers, self.fsync_wait())

    async def _files(self) -> Files:
        """Return what the disk reports, or that it does not answer."""
        options = self.options
        entry = self.driver.replica.memdb.tree.find(COROSYNC_CONF)
        text = None if entry is None else entry.data
        look = partial(_look, options, self.kept_trees, text, merged_checksums(self.driver.replica))
        with trio.move_on_after(DISK_WAIT_S_MAX):
            return await in_thread(look, abandon_on_cancel=True, limiter=self._disk_looks)
        return Files()

    async def _values(self, request: Request) -> AsyncGenerator[Reply, None]:
        status = self.status.node.status
        tables = {status.node_name: status.values.own}
        for node in status.membership.info.nodes if status.membership.info is not None else ():
            table = status.values.of(node.node_id)
            if table is not None and node.name != status.node_name:
                tables[node.name] = table
        await trio.lowlevel.checkpoint()
        yield {"values": {name: _keys(table) for name, table in tables.items()}}

    async def _debug(self, request: Request) -> AsyncGenerator[Reply, None]:
        await trio.lowlevel.checkpoint()
        if request.arguments:
            if not request.is_root:
                raise RefusedError("forbidden", "only root may turn debug logging on or off")
            self.switch.turn(request.flag("on"))
        yield {"debug": self.switch.is_on}

    async def _bootstrap(self, request: Request) -> AsyncGenerator[Reply, None]:
        """Have a newcomer wait no longer for nodes that may have the cluster's tree."""
        await trio.lowlevel.checkpoint()
        if not request.is_root:
            raise RefusedError("forbidden", "only root may begin a cluster anew")
        may_bootstrap = self.driver.replica.may_bootstrap
        self.driver.bootstrap()
        yield {"found": may_bootstrap}

    async def _metrics(self, request: Request) -> AsyncGenerator[Reply, None]:
        await trio.lowlevel.checkpoint()
        yield {"metrics": self.exposition()}

    async def _history(self, request: Request) -> AsyncGenerator[Reply, None]:
        """Write everything that is not in the history yet."""
        if not request.is_root:
            raise RefusedError("forbidden", "only root may use the history")
        await trio.lowlevel.checkpoint()
        if self.history is None:
            yield {"history": None}
            return
        token, written = trio.lowlevel.current_trio_token(), trio.Event()

        def tell() -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(written.set)

        self.feed.catch_up()
        self.history.flush(tell)
        with trio.move_on_after(HISTORY_WAIT_S_MAX):
            await written.wait()
        doubt = self.history.trouble if written.is_set() else "its disk is too slow"
        if not self.driver.is_settled or self.driver.replica.refusal is not None:
            doubt = doubt or "this node is read-only or not in sync, see pmxcfs-ctl explain"
        counts = {"written": self.history.written, "missed": self.history.missed}
        yield {"history": {**counts, "doubt": doubt}}

    async def _log(self, request: Request) -> AsyncGenerator[Reply, None]:
        count = request.number("count", virtual_files.LOG_FILE_ENTRIES, LOG_ENTRIES_MAX)
        log, sent, revision = self.status.node.status.log, set[Any](), -1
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
        with self.feed.watched(path, hides) as watcher:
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
        replica, membership = self.driver.replica, self.status.node.status.membership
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


def _look(
    options: Options,
    kept_trees: KeptTrees,
    tree_conf: bytes | None,
    merged: frozenset[str],
) -> Files:
    """Look at the database's files without opening it; blocks as long as the disk does."""
    database = options.database
    space = os.statvfs(database.parent)
    kept = kept_trees.kept()
    return Files(
        answers=True,
        size_bytes=_size_of(database),
        wal_bytes=_size_of(database.with_name(f"{database.name}-wal")),
        free_bytes=space.f_bavail * space.f_frsize,
        kept_trees=tuple(map(str, kept)),
        lost_trees=tuple(_lost(kept, merged)),
        left_out_journals=tuple(map(str, left_out_journals(database))),
        found_below_mount=tuple(map(str, sorted(options.state_dir.glob(f"{FOUND_PREFIX}*")))),
        rescued=None if kept_trees.rescued is None else str(kept_trees.rescued),
        was_new_beside_kept_trees=kept_trees.was_new_beside_kept,
        restart_flag=options.restart_flag.exists(),
        conf=look_at_host(options.corosync_conf, tree_conf),
    )


def _lost(kept: Iterable[Path], merged: frozenset[str]) -> Iterator[LostTreeReport]:
    for path in kept:
        note = note_of(path)
        if note is not None and not note.is_rescued:
            is_merged = note.is_merged or note.checksum in merged
            yield {
                "path": str(path),
                "began_s": note.began_s,
                "ended_s": note.ended_s,
                "is_merged": is_merged,
            }


def _size_of(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except OSError:
        return None


def _trouble(service: str, trouble: "Trouble | None") -> ServiceReport:
    return {
        "service": service,
        "trouble": None if trouble is None else trouble.sentence,
        "since_s": None if trouble is None else trouble.since_s,
    }


def _keys(table: Table) -> dict[str, dict[str, int]]:
    return {
        _text(key): {"version": value.version, "size": len(value.data)}
        for key, value in table.values.items()
    }


def _text(raw: bytes) -> str:
    return raw.decode(errors="replace")
