"""Builds the daemon's components, starts them in order, and stops them in reverse order."""

import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from functools import partial

import trio

from pmxcfs.core.errors import (
    NO_THREAD,
    UNMOUNTED,
    DamagedDatabaseError,
    ExitStatus,
    StorageError,
    is_thread_limit_error,
)
from pmxcfs.core.host import instance, start_checks
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.host.mountpoint import MountError
from pmxcfs.core.ids import Pid
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import Options
from pmxcfs.core.tree import tree
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.admin.components import Components
from pmxcfs.daemon.admin.control import CONTROL_NAME, SOCKET_NAME, ControlServer, send_line
from pmxcfs.daemon.admin.disk_troubles import announce_disk_troubles
from pmxcfs.daemon.admin.handlers import AdminHandlers
from pmxcfs.daemon.admin.kept_trees import announce_kept_trees
from pmxcfs.daemon.admin.metrics_listener import MetricsListener
from pmxcfs.daemon.admin.node_state import node_name
from pmxcfs.daemon.admin.sockets import serve_socket
from pmxcfs.daemon.fuse.drafts import Drafts
from pmxcfs.daemon.fuse.mount import Mount, open_mount
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.history.feed import ChangeFeed
from pmxcfs.daemon.history.recorder import record_history
from pmxcfs.daemon.ipc.freshness import Freshness, PreparedVersion
from pmxcfs.daemon.ipc.handlers import Handlers
from pmxcfs.daemon.ipc.proxy_supervisor import IpcService
from pmxcfs.daemon.loop import event_loop
from pmxcfs.daemon.node.assembly import Node
from pmxcfs.daemon.node.cluster_identity import address_of, is_removed
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.node.own_address import own_address
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.node.storage_start import OpenStorage, open_storage
from pmxcfs.daemon.node.storage_stop import confirm_stop, prepare_stop, store_last_saves
from pmxcfs.daemon.node.storage_tasks import run_storage
from pmxcfs.daemon.node.timer import now_s, steady_s, tidy_periodically
from pmxcfs.daemon.process import boost, systemd
from pmxcfs.daemon.process.resident import become_resident
from pmxcfs.daemon.process.systemd import ServiceManager
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.rrd.writer import RrdWriter
from pmxcfs.daemon.status.state import ClusterStatus

log = get_logger("main")

FIRST_SYNCHRONISATION_S_MAX = 2.0
FIRST_SYNCHRONISATION_POLL_S = 0.005

LAST_DRAFTS_S_MAX = 3.0
"""How long the drafts get to be published after another program has unmounted the file system."""

LAST_METRICS_S_MAX = 1.0
"""How long a stopping daemon waits for its last metrics to be written."""


def run(options: Options, ready: Callable[[], None]) -> ExitStatus:
    """Run until stopped, and return the exit status. Call ``ready`` once the mount is usable."""
    supervisor = systemd.supervisor()
    failures: list[BaseException] = []
    for reason in options.ignored:
        log.warning("ignored an invalid option: correct it in /etc/default/pmxcfs", reason=reason)
    try:
        start_checks.raise_first(start_checks.check_host(options))
        gid = start_checks.group_id()
        os.umask(0o027)
        instance.prepare_directories(options, gid)
        # The PID file is removed last, since other programs may then copy the database.
        with instance.claim_directories(options), instance.pid_file(options.pid_file) as write_pid:
            instance.make_files_private(options.state_dir)
            start_checks.raise_first(start_checks.check_mount(options.mountpoint, options.pid_file))

            def on_ready() -> None:
                write_pid()
                ready()

            event_loop.run(_build_and_serve, options, gid, supervisor, on_ready)
    except* (StartError, StorageError, MountError) as group:
        failures += _leaf_exceptions(group)
        for failure in failures:
            log.critical(str(failure))
    except* Exception as group:
        failures += _leaf_exceptions(group)
        if any(map(is_thread_limit_error, failures)):
            log.critical(NO_THREAD)
        else:
            log.critical("stopped because of an unexpected error", exc_info=group)
    if not failures:
        log.info("ended cleanly")
        return ExitStatus.CLEAN
    supervisor.notify_failure(str(failures[0]))
    is_damaged = any(isinstance(failure, DamagedDatabaseError) for failure in failures)
    return ExitStatus.DAMAGED_DATABASE if is_damaged else ExitStatus.FAILURE


