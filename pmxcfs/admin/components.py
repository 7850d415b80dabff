"""A container for the components of a running daemon. ``daemon.py`` builds and connects them."""

from typing import TYPE_CHECKING

from pmxcfs.fuse.operations import PmxcfsOperations
from pmxcfs.history.feed import ChangeFeed
from pmxcfs.history.recorder import HistoryRecorder
from pmxcfs.ids import value
from pmxcfs.ipc.handlers import Handlers
from pmxcfs.ipc.proxy_supervisor import IpcService
from pmxcfs.node.driver import Driver
from pmxcfs.node.fsync import SharedSync
from pmxcfs.node.status_driver import StatusDriver
from pmxcfs.options import Options
from pmxcfs.rrd.writer import RrdWriter
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.storage.writer import Writer
from pmxcfs.virtual_files import Process

if TYPE_CHECKING:  # the module needs corosync's libraries, which a standalone node may lack
    from pmxcfs.node.cluster import ClusterConnection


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
