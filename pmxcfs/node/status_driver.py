"""Feeds events to the status node, and carries out its effects.

Nothing here waits. Values of local callers are set at once, and sent to the other nodes shortly
afterwards.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NoReturn, Protocol

import trio

from pmxcfs.log import get_logger
from pmxcfs.node.driver import Group
from pmxcfs.options import Options
from pmxcfs.replication.events import Effect, LeaveGroup, Multicast
from pmxcfs.replication.status_group import RecordMetrics, StatusEvent, StatusNode
from pmxcfs.rrd.writer import RrdWriter
from pmxcfs.status.state import ClusterInfo
from pmxcfs.status.values import METRICS_PREFIX

log = get_logger("status")

TELL_S = 0.005
"""How long the other nodes may wait for what clients publish: tools publish many values at once,
and corosync carries them together at the price of one."""

END_S_MAX = 1.0
"""How long the end waits for metrics that are left to write."""


class Recorder(Protocol):
    """Stores metrics."""

    def put(self, key: bytes, text: bytes) -> None:
        """Queue metrics, without NUL, under a key without prefix; never blocks."""


class StatusDriver:
    """The status of this node, with its group, if it has one, and its local callers.

    Args:
        node: the pure state.
        clock: returns UNIX seconds.

    Attributes:
        on_change: called when something may have changed, before anybody is answered.
        device_votes: what corosync's quorum device gives; None without one.
    """

    def __init__(self, node: StatusNode, clock: Callable[[], int]) -> None:
        self.node = node
        self.on_change: Callable[[], None] = lambda: None
        self.device_votes: int | None = None
        self._clock = clock
        self._group: Group | None = None
        self._recorder: Recorder | None = None
        self._unsent: list[Effect] = []
        self._has_unsent = trio.Event()

    @property
    def needs_time(self) -> bool:
        """See ``timer.TimeListener``."""
        return self.node.needs_time

    @property
    def group(self) -> Group | None:
        """The group, if there is one."""
        return self._group

    def attach(self, group: Group) -> None:
        """Set the group; its events go to ``feed``, but never from within ``multicast``."""
        self._group = group

    def attach_recorder(self, recorder: Recorder) -> None:
        """Set the recorder of metrics."""
        self._recorder = recorder

    def feed(self, events: Iterable[StatusEvent]) -> None:
        """Process events, in order, with everything that follows from them."""
        self.tell_others()
        for event in events:
            self._perform(self.node.step(event, self._clock()))
        self.on_change()

    def learn_nodes(self, info: ClusterInfo) -> None:
        """Process a new node list from corosync's configuration."""
        self.node.status.learn_nodes(info)
        self.on_change()

    def publish(self, key: bytes, value: bytes) -> None:
        """Set a value of this node; an empty one removes it. ``tell_others`` sends it.

        Raises:
            OperationError: EFBIG, it is too long; ENOMEM, it is not what its key demands.
        """
        self._keep_unsent(self.node.publish(key, value, self._clock()))

    def log(self, *, priority: int, ident: bytes, tag: bytes, text: bytes, pid: int) -> None:
        """Add an entry to the cluster log, as ``StatusNode.log``; ``tell_others`` sends it."""
        now_s = self._clock()
        self._keep_unsent(
            self.node.log(priority=priority, ident=ident, tag=tag, text=text, pid=pid, now_s=now_s)
        )

    def tell_others(self) -> None:
        """Send new values and log entries to the other nodes; never blocks."""
        if self._unsent:
            effects, self._unsent = self._unsent, []
            self._perform(effects)

    async def tell_others_soon(self) -> NoReturn:
        """Send new values and log entries shortly after the first one, until cancelled.

        No local caller waits for that. Those that are left when it is cancelled are sent too.
        """
        try:
            while True:
                await self._has_unsent.wait()
                await trio.sleep(TELL_S)
                self._has_unsent = trio.Event()
                self.tell_others()
        finally:
            self.tell_others()

    def _keep_unsent(self, effects: Sequence[Effect]) -> None:
        self._unsent += effects
        self._has_unsent.set()
        self.on_change()

    def _perform(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            match effect:
                case RecordMetrics(update):
                    if self._recorder is not None:
                        key = update.key.removeprefix(METRICS_PREFIX)
                        self._recorder.put(key, update.value.partition(b"\0")[0])
                case Multicast(data):
                    assert self._group is not None, "without a group nothing is sent"
                    self._group.multicast(data)
                case LeaveGroup(for_good):
                    assert self._group is not None, "without a group nothing is sent"
                    self._group.leave(for_good=for_good)


@contextmanager
def record_metrics(status: StatusDriver, options: Options) -> Iterator[RrdWriter]:
    """Write published metrics to RRD files, for the duration of the block."""
    writer = RrdWriter(options.rrd_dir, options.rrdcached_socket)
    status.attach_recorder(writer)
    writer.start()
    try:
        yield writer
    finally:
        if not writer.stop(END_S_MAX):
            log.warning("some metrics were not written", values=len(writer))
