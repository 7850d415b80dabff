"""A simulated node whose disk can lose unsynced data, and which has a second group for fsync."""

import itertools
from collections import deque
from dataclasses import dataclass

from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import Ticket
from pmxcfs.core.tree.entry import ROOT_INODE, Change
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.events import (
    Answer,
    ConfigurationChange,
    Connected,
    Disconnected,
    Multicast,
)
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee, Votes
from pmxcfs.daemon.replication.fsync.protocol import (
    ASK_PERIOD_S,
    FsyncProtocol,
    SyncDisk,
    SyncPoint,
)
from tests.sim.checkers.lineage import State, state_of
from tests.sim.world.node import Node
from tests.support.fake_storage import database_in_memory


@dataclass(slots=True, eq=False)
class Fsync:
    """A pending fsync: the node's state when it was called, and its progress."""

    node_id: NodeId
    ticket: Ticket
    state: State
    result: int | None = None
    is_synced_here: bool = False
    guarantee: Guarantee = Guarantee.NOTHING


@dataclass(slots=True)
class _Sync:
    """A disk sync in progress."""

    sync_point: SyncPoint | None
    commits: int
    callers: list[Fsync]


class DurableNode(Node):
    """A node of ``DurableWorld``.

    Attributes:
        fsyncs: the pending fsyncs of local callers.
        is_in_group: whether the process has joined the fsync group.
    """

    def __init__(self, node_id, cpg, durable_cpg, clock, watcher, fsync_watcher):
        super().__init__(node_id, cpg, clock, watcher)
        self.fsyncs = []
        self.is_in_group = False
        self._durable_cpg = durable_cpg
        self._fsync_watcher = fsync_watcher
        self._tickets = itertools.count(1)
        self._synced = _entries(self.database)
        self._unsynced = deque()
        self._records = deque()  # the lineage record before each unsynced commit
        self._sync = None
        self._is_sync_wanted = False
        self.machine = FsyncProtocol(MessageChain(), lambda: False)

    @property
    def synced_state(self):
        """The synced state, which is certain to survive a power failure."""
        return state_of(Tree.from_entries(self._synced))

    @property
    def unsynced_count(self):
        """The number of commits that a power failure can lose."""
        return len(self._unsynced)

    @property
    def has_disk_work(self):
        """Whether a sync runs or is wanted."""
        return self._sync is not None or self._is_sync_wanted

    def start(self):
        """Start the process with a new state machine for the fsync group."""
        super().start()
        driver = self.running.driver
        self.machine = FsyncProtocol(driver.replica.chain, lambda: driver.is_settled)
        driver.fsyncs.majority = self  # replaces the real one, which needs an event loop
        driver.replica.chain.is_wanted = True

    def stop(self):
        """Discard the process and its pending fsyncs."""
        self._durable_cpg.kill(self.running.member)
        super().stop()
        self.fsyncs = []
        self.is_in_group = False
        self._sync, self._is_sync_wanted = None, False

    def join(self):
        """Join each group that the process is not yet a member of."""
        super().join()
        if not self.is_in_group:
            self.is_in_group = True
            self._perform(self.machine.step(Connected(self.running.member)))
            self._durable_cpg.join(self.running.member)

    def lose_group(self):
        """Handle the loss of the connection to corosync."""
        self.is_in_group = False
        self.machine.learn_quorum(is_quorate=False)
        super().lose_group()
        self._perform(self.machine.step(Disconnected()))

    def tell_quorum(self, is_quorate):
        """Deliver a notification of corosync's quorum service."""
        self.machine.learn_quorum(is_quorate)
        super().tell_quorum(is_quorate)

    def learn_names(self, node_ids):
        """Deliver the node list of corosync's configuration."""
        super().learn_names(node_ids)
        names = {node_id: f"node{node_id}" for node_id in node_ids}
        self._perform(self.machine.learn_nodes(Votes(dict.fromkeys(node_ids, 1)), names))

    def pass_time(self, seconds):
        """Deliver a timer tick to the process."""
        super().pass_time(seconds)
        self._perform(self.machine.pass_time(seconds))

    def on_progress(self):
        """Re-check pending fsyncs after a commit. The driver calls this."""
        if not self.machine.is_idle:
            self._perform(self.machine.advance())

    def store_changes(self, changes):
        """Commit changes without syncing them."""
        try:
            super().store_changes(changes)
        finally:
            now = _entries(self.database)
            if now != (self._unsynced[-1] if self._unsynced else self._synced):
                self._unsynced.append(now)
                self._records.append(self.past_record)

    def fsync(self):
        """Start an fsync for a local caller."""
        fsync = Fsync(self.node_id, Ticket(next(self._tickets)), self.state)
        self.fsyncs.append(fsync)
        self._perform(self.machine.ask(fsync.ticket))

    def ask_again(self):
        """Deliver a timer tick only to the state machine of the fsync group."""
        self._perform(self.machine.pass_time(ASK_PERIOD_S))

    def give_up_fsync(self):
        """Make the oldest pending fsync time out."""
        if self.fsyncs:
            self.machine.withdraw(self.fsyncs.pop(0).ticket)

    def work_disk(self):
        """Begin a sync of the disk, or end the one that runs."""
        if self._sync is None:
            self._is_sync_wanted = False
            callers = [fsync for fsync in self.fsyncs if not fsync.is_synced_here]
            self._sync = _Sync(self.machine.sync_point(), len(self._unsynced), callers)
            return
        sync, self._sync = self._sync, None
        for _ in range(sync.commits):
            self._synced = self._unsynced.popleft()
            self._records.popleft()
        self._perform(self.machine.note_synced(sync.sync_point))
        for fsync in sync.callers:
            fsync.is_synced_here = True
            self._perform(self.machine.note_synced(sync.sync_point, fsync.ticket))
        self._acknowledge()

    def read_durable(self, count):
        """Read up to ``count`` events of the fsync group."""
        for _ in range(count):
            event = self._durable_cpg.deliver(self.node_id)
            if event is None:
                return
            member = self.running.member
            if isinstance(event, ConfigurationChange) and member not in event.members:
                continue  # a late notification of a single-node ring
            self._perform(self.machine.step(event))

    def has_unread_durable(self):
        """Whether the fsync group has undelivered events for this node."""
        return self._durable_cpg.has_unread(self.node_id)

    def lose_unsynced(self, keep):
        """Discard all but ``keep`` of the unsynced commits, while the machine is off."""
        assert self.process is None, f"node {self.node_id} runs"
        disks = [self._synced, *self._unsynced]
        self._synced = disks[min(keep, len(disks) - 1)]
        if keep < len(self._records):
            self.past_record = self._records[keep]
        self._unsynced.clear()
        self._records.clear()
        self.database = _database_of(self._synced)

    def _perform(self, effects):
        for effect in effects:
            match effect:
                case Multicast(data):
                    self._durable_cpg.multicast(self.running.member, data)
                case SyncDisk():
                    self._is_sync_wanted = True
                case Answer(ticket, result):
                    fsync = next(one for one in self.fsyncs if one.ticket == ticket)
                    fsync.result, fsync.guarantee = result, self.machine.guarantee
        self._acknowledge()
        self._is_sync_wanted |= any(not fsync.is_synced_here for fsync in self.fsyncs)

    def _acknowledge(self):
        """Complete the fsyncs that a majority has confirmed and the local disk has synced."""
        for fsync in list(self.fsyncs):
            if fsync.result is not None and fsync.is_synced_here:
                self.fsyncs.remove(fsync)
                if fsync.result == 0:
                    self._fsync_watcher.on_fsync(fsync)


def _entries(database):
    return tuple(database.load().entries())


def _database_of(disk):
    database = database_in_memory()
    fresh = database.load().root
    database.commit([Change(fresh if one.inode == ROOT_INODE else None, one) for one in disk])
    return database