def _leaf_exceptions(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    """Flatten nested exception groups into a list of exceptions."""
    leaves: list[BaseException] = []
    for part in group.exceptions:
        leaves += _leaf_exceptions(part) if isinstance(part, BaseExceptionGroup) else [part]
    return leaves


async def _build_and_serve(
    options: Options, gid: int, supervisor: ServiceManager, on_ready: Callable[[], None]
) -> None:
    """Open the database, build all components on top of it, and run them until shutdown."""
    with open_storage(options) as stored:
        node = Node(options, stored, time.time, steady_s)
        driver = node.driver
        replica = node.driver.replica
        rrd = RrdWriter(options.rrd_dir, options.rrdcached_socket)
        status = StatusDriver(await _status_node(options, replica), now_s, rrd)
        known = status.node.status
        with (
            _run_rrd_writer(rrd),
            record_history(
                options.history,
                options.history_mib * 2**20,
                replica.memdb.tree.entries(),
                run_dir=options.run_dir,
                name_of=lambda writer: node_name(writer, replica, known.membership),
            ) as history,
        ):
            async with run_storage(stored, driver, node.syncs):
                feed = ChangeFeed(lambda: replica.memdb.tree, time.time, history)
                started_s = instance.start_time(options.lock_file, now_s())
                identity = virtual_files.Process(Pid(os.getpid()), started_s)
                handlers = Handlers(replica, status, identity, gid, now_s)
                ipc = IpcService(options.ipc_name, gid, handlers.answer)
                version_text = partial(virtual_files.version_text, replica, known, identity)
                freshness = Freshness(
                    replica, known, ipc.page, PreparedVersion(ipc.page, version_text)
                )
                virtual = virtual_files.status_files(
                    replica, known, identity, now_s, freshness.version_of
                )
                operations = PmxcfsOperations(
                    driver,
                    virtual,
                    gid=gid,
                    ignores_chmod=options.ignores_chmod,
                    is_strict=options.is_strict,
                )
                operations.authors = feed.authors
                local = Wiring(
                    on_change=freshness.update,
                    cache=operations.cache,
                    on_commit=feed.put,
                    on_wait=feed.authors.note_postponed,
                )
                components = Components(
                    options=options,
                    process=identity,
                    driver=driver,
                    status=status,
                    cluster=node.connect(status, local, feed.announcer),
                    storage=stored.storage,
                    syncs=node.syncs,
                    kept_trees=stored.kept_trees,
                    rrd=rrd,
                    history=history,
                    feed=feed,
                    operations=operations,
                    handlers=handlers,
                    ipc=ipc,
                )
                if replica.is_standalone:
                    driver.start_standalone(identity.pid)
                try:
                    await _serve(components, stored, gid, supervisor, on_ready)
                finally:
                    await store_last_saves(stored, supervisor.extend_timeout)
                    feed.catch_up()
                    if history is not None:
                        history.may_checkpoint = stored.storage.may_sync_at_stop
                        history.stop(within_s=0)  # it syncs while the database does
            with instance.restart_flag(options.restart_flag, gid):  # it records a clean exit
                await confirm_stop(stored)


@contextmanager
def _run_rrd_writer(writer: RrdWriter) -> Iterator[None]:
    writer.start()
    try:
        yield
    finally:
        if not writer.stop(LAST_METRICS_S_MAX):
            get_logger("status").warning(
                "some metrics were not written to RRD files before shutdown", values=len(writer)
            )


async def _status_node(options: Options, replica: Replica) -> StatusNode:
    """Create the ``StatusNode``, which holds the node list, metrics and cluster log on this host.

    ``replica`` is this host's copy of /etc/pve. In a cluster, its corosync.conf provides the host's
    IP address if the host name does not resolve.
    """
    ip = None
    if not replica.is_standalone:
        listed = address_of(replica)
        ip = await own_address(options, listed, is_removed=is_removed(replica))
    # Seed the log's sequence numbers with the microseconds, so a quick restart does not reuse them.
    first_uid = time.time_ns() // 1000 % 1_000_000 + 1
    node = StatusNode(ClusterStatus(options.node_name, ip=ip, first_uid=first_uid))
    # The first entry of the cluster log is about the daemon's start.
    node.start_log(Pid(os.getpid()), now_s())
    return node


async def _serve(
    components: Components,
    stored: OpenStorage,
    gid: int,
    supervisor: ServiceManager,
    on_ready: Callable[[], None],
) -> None:
    """Mount the file system, and answer FUSE, IPC and socket requests until the daemon stops.

    At shutdown, the components are stopped in reverse order.
    """
    options = components.options
    replica = components.driver.replica
    answers = AdminHandlers(components)
    run_dir = options.run_dir
    control = ControlServer(answers.all())
    is_served = trio.Event()
    drafts = components.operations.drafts
    async with (
        open_mount(
            components.operations,
            options.mountpoint,
            options.fuse_binding,
            moves_files_to=options.state_dir if options.moves_stray_files else None,
        ) as mount,
        _handle_signals(mount, drafts, stored, supervisor),
        nullcontext()
        if components.cluster is None
        else components.cluster.stay_connected(is_served),
        trio.open_nursery() as services,
    ):
        become_resident()  # before the first await, and so before any group is joined
        ended = trio.Event()
        services.start_soon(_serve_mount, mount, ended)  # serve the mount while the rest starts
        services.start_soon(tidy_periodically)
        services.start_soon(answers.ha_locks.run)
        services.start_soon(components.status.send_in_batches)
        services.start_soon(supervisor.ping_watchdog)
        if not replica.is_standalone:
            kept_trees = components.kept_trees
            jobs = components.storage.merge_jobs
            services.start_soon(announce_kept_trees, replica, components.status, kept_trees, jobs)
            services.start_soon(announce_disk_troubles, components.status, components.storage)
        # IPC starts first, since clients of the status and control sockets may use it at once.
        await services.start(components.ipc.run)
        await services.start(
            serve_socket, run_dir / SOCKET_NAME, gid, partial(send_line, answers.line)
        )
        await services.start(serve_socket, run_dir / CONTROL_NAME, gid, control.serve)
        if options.metrics_listen is not None:
            await services.start(MetricsListener(options.metrics_listen, answers.metrics).run)
        is_served.set()
        await _first_synchronisation(replica)
        with instance.restart_flag(options.restart_flag, gid):
            mode = "standalone" if replica.is_standalone else "cluster"
            code = "interpreted" if str(tree.__file__).endswith(".py") else "compiled"
            log.info("ready", mode=mode, mountpoint=options.mountpoint, code=code)
            on_ready()
            supervisor.notify_ready(mode, options.mountpoint)
            await ended.wait()
        with trio.move_on_after(LAST_DRAFTS_S_MAX):
            await drafts.stop()
        components.feed.catch_up()  # the other nodes need the last authors
        components.storage.begin_stop()
        _note_in_sync(components)
        supervisor.notify_stopping()
        if not mount.is_mounted:
            log.info(UNMOUNTED)
            supervisor.notify_failure(UNMOUNTED)
        log.info("stopping")
        services.cancel_scope.cancel()


def _note_in_sync(components: Components) -> None:
    """At shutdown, record that the change history (``history.db``) is complete up to now.

    The history then knows that any changes it misses while the daemon is down were made after this
    time. A cluster node only records the time if it is in sync with a majority.
    """
    driver = components.driver
    # Without a majority, another network partition may already have accepted changes.
    has_majority = driver.replica.is_standalone or driver.fsyncs.guarantee is Guarantee.MAJORITY
    if components.history is not None and driver.is_settled and has_majority:
        components.history.note_in_sync(time.time())


async def _first_synchronisation(replica: Replica) -> None:
    """Wait briefly for the first synchronisation, so that a quorate node starts writable.

    Scripts expect to write to ``/etc/pve`` right after ``systemctl restart``. The wait has a short
    timeout, so that startup is not held up by other nodes whose daemons are not running.
    """
    with trio.move_on_after(FIRST_SYNCHRONISATION_S_MAX):
        while replica.startup_wait.awaited and replica.mode is not Mode.SYNCED:  # noqa: ASYNC110
            await trio.sleep(FIRST_SYNCHRONISATION_POLL_S)


async def _serve_mount(mount: Mount, ended: trio.Event) -> None:
    await mount.serve()
    ended.set()


@asynccontextmanager
async def _handle_signals(
    mount: Mount, drafts: Drafts, stored: OpenStorage, supervisor: ServiceManager
) -> AsyncIterator[None]:
    """Shut the daemon down if SIGTERM or SIGINT arrives during the ``with`` block.

    The signal stops the FUSE mount once the disk has caught up, even during startup. SIGHUP has the
    same effect, unless the daemon runs under systemd.
    """
    async with trio.open_nursery() as nursery:
        await nursery.start(_stop_on_signal, mount, drafts, stored, supervisor)
        yield
        nursery.cancel_scope.cancel()


async def _stop_on_signal(
    mount: Mount,
    drafts: Drafts,
    stored: OpenStorage,
    supervisor: ServiceManager,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    numbers = signal.SIGHUP, signal.SIGINT, signal.SIGTERM
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    for number in numbers:  # so that a second signal does not interrupt the shutdown
        signal.signal(number, signal.SIG_IGN)
    with trio.open_signal_receiver(*numbers) as signals:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        task_status.started()
        async for received in signals:
            if received == signal.SIGHUP and supervisor.is_there:
                log.info("ignoring SIGHUP: this daemon has no configuration to reload")
                continue
            boost.begin_stop()
            log.info("received a signal to stop", signal=signal.Signals(received).name)
            await prepare_stop(stored, drafts.stop, supervisor.extend_timeout)
            mount.stop()
