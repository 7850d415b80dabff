"""One simulated node: a real replica, driver and database; a simulated process and corosync."""

from collections import deque
from dataclasses import dataclass, field
from errno import EBUSY

from pmxcfs.core.errors import StorageError, TemporaryStorageError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.core.tree.index import entry_checksum
from pmxcfs.core.tree.operations import Operation, UnlockRequest
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.corosync.config_file import PublishResult, decide_publish
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Disconnected,
    SendFailed,
)
from pmxcfs.daemon.replication.monitor import (
    OWN_MESSAGE_S_MAX,
    NodeListChanged,
    RingChanged,
    TimePassed,
)
from pmxcfs.daemon.replication.replica import Event, QuorumChanged, Replica, VerifyDue
from pmxcfs.daemon.replication.wire import MessageType
from pmxcfs.daemon.storage.disk_health import DiskProgress
from pmxcfs.daemon.storage.merge_jobs import MergeJob
from tests.sim.checkers.lineage import state_of
from tests.support.fake_storage import changes_in, database_in_memory
from tests.support.message_headers import decode_base

CRASH_POINTS = [
    f"{step}-{place}"
    for step in ("commit", "send", "answer", "keep", "mark", "leave", "publish")
    for place in ("before", "after")
]


class ProcessDied(BaseException):
    """A simulated crash of the process. The daemon's code must not catch it."""


@dataclass(slots=True, eq=False)
class Request:
    """A local caller's request, and its result."""

    node_id: NodeId
    operation: Operation
    result: int | None = None
    is_orphan: bool = False  # the process died before it answered
    waited_s: float = 0
    was_withdrawn: bool = False  # it was not sent, and never will be


class WatchedMemdb(Memdb):
    """The real ``Memdb``, extended to report changes of the tree to the checkers."""

    def __init__(self, tree, now_s, node, watcher):
        self._watcher = None
        self._node = node
        super().__init__(tree, now_s)
        self._watcher = watcher

    def apply(self, operation, writer, time, now_s):
        before = state_of(self.tree)
        outcome = super().apply(operation, writer, time, now_s)
        if outcome.changes and self._watcher is not None:
            self._watcher.on_applied(self._node, operation, before, state_of(self.tree))
        if isinstance(operation, UnlockRequest) and self._watcher is not None:
            is_granted = outcome.expired is not None
            self._watcher.on_asked_to_unlock(self._node, operation, is_granted=is_granted)
        return outcome

    def replace(self, tree, now_s):
        before = state_of(self.tree) if self._watcher is not None else None
        super().replace(tree, now_s)
        if self._watcher is not None and before is not None:
            self._watcher.on_replaced(self._node, before, state_of(self.tree))


class WatchedReplica(Replica):
    """The real ``Replica``, extended to record its notifications for the checkers.

    Attributes:
        is_told_quorate: the last quorum notification.
        is_listening: whether it has connected since it last asked to leave.
        view: the members of the group.
    """

    def __init__(self, memdb, node, watcher):
        super().__init__(
            memdb,
            node_name=f"node{node.node_id}",
            standalone=False,
            past_record=node.past_record,
        )
        self.is_told_quorate = False
        self.is_listening = False
        self.view = ()
        self._node = node
        self._watcher = watcher

    def _process_event(self, event, now_s):
        """Handle an event, which the monitor may have delayed."""
        match event:
            case QuorumChanged(is_quorate):
                self.is_told_quorate = is_quorate
            case ConfigurationChange(members):
                self._look_around(members)
            case Connected():
                self.is_listening = True
            case Disconnected():
                self.is_listening = False
                self._look_around(())
        return super()._process_event(event, now_s)

    def _look_around(self, members):
        self.view = members
        self._watcher.on_configuration(self._node)


@dataclass(slots=True, eq=False)
class Process:
    """The volatile state of a running daemon, which a crash loses.

    Attributes:
        notices: other events, which are delivered before the group's next events.
        is_joined: whether it is a group member, even if it has not yet been notified.
        is_gone_for_good: whether it has left and will not come back.
        quorum_news: the last quorum notification that was sent to it.
        ring_news: the last ring notification that was sent to it.
    """

    member: Member
    replica: WatchedReplica
    driver: Driver
    notices: deque[Event] = field(default_factory=deque)
    is_joined: bool = False
    is_gone_for_good: bool = False
    quorum_news: bool = False
    ring_news: frozenset[NodeId] = frozenset()


