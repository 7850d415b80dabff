"""Does the I/O for ``StatusNode``, the state machine that replicates the nodes' status data.

No method blocks. Status values that local programs publish are set at once, and sent to the other
nodes shortly afterwards.

Metrics come last. They never raise the priority of the event loop, and sending begins when their
publisher pauses for 0.25 s, or after 5 s.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

import trio

from pmxcfs.core.storage.effects import Effect
from pmxcfs.daemon.loop.event_loop import CallbackScheduler, callback_scheduler
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import Delivered, LeaveGroup, Multicast
from pmxcfs.daemon.replication.status_group import RecordMetrics, StatusEvent, StatusNode
from pmxcfs.daemon.rrd.writer import RrdWriter
from pmxcfs.daemon.status.state import ClusterInfo
from pmxcfs.daemon.status.values import METRICS_PREFIX

BATCH_DELAY_S = 0.02
"""How long published values are batched before they are sent. Tools publish many values at once,
and corosync sends them together for the cost of one message.
"""

SAMPLE_PAUSE_S, SAMPLE_PAUSES_MAX = 0.25, 20
"""Samples of metrics are batched until none arrives in one such period, or for that many periods.
After any message, corosync's token circles 30 times without a pause. A slow trickle of samples
would keep it busy on all nodes.
"""


class StatusDriver:
    """Does the I/O for this node's status values and cluster log, and for their replication.

    Attributes:
        wiring: the links to the rest of the daemon. ``wiring.group`` is the process group to send
            to (None on a standalone node). ``wiring.on_change`` is called whenever the status may
            have changed.
        device_votes: the votes cast by corosync's quorum device; None if they are unknown, or there
            is no device.
    """

    def __init__(
        self, node: StatusNode, clock: Callable[[], int], recorder: RrdWriter | None = None
    ) -> None:
        self.node = node
        self.wiring = Wiring()
        self.device_votes: int | None = None
        self._clock = clock
        self._recorder = recorder
        self._unsent: list[Effect] = []
        self._is_batch_scheduled = self._awaits_pause = self._has_new_sample = False
        self._loop: CallbackScheduler | None = None

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is pending, so that the timer must send a tick every second."""
        return self.node.needs_time

    def feed(self, events: Iterable[StatusEvent]) -> None:
        """Pass events to the status state machine in order, and do the I/O that it asks for."""
        now_s = self._clock()
        for event in events:
            # Any event but a delivery may end the membership that the queued messages are for.
            if not isinstance(event, Delivered):
                self.send_pending()
            self._perform(self.node.step(event, now_s))
        self._note_change()

    def learn_nodes(self, info: ClusterInfo) -> None:
        """Process a new node list from corosync's configuration."""
        self.node.status.learn_nodes(info)
        self._note_change()

    def publish(self, key: bytes, value: bytes) -> None:
        """Set one of this node's status values; an empty value removes the key.

        The update is sent to the other nodes later, by ``send_pending``.

        Raises:
            OperationError: EFBIG if this one value is too long. ENOMEM if it would exceed a limit
                of the status store. A malformed value also gives ENOMEM, as in the C daemon.
        """
        effects = self.node.publish(key, value, self._clock())
        if key.startswith(METRICS_PREFIX):
            self._queue_sample(effects)
        else:
            self._queue_effects(effects)

    def log(self, *, priority: int, ident: bytes, tag: bytes, text: bytes, pid: int) -> None:
        """Add an entry to the cluster log; ``send_pending`` later sends it to the other nodes."""
        now_s = self._clock()
        self._queue_effects(
            self.node.log(priority=priority, ident=ident, tag=tag, text=text, pid=pid, now_s=now_s)
        )

    def send_time(self) -> None:
        """Send a timestamped message, so that other nodes can compare their clocks with ours."""
        # Every status message has a timestamp, but without pvestatd an idle node sends none. Any
        # message will do, so publish the node's IP address again.
        address = self.node.status.own_address()
        if address is not None and self.node.mode is Mode.SYNCED:
            self.publish(address.key, address.value)
            self.send_pending()

    def send_pending(self) -> None:
        """Send new values and log entries to the other nodes; never blocks."""
        if self._unsent:
            effects, self._unsent = self._unsent, []
            self._perform(effects)

    async def send_in_batches(self) -> None:
        """Send new values and log entries in batches (see ``BATCH_DELAY_S``), until cancelled.

        Local callers do not wait for the sending. Anything still unsent at cancellation is flushed.
        """
        self._loop = callback_scheduler()  # waking a task costs more than sending the values
        self.send_pending()
        try:
            await trio.sleep_forever()
        finally:
            self._loop = None
            self.send_pending()

    def _queue_effects(self, effects: Sequence[Effect]) -> None:
        if effects and self._loop is not None and not self._is_batch_scheduled:
            self._is_batch_scheduled = True
            self._loop.call_later(BATCH_DELAY_S, self._send_batch)
        self._unsent += effects
        self._note_change()

    def _send_batch(self) -> None:
        self._is_batch_scheduled = False
        self.send_pending()

    def _queue_sample(self, effects: Sequence[Effect]) -> None:
        self._unsent += effects
        self._has_new_sample = True
        if not self._awaits_pause and self._loop is not None:
            self._send_after_pause(SAMPLE_PAUSES_MAX)
        self._note_change()

    def _send_after_pause(self, periods_left: int) -> None:
        self._awaits_pause = self._has_new_sample and periods_left > 0
        self._has_new_sample = False
        if self._awaits_pause and self._loop is not None:
            self._loop.call_later(SAMPLE_PAUSE_S, partial(self._send_after_pause, periods_left - 1))
        else:
            self.send_pending()

    def _note_change(self) -> None:
        if self.wiring.on_change is not None:
            self.wiring.on_change()

    def _perform(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            # ``isinstance`` is used because ``match`` is slow when compiled with mypyc.
            if isinstance(effect, RecordMetrics):
                if self._recorder is not None:
                    key = effect.update.key.removeprefix(METRICS_PREFIX)
                    self._recorder.put(key, effect.update.value.partition(b"\0")[0])
            elif isinstance(effect, Multicast):
                assert self.wiring.group is not None, "a standalone node has no process group"
                self.send_pending()  # earlier messages first
                self.wiring.group.multicast(effect.data)
            elif isinstance(effect, LeaveGroup):
                assert self.wiring.group is not None, "a standalone node has no process group"
                self.send_pending()
                self.wiring.group.leave(permanently=effect.permanently)
