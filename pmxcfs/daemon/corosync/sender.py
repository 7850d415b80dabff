"""Sends this daemon's messages to corosync, in order and without blocking the event loop."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, auto
from typing import Final

import trio

from pmxcfs.core.log import Logger
from pmxcfs.daemon.corosync.cpg import CpgHandle
from pmxcfs.daemon.corosync.handle import Code, CorosyncError, in_worker

MESSAGES_IN_FLIGHT_MAX = 512
"""The maximum number of our messages in flight (sent, but not yet delivered). This keeps corosync
busy, but not so full that it refuses messages.
"""

BYTES_IN_FLIGHT_MAX = 4 << 20
"""The maximum number of bytes in flight. A single message may be larger."""

BATCH_BYTES_MAX = 256 << 10
"""The size of a batch of outgoing messages. Batching speeds up an empty node's join by 1/8."""


class Outbox:
    """The queue of outgoing messages. They are delivered in the order in which they are sent.

    Messages that corosync has accepted cannot be withdrawn. So the number of messages in flight
    (sent, but not yet delivered back to this node) is limited, in case corosync hangs.

    Attributes:
        waiting: the queue. Each item is a message, or an iterator that yields messages lazily.
        sizes_in_flight: the sizes of the messages that were sent and not delivered yet.
    """

    def __init__(self) -> None:
        self.waiting: deque[bytes | Iterator[bytes]] = deque()
        self.sizes_in_flight: deque[int] = deque()
        self._bytes_in_flight = 0

    def put_all(self, messages: Iterator[bytes]) -> None:
        """Queue an iterator whose messages are generated lazily, one at a time."""
        self.waiting.append(messages)
        self._generate_head()

    @property
    def has_room(self) -> bool:
        """Whether the next queued message can be sent without exceeding the in-flight limits."""
        if not self.waiting or not self.sizes_in_flight:  # a single message may have any size
            return True
        if len(self.sizes_in_flight) >= MESSAGES_IN_FLIGHT_MAX:
            return False
        first = self.waiting[0]
        assert isinstance(first, bytes), "the queue must start with a message, not an iterator"
        return self._bytes_in_flight + len(first) <= BYTES_IN_FLIGHT_MAX

    def start(self) -> bytes:
        """Dequeue the first message, and count it as in flight."""
        data = self.pop()
        self.sizes_in_flight.append(len(data))
        self._bytes_in_flight += len(data)
        return data

    def pop(self) -> bytes:
        """Remove and return the first queued message."""
        data = self.waiting.popleft()
        assert isinstance(data, bytes), "the queue must start with a message, not an iterator"
        if self.waiting:
            self._generate_head()
        return data

    def start_some(self) -> list[bytes]:
        """Dequeue a batch of messages, and count them as in flight."""
        started: list[bytes] = []
        size_bytes = 0
        while self.waiting and self.has_room and size_bytes < BATCH_BYTES_MAX:
            started.append(self.start())
            size_bytes += len(started[-1])
        return started

    def undo_start(self, data: bytes) -> None:
        """Undo the last ``start``: return an unsent message to the head of the queue."""
        self._bytes_in_flight -= self.sizes_in_flight.pop()
        self.waiting.appendleft(data)

    def note_delivered(self) -> None:
        """Record that corosync has delivered the oldest of our messages in flight."""
        if self.sizes_in_flight:
            self._bytes_in_flight -= self.sizes_in_flight.popleft()

    def drain(self) -> list[bytes]:
        """Empty the queue, and return the messages that were in it.

        Messages that ``put_all`` queued lazily are left out if they have not been generated yet.
        """
        waiting = [data for data in self.waiting if isinstance(data, bytes)]
        self.waiting.clear()
        return waiting

    def discard(self, is_void: Callable[[bytes], bool]) -> None:
        """Remove the queued messages for which ``is_void`` is true, and all iterators."""
        self.waiting.extend([data for data in self.drain() if not is_void(data)])

    def clear_in_flight(self) -> None:
        """Reset the count of messages in flight, because this process has left the group."""
        self.sizes_in_flight.clear()
        self._bytes_in_flight = 0

    def _generate_head(self) -> None:
        """If an iterator is at the head of the queue, generate its next message."""
        while self.waiting and not isinstance(first := self.waiting[0], bytes):
            message = next(first, None)
            if message is None:
                self.waiting.popleft()
            else:
                self.waiting.appendleft(message)


_NOT_QUEUED: Final = frozenset({Code.TRY_AGAIN, Code.BAD_HANDLE, Code.INVALID_PARAM, Code.TOO_BIG})
"""The only errors which prove that a message was not sent. libqb first queues a message, and then
wakes corosync, which can fail too."""

RETRY_S_MIN, RETRY_S_MAX = 0.005, 0.1
"""The initial and maximum backoff while corosync is busy. It doubles with each retry."""

STALL_S_MAX = 10.0
"""Queued messages fail if corosync accepts none for this long."""


