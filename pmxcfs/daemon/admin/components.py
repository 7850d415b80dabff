"""A container for the components of a running daemon. ``main.py`` builds and connects them."""

from typing import TYPE_CHECKING

from pmxcfs.core.ids import value
from pmxcfs.core.options import Options
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.history.feed import ChangeFeed
from pmxcfs.daemon.history.recorder import HistoryRecorder
from pmxcfs.daemon.ipc.handlers import Handlers
from pmxcfs.daemon.ipc.proxy_supervisor import IpcService
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.node.fsync import SharedSync
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.rrd.writer import RrdWriter
from pmxcfs.daemon.storage.writer import Writer
from pmxcfs.daemon.virtual_files import Process

if TYPE_CHECKING:  # the module needs corosync's libraries, which a standalone node may lack
    from pmxcfs.daemon.node.cluster import ClusterConnection


@value(frozen=True, slots=True)
class Components:
    """The daemon's components, from which the status report and the metrics are read.

    They exist while the database is open. ``cluster`` is None on a standalone node, and ``history``
    is None if no history is kept.
    """

    options: Options
    process: Process
    driver: Driver
    status: StatusDriver
    cluster: "ClusterConnection | None"
    storage: Writer
    syncs: SharedSync
    kept_trees: KeptTrees
    rrd: RrdWriter
    history: HistoryRecorder | None
    feed: ChangeFeed
    operations: PmxcfsOperations
    handlers: Handlers
    ipc: IpcService
