"""The sender preserves order, retries while corosync is busy, and reports unsent messages."""

import threading

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pmxcfs.core.log import get_logger
from pmxcfs.daemon.corosync.handle import Code, CorosyncError
from pmxcfs.daemon.corosync.sender import MESSAGES_IN_FLIGHT_MAX, STALL_S_MAX, Sender
from tests.support.log_capture import capture_logs

PIECE_BYTES = 100


class Bell:
    """Wakes the tasks that wait for a condition."""

    def __init__(self):
        self._event = trio.Event()

    def ring(self):
        self._event.set()
        self._event = trio.Event()

    async def until(self, is_true):
        while not is_true():
            await self._event.wait()


class FakeCpg:
    """A fake connection that accepts messages, or refuses them as the test specifies."""

    def __init__(self, bell):
        self.bell = bell
        self.token = trio.lowlevel.current_trio_token()
        self.taken = []
        self.together = []
        self.refusals = []
        self.may_send_pieces = threading.Event()
        self.may_send_pieces.set()

    def needs_fragmenting(self, data):
        return len(data) > PIECE_BYTES

    def multicast_at_once(self, data):
        if self.needs_fragmenting(data):
            return False
        self._take(data)
        return True

    def multicast_some(self, messages):
        count = 0
        while count < len(messages) and not self.refusals:
            if not self.multicast_at_once(messages[count]):
                break
            count += 1
        self.together.append(count)
        if count < len(messages) and self.refusals and not self.needs_fragmenting(messages[count]):
            return count, CorosyncError(self.refusals.pop(0), "cpg_mcast_joined")
        return count, None

    def multicast(self, data):
        self.may_send_pieces.wait()
        trio.from_thread.run_sync(self._take, data, trio_token=self.token)

    def _take(self, data):
        if self.refusals:
            raise CorosyncError(self.refusals.pop(0), "cpg_mcast_joined")
        self.taken.append(data)
        self.bell.ring()


class Rig:
    """An open sender, its connection, and the messages that were reported as failed."""

    def __init__(self, cpg):
        self.cpg = cpg
        self.failed = []
        self.error = None
        log = get_logger("test")
        self.sender = Sender(self._note_failed, log)
        self.sender.open()

    def _note_failed(self, messages):
        self.failed += messages
        self.cpg.bell.ring()

    def put(self, *messages):
        for data in messages:
            self.sender.put(data)

    async def run(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sender.report_refusals)
            try:
                await self.sender.run(self.cpg)
            except CorosyncError as error:
                self.error = error


@pytest.fixture
async def rig(nursery):
    rig = Rig(FakeCpg(Bell()))
    nursery.start_soon(rig.run)
    await wait_all_tasks_blocked()
    return rig


def numbered(count):
    return [b"m%d" % number for number in range(count)]


async def test_messages_in_flight_are_limited(rig):
    rig.put(*numbered(MESSAGES_IN_FLIGHT_MAX + 2))
    await wait_all_tasks_blocked()
    assert len(rig.cpg.taken) == MESSAGES_IN_FLIGHT_MAX
    rig.sender.note_delivered()
    await wait_all_tasks_blocked()
    assert rig.cpg.taken == numbered(MESSAGES_IN_FLIGHT_MAX + 1)


async def test_large_batch_is_generated_lazily(rig):
    still_to_make = iter(numbered(MESSAGES_IN_FLIGHT_MAX + 3))
    rig.sender.put_all(still_to_make)
    rig.put(b"last")
    await wait_all_tasks_blocked()
    assert len(rig.cpg.taken) == MESSAGES_IN_FLIGHT_MAX
    assert len(list(still_to_make)) == 2
    for _ in rig.cpg.taken[:2]:
        rig.sender.note_delivered()
    await wait_all_tasks_blocked()
    assert rig.cpg.taken == [*numbered(MESSAGES_IN_FLIGHT_MAX + 1), b"last"]


async def test_queued_messages_are_sent_in_one_batch(rig):
    rig.sender.put_all(iter(numbered(100)))
    await wait_all_tasks_blocked()
    assert rig.cpg.taken == numbered(100)
    assert rig.cpg.together == [100]


async def test_closed_sender_does_not_consume_a_batch(rig):
    rig.sender.close()
    still_to_make = iter(numbered(3))
    rig.sender.put_all(still_to_make)
    await wait_all_tasks_blocked()
    assert (rig.cpg.taken, rig.failed) == ([], [])
    assert len(list(still_to_make)) == 3


async def test_send_is_retried_while_corosync_is_busy(rig, autojump_clock):
    rig.cpg.refusals = [Code.TRY_AGAIN] * 21
    rig.put(b"patient", b"next")
    await trio.sleep(5)
    assert rig.cpg.taken == [b"patient", b"next"]
    assert rig.failed == []


async def test_messages_fail_if_corosync_stays_busy_until_the_timeout(rig, autojump_clock):
    rig.cpg.refusals = [Code.TRY_AGAIN] * 10_000
    rig.put(b"one", b"two")
    await trio.sleep(STALL_S_MAX - 0.5)
    assert rig.failed == []
    await trio.sleep(1)
    attempts = 10_000 - len(rig.cpg.refusals)
    assert 100 <= attempts <= 110  # every 100 ms, and a little faster at first
    assert rig.failed == [b"one", b"two"]
    rig.cpg.refusals = []
    rig.put(b"three")
    await wait_all_tasks_blocked()
    assert rig.cpg.taken == [b"three"]