class Obstacle(Enum):
    """The reason why the next queued message cannot be sent to corosync now."""

    QUEUE_EMPTY = auto()
    TOO_MANY_IN_FLIGHT = auto()
    COROSYNC_IS_BUSY = auto()
    SOCKET_FULL = auto()
    NEEDS_FRAGMENTING = auto()


class Sender:
    """Sends this daemon's messages to one corosync process group.

    Messages are only accepted while the daemon is a member of the group. Messages that are refused
    or cannot be sent are passed to the callback ``on_failure``, but never from within ``put``.

    No member ever gets such a message. If corosync may still send one despite an error, it counts
    as in flight, and ``run`` raises the error: only a new connection ends that uncertainty.

    Attributes:
        sent: how many messages corosync has accepted.
        retries: how often it has returned TRY_AGAIN.
        given_back: how many messages could not be sent.
    """

    def __init__(self, on_failure: Callable[[Sequence[bytes]], None], log: Logger) -> None:
        self._on_failure = on_failure
        self._log = log
        self.outbox = Outbox()
        self._refused: list[bytes] = []
        self.sent = 0
        self.sent_bytes = 0
        self.retries = 0
        self.given_back = 0
        self._is_open = False
        self._handle: CpgHandle | None = None
        self._fatal: CorosyncError | None = None
        self._retry_s = RETRY_S_MIN
        self._progress_s = 0.0
        self._logged_stall_s = 0
        self._wakeup = trio.Event()
        self._refusals = trio.Event()

    def put(self, data: bytes) -> None:
        """Send a message, or queue it behind earlier messages. Never blocks."""
        if not self._is_open:
            self._refuse([data])
            return
        waiting = self.outbox.waiting
        waiting.append(data)
        if len(waiting) == 1 and self._handle is not None:
            self._send_waiting(self._handle)
        if waiting:
            self._wakeup.set()

    def put_all(self, messages: Iterator[bytes]) -> None:
        """Send lazily generated messages. Never blocks.

        If sending is aborted, the rest of the iterator is dropped without calling ``on_failure``.
        """
        if self._is_open:
            is_first = not self.outbox.waiting
            self.outbox.put_all(messages)
            if is_first and self._handle is not None:
                self._send_waiting(self._handle)
            if self.outbox.waiting:
                self._wakeup.set()

    def discard(self, is_void: Callable[[bytes], bool]) -> None:
        """Silently drop the queued messages that are void, and the iterators of ``put_all``."""
        self.outbox.discard(is_void)
        self._wakeup.set()

    def open(self) -> None:
        """Start accepting messages to send, because this process has joined the group."""
        self._is_open = True

    def close(self) -> None:
        """Stop accepting messages and fail all queued ones, because we are leaving or have left."""
        self._is_open = False
        self._refuse(self.outbox.drain())

    def note_delivered(self) -> None:
        """Record that corosync has delivered one of our messages, so it is no longer in flight."""
        self.outbox.note_delivered()
        if self.outbox.waiting:
            self._wakeup.set()

    def take_refused(self) -> list[bytes]:
        """Close the sender, and return the messages that it will now never send.

        These are the queued messages, and earlier failures not yet reported to ``on_failure``. Call
        this when the connection has ended.
        """
        self.close()
        self.outbox.clear_in_flight()
        refused, self._refused = self._refused, []
        return refused

    async def report_refusals(self) -> None:
        """Pass the messages that could not be sent to ``on_failure``, until cancelled.

        A message fails if corosync rejects it, or accepts nothing for ``STALL_S_MAX`` seconds. It
        also fails if the daemon is not in the group, or leaves while the message is queued.
        """
        while True:
            await self._refusals.wait()
            self._refusals = trio.Event()
            refused, self._refused = self._refused, []
            if refused:
                self._on_failure(refused)

    async def run(self, handle: CpgHandle) -> None:
        """Send queued messages until cancelled; raise CorosyncError if the connection must end."""
        self._handle = handle
        try:
            while True:
                obstacle = self._send_available(handle)
                while obstacle is Obstacle.NEEDS_FRAGMENTING:
                    self._handle = None  # keeps ``put`` from sending later messages before this one
                    obstacle = await self._send_fragmented(handle)
                    self._handle = handle
                if self._fatal is not None:
                    raise self._fatal
                await self._wait_for_retry(obstacle, handle)
        finally:
            self._handle = None
            self._fatal = None

    def _send_available(self, handle: CpgHandle) -> Obstacle:
        """Send queued messages until sending would block; return the reason for stopping.

        If any message was sent, restart the timeout that detects a hanging corosync.
        """
        sent = self.sent
        obstacle = self._send_waiting(handle)
        if self.sent > sent:
            self._note_progress()
        return obstacle

    def _send_waiting(self, handle: CpgHandle) -> Obstacle:
        """Send queued messages until sending would block; return the reason for stopping."""
        outbox = self.outbox
        while outbox.waiting:
            if outbox.sizes_in_flight and not outbox.has_room:
                return Obstacle.TOO_MANY_IN_FLIGHT
            if len(outbox.waiting) > 1:
                count, failure = self._send_some(handle)
                if failure is not None and self._will_retry(outbox.start(), failure):
                    return Obstacle.COROSYNC_IS_BUSY
                if count or failure is not None:
                    continue
            data = outbox.start()
            try:
                is_sent = handle.multicast_at_once(data)
            except CorosyncError as error:
                if self._will_retry(data, error):
                    return Obstacle.COROSYNC_IS_BUSY
                continue
            if not is_sent:
                outbox.undo_start(data)
                if handle.needs_fragmenting(data):
                    return Obstacle.NEEDS_FRAGMENTING
                return Obstacle.SOCKET_FULL
            self._note_sent(data)
        return Obstacle.QUEUE_EMPTY

    def _send_some(self, handle: CpgHandle) -> tuple[int, CorosyncError | None]:
        """Send one batch without blocking. Return how many were sent, and the next one's error."""
        messages = self.outbox.start_some()
        count, failure = handle.multicast_some(messages)
        for data in reversed(messages[count:]):
            self.outbox.undo_start(data)
        for data in messages[:count]:
            self._note_sent(data)
        return count, failure

    async def _send_fragmented(self, handle: CpgHandle) -> Obstacle:
        """Send the first queued message, which is so large that libcpg has to fragment it.

        That blocks, so it is done in a worker thread. Then continue with the rest of the queue.
        Return why nothing more can be sent now, for example ``Obstacle.QUEUE_EMPTY``.
        """
        data = self.outbox.start()
        failure: CorosyncError | None = None
        async with trio.open_nursery() as nursery:
            # If corosync hangs, the messages queued behind this one fail after ``STALL_S_MAX``.
            # This one is partly sent and cannot be withdrawn: it waits until the connection ends.
            nursery.start_soon(self._fail_queued_on_stall)
            try:
                await in_worker(handle.multicast, data)
            except CorosyncError as error:
                failure = error
            nursery.cancel_scope.cancel()
        if failure is None:
            self._note_sent(data)
            self._note_progress()
        elif self._will_retry(data, failure):
            return Obstacle.COROSYNC_IS_BUSY
        return self._send_available(handle)

    async def _fail_queued_on_stall(self) -> None:
        while True:
            await trio.sleep(STALL_S_MAX)
            if self.outbox.waiting:
                self._fail_queued()

    async def _wait_for_retry(self, obstacle: Obstacle, handle: CpgHandle) -> None:
        """Wait until sending can be retried; fail the queued messages after a long stall."""
        self._wakeup = trio.Event()  # set by a new message, or by a delivery that makes room
        if obstacle is Obstacle.QUEUE_EMPTY:
            await self._wakeup.wait()
            self._note_progress()
            return
        with trio.move_on_at(self._progress_s + STALL_S_MAX) as stall_timeout:
            if obstacle is Obstacle.SOCKET_FULL:
                await trio.lowlevel.wait_writable(handle.fd)
            elif obstacle is Obstacle.TOO_MANY_IN_FLIGHT:
                await self._wakeup.wait()
            else:
                with trio.move_on_after(self._retry_s):
                    await self._wakeup.wait()
                self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
                self._log_retry()
        if stall_timeout.cancelled_caught:
            self._fail_queued()

    def _log_retry(self) -> None:
        """Log each second for which corosync is busy. The C daemon counts ten retries in each."""
        stall_s = int(trio.current_time() - self._progress_s)
        if stall_s > self._logged_stall_s:
            self._logged_stall_s = stall_s
            self._log.notice(f"cpg_send_message retry {10 * stall_s}")

    def _note_sent(self, data: bytes) -> None:
        self.sent += 1
        self.sent_bytes += len(data)

    def _note_progress(self) -> None:
        self._progress_s = trio.current_time()
        self._retry_s = RETRY_S_MIN
        self._logged_stall_s = 0

    def _fail_queued(self) -> None:
        """Report all queued messages as failed, because corosync has accepted none for too long."""
        waiting = self.outbox.drain()
        self._log.warning(
            "cpg_send_message failed: CS_ERR_TRY_AGAIN: corosync is not accepting messages",
            messages=len(waiting),
            waited_s=STALL_S_MAX,
        )
        self._refuse(waiting)

    def _will_retry(self, data: bytes, error: CorosyncError) -> bool:
        """Handle a failed send: if corosync was only busy, requeue the message and return true."""
        if error.code == Code.TRY_AGAIN and self._is_open:
            self.outbox.undo_start(data)
            self.retries += 1
            return True
        is_unsent = error.code in _NOT_QUEUED
        self._log.warning(
            "cpg_send_message failed: could not send a message to the process group"
            if is_unsent
            else "cpg_send_message failed: corosync may still send the message, so reconnecting",
            error=str(error),
        )
        if is_unsent:
            self.outbox.undo_start(data)
            self._refuse([self.outbox.pop()])
        if not is_unsent or error.code == Code.BAD_HANDLE:
            self._fatal = error
            self.close()
            self._wakeup.set()
        return False

    def _refuse(self, messages: Sequence[bytes]) -> None:
        if messages:
            self.given_back += len(messages)
            self._refused += messages
            self._refusals.set()
