"""One replica of the tree, without I/O: operations and events in, effects out.

The effects must be carried out in order: a ``Commit`` comes before the ``Answer`` that depends on
it.
"""

from collections.abc import Sequence

from pmxcfs.core.ids import Member, NodeId, value
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.core.tree.entry import is_lock_path
from pmxcfs.core.tree.index import entry_checksum
from pmxcfs.core.tree.join_placeholder import is_placeholder
from pmxcfs.core.tree.operations import (
    Delete,
    Mkdir,
    Operation,
    SetMtime,
    UnlockRequest,
    encode_operation,
)
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.replication.core import MessageChain, Mode
from pmxcfs.daemon.replication.divergence.detector import Past
from pmxcfs.daemon.replication.events import (
    Answer,
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    GroupEvent,
    InvalidateAll,
    SendFailed,
)
from pmxcfs.daemon.replication.gate import HOLD, SEND, Gate
from pmxcfs.daemon.replication.monitor import (
    LastChange,
    Monitor,
    MonitorEvent,
    NodeListChanged,
    TimePassed,
)
from pmxcfs.daemon.replication.state_machine import Machine
from pmxcfs.daemon.replication.tree_group import TREE_PROTOCOL_VERSION, DiskState, TreeApplication


@value(frozen=True, slots=True)
class QuorumChanged:
    """The quorum service reports whether this partition is quorate."""

    quorate: bool


@value(frozen=True, slots=True)
class VerifyDue:
    """Event: the periodic comparison of all members' tree checksums is due."""


HandledEvent = GroupEvent | QuorumChanged | VerifyDue
Event = HandledEvent | MonitorEvent