class Node:
    """A simulated machine with a disk, and with a daemon process that may be running.

    It reports its events to its watcher, which is a ``Checker``.

    Attributes:
        database: what survives the process, in the spool or on the disk.
        process: None while it does not run.
        crash_point: where the process dies the next time it gets there.
        refused_sends: how many of the next sends the group refuses.
        disk_fault: "busy" or "broken", if the disk takes no changes.
        kept: how many trees were kept before they were dropped; they survive the process.
        last_loss: the information about the divergence of the last kept tree.
        past_record: the content of ``config.db.past``.
        store_for_merge: receives the effects that store kept trees and merge bases.
        host_file: the machine's own corosync.conf.
    """

    def __init__(self, node_id, cpg, clock, watcher, steady_clock=None):
        self.node_id = node_id
        self.database = database_in_memory(now_s=clock())
        self.process = None
        self.crash_point = None
        self.refused_sends = 0
        self.disk_fault = None
        self.awaited = 0
        self.progress = DiskProgress()
        self.requests = []
        self.host_file = None
        self.kept = 0
        self.last_loss = None
        self.past_record = b""
        self.store_for_merge = lambda effect: None
        self._cpg = cpg
        self._clock = clock
        self._steady_clock = steady_clock or clock
        self._watcher = watcher
        self.start_count = 0
        self._has_committed = False
        self._saved = None
        self._ticket_of = {}
        self._last_seen = None

    @property
    def running(self):
        """The process, which must be running."""
        assert self.process is not None, f"node {self.node_id} does not run"
        return self.process

    @property
    def is_failed(self):
        """Whether the process is running, but has left the group permanently."""
        return self.process is not None and self.process.is_gone_for_good

    @property
    def state(self):
        """The current state of the tree."""
        return state_of(self.running.replica.memdb.tree)

    def saved(self):
        """Return the content of the database."""
        if self._saved is None:
            self._saved = self.database.load()
        return self._saved

    def saved_state(self):
        """Return the state of the tree in the database."""
        return state_of(self.saved())

    def has_moved(self):
        """Whether the tree has changed since the previous check."""
        tree = self.running.replica.memdb.tree
        last, self._last_seen = self._last_seen, (tree, tree.root.version)
        return last is None or last[0] is not tree or last[1] != tree.root.version

    def locks(self):
        """Return the checksums of all locks that the tree has."""
        tree = self.running.replica.memdb.tree
        directory = tree.find(LOCK_DIRECTORY)
        children = tree.children(directory.inode) if directory is not None else ()
        return [entry_checksum(entry) for entry in children if entry.is_directory]

    def start(self):
        """Start the process; it has loaded its database and does not know the group yet."""
        self.start_count += 1
        self.progress = DiskProgress()
        self._saved = None
        member = Member(self.node_id, Pid(self.node_id * 1000 + self.start_count))
        memdb = WatchedMemdb(self.database.load(), self._clock(), self, self._watcher)
        replica = WatchedReplica(memdb, self, self._watcher)
        driver = Driver(replica, self, self._clock, self._steady_clock)
        driver.wiring = Wiring(self, publisher=self)
        self.process = Process(member, replica, driver)

    def stop(self):
        """Discard the process, and orphan its pending requests."""
        self._watcher.on_stopped(self)
        self._has_committed = False
        for request in self.requests:
            request.is_orphan = True
        self.requests = []
        self._ticket_of.clear()
        self._last_seen = None
        self.process = None
        self.crash_point = None
        self.refused_sends = 0

    def join(self):
        """Join the group, or join it again."""
        process = self.running
        process.driver.feed([Connected(process.member)])
        self._cpg.join(process.member)
        process.is_joined = True

    def lose_group(self):
        """Handle the loss of the connection to corosync."""
        self._forget_group()
        self.running.quorum_news = False
        self.running.driver.feed([Disconnected(), QuorumChanged(False)])

    def shut_down(self):
        """Leave the group as a daemon does during a clean stop."""
        self.running.replica.on_stopping()
        self.running.driver.feed([Disconnected()])

    def learn_ring(self):
        """Deliver a ring notification of corosync's quorum service, if the ring has changed."""
        ring = self._cpg.ring_of(self.node_id)
        if ring != self.running.ring_news:
            self.running.ring_news = ring
            self.running.driver.feed([RingChanged(ring)])

    def tell_quorum(self, is_quorate):
        """Deliver a notification of corosync's quorum service."""
        self.running.quorum_news = is_quorate
        self.running.driver.feed([QuorumChanged(is_quorate)])

    def learn_names(self, node_ids):
        """Deliver the node list of corosync's configuration."""
        names = {node_id: f"node{node_id}" for node_id in node_ids}
        self.running.driver.feed([NodeListChanged(names)])

    def pass_time(self, seconds):
        """Deliver a timer tick to the process, and time out overdue requests."""
        self.running.driver.feed([TimePassed(seconds)])
        for request in list(self.requests):
            request.waited_s += seconds
            if request.waited_s >= OWN_MESSAGE_S_MAX:
                self._give_up(request)

    def keep(self, losing):
        """Keep a tree that is about to be replaced."""
        self._pass("keep-before")
        self.kept += 1
        self.last_loss = losing.loss
        self._pass("keep-after")

    def store_past(self, record):
        """Store the record of ``config.db.past``."""
        self._pass("mark-before")
        self.past_record = record
        self._pass("mark-after")

    def put(self, text, *, notify):
        """Update the host's corosync.conf from the tree (the driver's publisher interface)."""
        self._pass("publish-before")
        before = self.host_file
        if decide_publish(text, before) is PublishResult.WRITTEN:
            self.host_file = text
            self._watcher.on_published(self, before, text)
        self._pass("publish-after")

    def verify(self):
        """Fire the hourly verification timer."""
        self.running.driver.feed([VerifyDue()])

    def read(self, count):
        """Feed up to ``count`` of the group's events in one batch; return how many there were."""
        process = self.running
        events = []
        while len(events) < count and (event := self._next(process)) is not None:
            events.append(event)
            if isinstance(event, ConfigurationChange) and process.member not in event.members:
                self._forget_group()
                events.append(Disconnected())
        if events:
            process.driver.feed(events)
        return len(events)

    def has_unread(self):
        """Whether the group has undelivered events for this node."""
        return bool(self.running.notices) or self._cpg.has_unread(self.node_id)

    def begin(self, request):
        """Start an operation for a local caller."""
        self.requests.append(request)

        def answer(result):
            self._pass("answer-before")
            self._answer(request, result)
            self._pass("answer-after")

        ticket = self.running.driver.begin(request.operation, answer)
        if request in self.requests:
            self._ticket_of[request] = ticket

    def report(self):
        """Notify the watcher if there were commits since the last report."""
        if self._has_committed:
            self._has_committed = False
            self._watcher.on_committed(self)

    def is_in_trouble(self):
        """Whether the daemon has changes that its disk has not taken."""
        return self.progress.trouble is not None

    def retry_disk(self):
        """Let the daemon try its disk again."""
        if self.disk_fault != "busy":
            self.progress.note_success()
        if self.disk_fault == "broken":
            self.running.driver.on_storage_failed(StorageError("the disk is broken"))
        self.running.driver.follow_disk()

    def lose_patience(self):
        """Make the daemon's wait for its disk time out."""
        if self.is_in_trouble():
            self.progress.note_failure(self.progress.trouble, has_grace=False)
            self.running.driver.follow_disk()

    def commit(self, effects):
        """Store a batch in the order of the real write path (the driver's storage interface)."""
        backlog = Backlog(0, None, 0)
        backlog.add(effects)
        for losing in backlog.kept:
            self.keep(losing)
        if backlog.past_before:
            self.store_past(backlog.past_before)
        if changes := changes_in(backlog.coalesced()):
            self.store_changes(changes)
        if backlog.past_after:
            self.store_past(backlog.past_after)
        for effect in effects:
            if isinstance(effect, MergeJob):
                self.store_for_merge(effect)

    def request_commit(self):
        """Each batch is committed at once (the driver's storage interface)."""
        return self.progress.stored

    def store_changes(self, changes):
        """Make changes survive the process. A sick disk does not prevent that."""
        self._pass("commit-before")
        self.database.commit(changes)
        self._has_committed, self._saved = True, None
        if self.disk_fault and not self.is_in_trouble():
            self.progress.note_failure(TemporaryStorageError("the disk is busy"))
        self._pass("commit-after")

    def multicast(self, data):
        """Send a message, subject to injected faults (the driver's group interface)."""
        self._watcher.on_sent(self, data)
        self._pass("send-before")
        if self.refused_sends:
            self.refused_sends -= 1
            self.running.notices.append(SendFailed(data))
        else:
            is_echo = decode_base(data).type == MessageType.ECHO
            self._cpg.multicast(self.running.member, data, proves_token=is_echo)
        self._pass("send-after")

    def multicast_all(self, messages):
        """Send several messages (the driver's group interface)."""
        for data in messages:
            self.multicast(data)

    def leave(self, *, permanently):
        """Leave the group, and rejoin later unless permanently (the driver's group interface)."""
        self._pass("leave-before")
        process = self.running
        process.is_gone_for_good |= permanently
        process.replica.is_listening = False
        if process.is_joined:
            self._cpg.leave(process.member)
        self._pass("leave-after")

    def _answer(self, request, result):
        request.result = result
        self.requests.remove(request)
        self._ticket_of.pop(request, None)
        self._watcher.on_answered(self, request, result)

    def _give_up(self, request):
        """Time out a caller's request, as ``Driver.submit`` does."""
        result = self.running.driver.give_up(self._ticket_of[request], request.operation)
        request.was_withdrawn = result == -EBUSY
        self._answer(request, result)

    def _next(self, process):
        if process.notices:
            return process.notices.popleft()
        return self._cpg.deliver(self.node_id)

    def _forget_group(self):
        self.running.is_joined = False
        self.running.notices.clear()

    def _pass(self, point):
        if self.crash_point == point:
            self.crash_point = None
            raise ProcessDied