async def test_a_busy_corosync_is_logged_each_second_in_the_c_daemons_words(rig, autojump_clock):
    rig.cpg.refusals = [Code.TRY_AGAIN] * 10_000
    for _ in range(2):
        with capture_logs() as logs:
            rig.put(b"one")
            await trio.sleep(STALL_S_MAX + 1)
        assert logs[:9] == [
            {"event": f"cpg_send_message retry {count}", "log_level": "notice"}
            for count in range(10, 100, 10)
        ]
        assert logs[-1]["event"].startswith("cpg_send_message failed: CS_ERR_TRY_AGAIN")


async def test_delivery_progress_resets_the_stall_timeout(rig, autojump_clock):
    rig.put(*numbered(MESSAGES_IN_FLIGHT_MAX + 2))
    await trio.sleep(STALL_S_MAX - 1)
    rig.sender.note_delivered()
    await trio.sleep(STALL_S_MAX - 1)
    assert rig.failed == []
    await trio.sleep(2)
    assert rig.failed == numbered(MESSAGES_IN_FLIGHT_MAX + 2)[-1:]


async def test_refused_message_is_reported_as_failed_and_the_next_is_sent(rig):
    rig.cpg.refusals = [Code.INVALID_PARAM]
    rig.put(b"bad", b"good")
    await wait_all_tasks_blocked()
    assert (rig.failed, rig.cpg.taken) == ([b"bad"], [b"good"])


@pytest.mark.parametrize("refusals", [[], [Code.TRY_AGAIN]])
async def test_fragmented_message_keeps_its_order(rig, refusals):
    large = b"x" * (PIECE_BYTES + 1)
    rig.put(b"before")
    await wait_all_tasks_blocked()
    rig.cpg.refusals = refusals
    rig.put(large, b"after")
    await rig.cpg.bell.until(lambda: len(rig.cpg.taken) == 3)
    assert rig.cpg.taken == [b"before", large, b"after"]


async def test_no_later_message_overtakes_a_fragmented_one(rig):
    large = b"x" * (PIECE_BYTES + 1)
    rig.cpg.may_send_pieces.clear()
    rig.put(large)
    await wait_all_tasks_blocked()
    rig.put(b"after")
    rig.cpg.may_send_pieces.set()
    await rig.cpg.bell.until(lambda: len(rig.cpg.taken) == 2)
    assert rig.cpg.taken == [large, b"after"]


async def test_queued_messages_fail_on_leave(rig):
    rig.put(*numbered(MESSAGES_IN_FLIGHT_MAX + 2))
    await wait_all_tasks_blocked()
    rig.sender.close()
    rig.put(b"too late")
    await wait_all_tasks_blocked()
    assert rig.failed == [*numbered(MESSAGES_IN_FLIGHT_MAX + 2)[-2:], b"too late"]


async def test_messages_behind_a_stalled_fragmented_one_fail_after_the_timeout(rig, autojump_clock):
    large = b"x" * (PIECE_BYTES + 1)
    rig.cpg.may_send_pieces.clear()
    rig.put(large, b"behind")
    began_s = trio.current_time()
    await rig.cpg.bell.until(lambda: rig.failed == [b"behind"])
    assert trio.current_time() - began_s == STALL_S_MAX
    rig.cpg.may_send_pieces.set()
    await rig.cpg.bell.until(lambda: rig.cpg.taken == [large])


async def test_fragmented_message_that_fails_after_leave_is_not_retried(rig):
    large = b"x" * (PIECE_BYTES + 1)
    rig.cpg.may_send_pieces.clear()
    rig.cpg.refusals = [Code.TRY_AGAIN]
    rig.put(large)
    await wait_all_tasks_blocked()
    rig.sender.close()
    rig.cpg.may_send_pieces.set()
    await rig.cpg.bell.until(lambda: rig.failed == [large])
    assert rig.cpg.taken == []


async def test_put_never_reports_failure_synchronously(rig):
    rig.sender.close()
    rig.put(b"too late")
    assert rig.failed == []
    await wait_all_tasks_blocked()
    assert rig.failed == [b"too late"]


async def test_message_is_sent_immediately_if_the_queue_is_empty(rig):
    rig.put(b"now")
    assert rig.cpg.taken == [b"now"]


@pytest.mark.parametrize("first", [b"one", b"x" * (PIECE_BYTES + 1)], ids=["small", "fragmented"])
@pytest.mark.parametrize("waits", [[], [Code.TRY_AGAIN]], ids=["alone", "in a batch"])
async def test_only_the_messages_behind_an_uncertain_one_are_reported(rig, first, waits):
    rig.cpg.refusals = [*waits, Code.LIBRARY]
    rig.put(first, b"two")
    await rig.cpg.bell.until(lambda: rig.failed)
    rig.put(b"three")
    await wait_all_tasks_blocked()
    assert (rig.failed, rig.cpg.taken, rig.error.code) == ([b"two", b"three"], [], Code.LIBRARY)