class Replica:
    """One node's replica: its tree, its replication state, and its pending local operations.

    Args:
        past_record: the tree's version history, as stored before the last restart.
        unshared_since: the tree version of the oldest change that other nodes may lack; None if
            unknown. Only used if ``past_record`` is empty or unusable.

    Attributes:
        application: applies messages to the tree, and counts them.
        monitor: detects stalls of the group, and delays events until quorum is reported.
        gate: refuses, holds or sends each local operation.
        startup_wait: keeps this daemon read-only after it has gained quorum, until it has
            synchronised with the other daemons.
        quorum_change: the value of ``is_quorate_and_ready``, and the time of its last change.
        sync_change: the synchronisation state (``mode``), and the time of its last change.
        disk_change: the state of the database (``disk``), and the time of its last change.
    """

    def __init__(
        self,
        memdb: Memdb,
        *,
        node_name: str,
        standalone: bool,
        past_record: bytes = b"",
        unshared_since: int | None = None,
    ) -> None:
        self.memdb = memdb
        self.node_name = node_name
        self.is_standalone = standalone
        self.quorum_change = LastChange()
        self.sync_change = LastChange()
        self.disk_change = LastChange()
        chain = MessageChain()
        is_in_cluster = not standalone or memdb.tree.find(COROSYNC_CONF) is not None
        past = Past(memdb.tree, past_record, unshared_since) if is_in_cluster else None
        self.application = TreeApplication(memdb, chain, past)
        self.startup_wait = self.application.startup_wait
        self.startup_wait.is_complete = standalone
        self._claims = self.application.claims
        self.application.is_quorate = standalone
        self.application.is_standalone = standalone
        self._machine = Machine(
            self.application,
            protocol_version=TREE_PROTOCOL_VERSION,
            domain="dcdb",
            chain=chain,
        )
        self._core = self._machine.core
        self.monitor = Monitor(
            self._machine, self._process_event, domain="dcdb", consequence="changes are refused"
        )
        self.gate = Gate(self.application, self._machine, self.monitor)
        self.gate.is_newcomer = not standalone and is_placeholder(memdb.tree)
        self._was_ready = standalone
        self._is_stopping = False

    @property
    def is_quorate_and_ready(self) -> bool:
        """Whether corosync has quorum, and this daemon is ready to accept changes.

        The daemon is not ready if it has never been in sync with its cluster, or is still waiting
        for the other daemons (see ``StartupWait``). Always true on a standalone node.

        While this is false, the replicated files in /etc/pve have no write permission, and
        ``.members`` shows ``"quorate": 0``.
        """
        # For corosync's quorum alone, see ``application.is_quorate``.
        return self.gate.is_quorate_and_ready

    @property
    def disk(self) -> DiskState:
        """The state of the local database: writable, temporarily unwritable, or failed."""
        return self.application.disk

    @property
    def has_failed(self) -> bool:
        """Whether the local database is unwritable, either temporarily or until a restart."""
        return self.disk is not DiskState.WRITABLE

    @property
    def mode(self) -> Mode:
        """This node's synchronisation state in the group that replicates the tree."""
        return self._machine.mode

    @property
    def chain(self) -> MessageChain:
        """The running hash of the messages applied since the last synchronisation."""
        return self._core.chain

    @property
    def members(self) -> tuple[Member, ...]:
        """The current members of the group, in order."""
        return tuple(sorted(self._core.members.all))

    @property
    def awaiting(self) -> frozenset[Member]:
        """The members that have not yet sent their STATE message in the current synchronisation."""
        return self._core.members.awaiting if self.mode is Mode.START_SYNC else frozenset()

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is running. If so, the driver must send ``TimePassed`` often."""
        return self.monitor.needs_time or bool(
            self.startup_wait.awaited or self._claims.pending or self.application.unapplied.pause_s
        )

    @property
    def node_id(self) -> NodeId | None:
        """The id of this node; None until corosync has reported it."""
        me = self.application.me
        return None if me is None or self.is_standalone else me.node_id

    @property
    def refusal(self) -> int | None:
        """The errno with which all changes currently fail; None if changes are accepted."""
        return self.gate.refusal

    @property
    def may_replace(self) -> bool:
        """Whether changes are accepted, and a save may be sent as one message.

        An earlier release would show it to open descriptors and record it as a write in place. The
        C daemon does not distinguish that from a rename.
        """
        if self.mode is not Mode.SYNCED or self.refusal is not None:
            return False
        application = self.application
        others = application.members.difference(application.replacing_members, [application.me])
        return not others or others <= self.gate.pace.c_members

    @property
    def leader(self) -> NodeId | None:
        """The leader of the last synchronisation, whose tree all members copied."""
        leader = self.application.leader
        return None if leader is None or not self.members else leader.node_id

    @property
    def unshared_since(self) -> int | None:
        """The tree version of the oldest change that may exist only on this node, or None."""
        past = self.application.past
        return None if past is None else past.unshared_since

    def has_met(self, node_id: NodeId) -> bool:
        """Whether a node was in sync with this one since the database was created or restored."""
        past = self.application.past
        return node_id == self.node_id or (past is not None and past.has_met(node_id))

    def submit(
        self, ticket: Ticket, operation: Operation, now_s: int, is_new: bool = True
    ) -> list[Effect]:
        """Submit a local caller's operation for replication; exactly one ``Answer`` will result."""
        verdict = self.gate.admit(ticket, operation, now_s, is_new)
        if verdict != SEND:
            return [] if verdict == HOLD else [Answer(ticket, -verdict)]
        if isinstance(operation, SetMtime) and not operation.mtime:
            return self._send_mtime_reset(ticket, operation, now_s)
        return self.send(operation, now_s, ticket)

    def send_held(self, now_s: int) -> list[Effect]:
        """Send or refuse the held operations, in order, except those that still have to wait."""
        effects: list[Effect] = []
        for ticket, operation in self.gate.take_held():
            effects += self.submit(ticket, operation, now_s, is_new=False)
        return effects

    def step(self, event: Event, now_s: int) -> list[Effect]:
        """Process an event and return the effects."""
        application = self.application
        monitor = self.monitor
        if isinstance(event, Delivered) and application.is_quorate and monitor.allows_fast_path:
            # The fast path: an ordinary message needs no check by the monitor.
            effects = self._machine.on_message(event.sender, event.data, now_s)
            is_settled = self._core.mode is Mode.SYNCED and self.sync_change.value is Mode.SYNCED
            if is_settled and self.is_quorate_and_ready and not application.unapplied.is_in_doubt:
                if self._claims.pending or self._claims.sent:
                    effects = self._process_claims(effects, now_s)
                return effects + self.send_held(now_s) if self.gate.held else effects
        elif isinstance(event, (QuorumChanged, VerifyDue)):
            effects = self._process_event(event, now_s)
            effects += monitor.catch_up(now_s, is_quorate=application.is_quorate)
        else:
            if isinstance(event, NodeListChanged) and application.past is not None:
                application.past.cluster_size = len(event.names)
                application.cluster_id.configured = frozenset(event.names)
            elif isinstance(event, TimePassed):
                self.startup_wait.pass_time(event.passed_s)
            effects = monitor.step(event, now_s, is_quorate=application.is_quorate)
            if isinstance(event, TimePassed) and self.mode is Mode.SYNCED:
                application.unapplied.pass_time(event.passed_s)
                application.cluster_id.is_sent = False
                if application.is_echo_due:
                    effects.append(application.echo(now_s))
        return self._finish(effects, now_s)

    def on_disk_failed(self, now_s: int) -> list[Effect]:
        """Handle a database failure: leave the group and refuse changes until a daemon restart."""
        self.application.disk = DiskState.FAILED
        return self._finish([*self._machine.fail(), InvalidateAll()], now_s)

    def on_disk_refusing(self, now_s: int) -> list[Effect]:
        """Refuse the changes of local programs until the database is writable again.

        The node stays in the group, since it may have the newest tree.
        """
        self.application.disk = DiskState.REFUSING
        return self._finish([], now_s)

    def on_disk_writable(self, now_s: int) -> list[Effect]:
        """Accept changes again, because the database has become writable."""
        self.application.disk = DiskState.WRITABLE
        return self._finish([], now_s)

    def on_stopping(self) -> None:
        """Record that the process is about to leave the group because it is shutting down."""
        self._is_stopping = True

    def reset_for_join(self, corosync_conf: bytes, now_s: int) -> list[Effect]:
        """Reset the contents of /etc/pve so that this node can join a different cluster.

        The old tree is saved to a file. The new one holds ``corosync_conf``, and will be replaced
        by the cluster's tree in the first synchronisation.

        Call this only while this node is not in the group.
        """
        effects = self.application.reset_for_join(corosync_conf, now_s)
        self.gate.is_newcomer = True
        return self._finish(effects, now_s)

    @property
    def may_bootstrap(self) -> bool:
        """Whether this node may call ``bootstrap`` to make a new cluster writable.

        The node must have quorum and be in sync. Its /etc/pve must still be a placeholder: a
        read-only tree with just corosync.conf, which waits to be replaced by the cluster's data.
        """
        return (
            self.gate.is_newcomer and self.application.is_quorate and self._core.mode is Mode.SYNCED
        )

    def bootstrap(self, now_s: int) -> list[Effect]:
        """Make a newly created cluster writable.

        A new node is read-only until it has received a tree or a change from the cluster. If all
        nodes are new, they would wait forever. So this sends a dummy change, which sets the mtime
        of corosync.conf.

        Call this on one node only. Do not call it if an offline node has the cluster's real data.
        """
        if not self.may_bootstrap:
            return []
        return self.send(SetMtime(COROSYNC_CONF, now_s), now_s)

    def publication(self) -> list[Effect]:
        """Return a request to copy the replicated corosync.conf to /etc/corosync at startup."""
        return self.application.publication(notify=True)

    def _process_event(self, event: HandledEvent, now_s: int) -> list[Effect]:
        """Handle a process group event, a quorum change, or the timer for comparing checksums."""
        # Group events come through ``Monitor``, which may have queued them to wait for quorum.
        if isinstance(event, QuorumChanged):
            self.application.is_quorate = event.quorate
            return []
        if isinstance(event, VerifyDue):
            return self._machine.request_verify(now_s)
        before: Sequence[Effect] = ()
        if isinstance(event, Connected):
            self.application.me = event.me
            self.startup_wait.note_joining()
        elif isinstance(event, (ConfigurationChange, Disconnected)):
            before = self._end_era(event)
        elif isinstance(event, SendFailed):  # the failed message may be the ECHO of a claim
            self._claims.note_send_failed()
        return [*before, *self._machine.step(event, now_s)]

    def _end_era(self, event: ConfigurationChange | Disconnected) -> list[Effect]:
        """Record a membership change or a disconnection in the tree's version history.

        This must happen before any queued message is applied.
        """
        past = self.application.past
        me = self._core.me
        if past is None:
            return []
        if isinstance(event, Disconnected) or me not in event.members or self.mode.is_error:
            return past.end_era(None if self._is_stopping else frozenset(), saw_end=False)
        others = frozenset(member.node_id for member in event.members if member != me)
        return past.end_era(others, saw_end=True)

    def _finish(self, effects: list[Effect], now_s: int) -> list[Effect]:
        """Finish handling an event: update the node's status, and send queued operations.

        The status includes whether the node is writable and whether it is in sync. ``effects`` are
        the event's I/O requests so far. Return the final list of requests.
        """
        if self.gate.is_newcomer and not is_placeholder(self.memdb.tree):
            self.gate.is_newcomer = False
        effects = [*effects, *self._update_startup_wait(now_s)]
        if self.is_quorate_and_ready != self._was_ready:  # all files' permission bits change
            self._was_ready = self.is_quorate_and_ready
            effects = [*effects, InvalidateAll()]
        if self._claims.pending or self._claims.sent:
            effects = self._process_claims(effects, now_s)
        if self.mode is Mode.SYNCED:
            effects += self._make_cluster_id(now_s)
            has_callers = self._core.callers.ticket_of or self._claims.pending
            if self.application.unapplied.is_due and not has_callers:
                effects += self._machine.leave("a change may have had another result elsewhere")
        self.quorum_change.note(self.is_quorate_and_ready, now_s)
        self.sync_change.note(self.mode, now_s)
        self.disk_change.note(self.disk, now_s)
        return effects + self.send_held(now_s)

    def _make_cluster_id(self, now_s: int) -> list[Effect]:
        """Write the cluster id, if it is missing and this node is the one to make it."""
        core = self._core
        cluster_id = self.application.cluster_id
        if cluster_id.random_bytes is None or self.refusal or not self._machine.may_send:
            return []
        if self.is_standalone:  # in forced local mode, the cluster may have an id already
            is_maker = self.application.past is None
        else:
            in_sync = {member.node_id for member in core.members.synced}
            is_maker = core.is_coordinator and cluster_id.has_majority(self.monitor.ring, in_sync)
        writes = cluster_id.writes(self.memdb.tree) if is_maker else []
        return [effect for operation in writes for effect in self.send(operation, now_s)]

    def _update_startup_wait(self, now_s: int) -> list[Effect]:
        """Update ``startup_wait``, which keeps this daemon read-only until it has synchronised.

        If the wait has just begun or ended, return a WAITING message that announces this to the
        group.
        """
        core = self._core
        in_sync = core.members.all if core.mode is Mode.SYNCED else frozenset()
        absent = self.monitor.ring.difference(member.node_id for member in in_sync)
        peers = [member for member in in_sync if member != core.me]
        self.startup_wait.update(absent, peers, is_quorate=self.application.is_quorate)
        if in_sync:
            self.startup_wait.note_in_sync()
        is_in_group = core.mode is not Mode.START and not core.mode.is_error
        return self.application.announce_waiting(now_s) if is_in_group else []

    def _process_claims(self, effects: list[Effect], now_s: int) -> list[Effect]:
        """Delay the replies to lock and VMID requests until the requests have reached all nodes.

        Sends the ECHO message whose delivery confirms that, or fails the acquisitions if no
        confirmation is possible.
        """
        claims = self._claims
        mode = self._core.mode
        effects = claims.hold_answers(effects)
        is_cut_off = self.refusal is not None or mode is Mode.START or mode.is_error
        effects += claims.fail(is_cut_off=is_cut_off)
        now = (self._core.chain.era, self.memdb.tree.root.version)
        if mode is Mode.SYNCED and claims.begin_waiting(now):
            effects.append(self.application.echo(now_s))
        if claims.sent and self._machine.may_send and not is_cut_off:
            awaited = self._core.callers.ticket_of.values()
            effects += claims.release_unowned(awaited, self.memdb.tree, self.node_id)
        return effects

    def send(self, operation: Operation, now_s: int, ticket: Ticket | None = None) -> list[Effect]:
        """Multicast an operation that the gate has admitted; a standalone node applies it."""
        subtype, payload = encode_operation(operation)
        core = self._core
        if not self.is_standalone or core.me is None:
            if ticket is not None and isinstance(operation, Mkdir):
                self._claims.note_sent(ticket, operation.path, self.memdb.tree)
            return [core.message(subtype, payload, now_s, ticket)]
        result, effects = self.application.deliver_decoded(
            operation, core.me, subtype, payload, now_s, now_s, ticket
        )
        return [*effects, Answer(ticket, result)] if ticket is not None else list(effects)

    def _send_mtime_reset(self, ticket: Ticket, operation: SetMtime, now_s: int) -> list[Effect]:
        """Send an operation that sets an mtime to 0, and return the effects.

        On a lock directory, mtime 0 means "remove this lock if it has expired". Two messages are
        then sent: an ``UnlockRequest``, followed by ``operation``. A standalone node removes an
        expired lock directly.
        """
        request = self._unlock_request(operation)
        if request is None or self.is_standalone:
            return self.send(self.resolve_expiry(operation, now_s), now_s, ticket)
        return [*self.send(request, now_s), *self.send(operation, now_s, ticket)]

    def resolve_expiry(self, operation: Operation, now_s: int) -> Operation:
        """Return what a standalone node does for an operation, which may remove an expired lock."""
        request = self._unlock_request(operation)
        if request is None or self.memdb.apply(request, 0, now_s, now_s).expired is None:
            return operation
        return Delete(operation.path)

    def _unlock_request(self, operation: Operation) -> UnlockRequest | None:
        is_reset = isinstance(operation, SetMtime) and not operation.mtime
        path = operation.path
        lock = self.memdb.tree.find(path) if is_reset and is_lock_path(path) else None
        if lock is None or not lock.is_directory:
            return None
        return UnlockRequest(path, entry_checksum(lock))
