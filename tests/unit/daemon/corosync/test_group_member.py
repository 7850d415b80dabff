"""A group member against a fake corosync: the order of events under joins, leaves and faults."""

import socket
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.corosync import group_member as group_module
from pmxcfs.daemon.corosync.group_member import CpgGroup
from pmxcfs.daemon.corosync.handle import (
    ANSWER_S_MAX,
    DISPATCH_EVENTS_MAX,
    Code,
    CorosyncError,
    close_with_timeout,
)
from pmxcfs.daemon.corosync.sender import MESSAGES_IN_FLIGHT_MAX
from pmxcfs.daemon.loop.event_loop import CallbackScheduler, Rank
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    SendFailed,
)
from tests.support.log_capture import capture_logs

ME = Member(NodeId(1), Pid(10))
OTHER = Member(NodeId(2), Pid(20))
ALONE, TOGETHER = ConfigurationChange((ME,)), ConfigurationChange((ME, OTHER))
WITHOUT_US = ConfigurationChange((OTHER,), left=(ME,))


@dataclass
class World:
    """The state that a test's connections share: prepared answers, and recorded requests."""

    calls: list[str] = field(default_factory=list)
    failures: dict[str, list[Code]] = field(default_factory=dict)
    handles: list["FakeHandle"] = field(default_factory=list)
    changed: trio.Event = field(default_factory=trio.Event)
    token: trio.lowlevel.TrioToken = field(default_factory=trio.lowlevel.current_trio_token)

    def request(self, name):
        self.calls.append(name)
        trio.from_thread.run_sync(self.ring, trio_token=self.token)
        if self.failures.get(name):
            raise CorosyncError(self.failures[name].pop(0), f"cpg_{name}")

    def ring(self):
        self.changed.set()
        self.changed = trio.Event()

    async def until(self, is_true):
        with trio.fail_after(10):
            while not is_true():
                await self.changed.wait()


class FakeHandle:
    """A fake connection that delivers the events which the test supplies."""

    me = ME

    def __init__(self, world):
        self._world = world
        self._ours, self._theirs = socket.socketpair()
        self.fd = self._ours.fileno()
        self._events = []
        self._is_lost = False
        self.sent = []
        self.is_writable = True
        world.handles.append(self)

    def tell(self, *events):
        self._events += events
        self._theirs.send(b"!")

    def lose(self):
        self._is_lost = True
        self._theirs.send(b"!")

    def open(self):
        self._world.request("open")

    def join(self, name):
        self._world.request("join")

    def leave(self, name):
        self._world.request("leave")

    def close(self):
        self._world.request("close")
        self._ours.close()
        self._theirs.close()

    def dispatch(self):
        if self._is_lost:
            raise CorosyncError(Code.LIBRARY, "cpg_dispatch")
        events, self._events = (
            self._events[:DISPATCH_EVENTS_MAX],
            self._events[DISPATCH_EVENTS_MAX:],
        )
        if not self._events:
            self._ours.recv(1)
        return events

    def has_unread(self):
        return False

    def needs_fragmenting(self, data):
        return False

    def multicast_at_once(self, data):
        if self.is_writable:
            self.sent.append(data)
        if self._world.failures.get("send"):
            raise CorosyncError(self._world.failures["send"].pop(0), "cpg_mcast_joined")
        return self.is_writable

    def multicast_some(self, messages):
        return sum(map(self.multicast_at_once, messages)), None


class Rig:
    """A running group member, its current connection, and the batches that its sink received."""

    def __init__(self, world, **options):
        self.world = world
        self.batches = []
        self.react = lambda events: None
        self.group = CpgGroup(b"test\0", self._sink, **options)

    def _sink(self, events):
        self.batches.append(list(events))
        self.world.ring()
        self.react(events)

    @property
    def events(self):
        return [event for batch in self.batches for event in batch]

    @property
    def handle(self):
        return self.world.handles[-1]

    async def heard(self, count):
        await self.world.until(lambda: len(self.events) >= count)
        return self.events[:count]

    async def requested(self, name, times=1):
        await self.world.until(lambda: self.world.calls.count(name) >= times)

    async def join(self):
        await self.requested("join")
        self.handle.tell(ALONE)
        await self.world.until(lambda: ALONE in self.events)


@pytest.fixture(autouse=True)
def clock():
    """Return a frozen clock, so that nothing times out on a loaded machine."""
    return MockClock()


@pytest.fixture
async def world(monkeypatch):
    world = World()
    for pause in ("ABSENT_S", "TICK_S", "GAP_S"):
        monkeypatch.setattr(f"pmxcfs.daemon.corosync.reconnecting.{pause}", 0)
    monkeypatch.setattr(group_module, "RETRY_S_MAX", 0)
    monkeypatch.setattr(group_module, "CpgHandle", partial(FakeHandle, world))
    return world


@pytest.fixture
async def rig(world, nursery):
    rig = Rig(world)
    nursery.start_soon(rig.group.run)
    return rig


@pytest.mark.parametrize("rank", [Rank.FIRST, Rank.BACKGROUND])
async def test_a_background_group_does_not_raise_the_priority(world, nursery, monkeypatch, rank):
    raised, rig = [], Rig(world, rank=rank)
    monkeypatch.setattr(CallbackScheduler, "raise_priority", lambda loop: raised.append(loop))
    nursery.start_soon(rig.group.run)
    await rig.join()
    rig.handle.tell(Delivered(OTHER, b"sample"))
    await rig.heard(3)
    assert bool(raised) is (rank is Rank.FIRST)


async def test_message_flood_yields_to_other_tasks_after_each_batch(rig, nursery):
    seen = []

    async def do_something_else():
        while True:
            seen.append(len(rig.batches))
            await trio.lowlevel.checkpoint()

    await rig.join()
    flood = [Delivered(OTHER, b"%d" % number) for number in range(20 * DISPATCH_EVENTS_MAX + 1)]
    nursery.start_soon(do_something_else)
    rig.handle.tell(*flood)
    await rig.heard(2 + len(flood))
    assert rig.events[2:] == flood
    assert [len(batch) for batch in rig.batches[2:]] == [DISPATCH_EVENTS_MAX] * 20 + [1]
    assert max(later - earlier for earlier, later in pairwise(seen)) <= 2


async def test_quorum_is_polled_before_group_events_are_delivered(world, nursery):
    order = []

    class Quorum:
        def process_pending(self):
            order.append("quorum")

    group = CpgGroup(b"test\0", order.extend, quorum=Quorum())
    nursery.start_soon(group.run)
    await world.until(lambda: "join" in world.calls)
    world.handles[-1].tell(ALONE)
    while ALONE not in order:
        await trio.lowlevel.checkpoint()
    assert order == [Connected(ME), "quorum", ALONE]


async def test_a_join_is_repeated_while_corosync_is_busy(rig):
    rig.world.failures["join"] = [Code.TRY_AGAIN, Code.BUSY, Code.INTERRUPT]
    await rig.requested("join", 4)
    assert rig.world.calls == ["open", "join", "join", "join", "join"]


async def test_long_wait_for_the_ring_warns_once_and_keeps_retrying(rig, clock):
    await rig.join()
    seconds = round(ANSWER_S_MAX) + 2
    rig.world.failures["leave"] = [Code.TRY_AGAIN] * seconds
    with capture_logs() as lines:
        rig.group.leave(permanently=False)
        for number in range(1, seconds + 1):
            await rig.requested("leave", number)
            clock.jump(1)  # each request is answered in time
        await rig.requested("leave", seconds + 1)
    warnings = [line["event"] for line in lines if line["log_level"] == "warning"]
    assert warnings == ["waiting for corosync to form a new membership"]


async def test_a_refused_join_is_tried_again_over_a_new_connection(rig):
    rig.world.failures["join"] = [Code.ACCESS]
    assert await rig.heard(3) == [Connected(ME), Disconnected(), Connected(ME)]
    await rig.requested("join", 2)
    assert rig.world.calls == ["open", "join", "close", "open", "join"]


@pytest.mark.parametrize("is_alone", [False, True])
async def test_rejoin_backoff_applies_only_if_the_member_was_not_alone(rig, is_alone):
    """A node that is briefly isolated again and again causes no synchronisation on other nodes."""
    with capture_logs() as lines:
        for number in (1, 2):
            await rig.requested("join", number)
            rig.handle.tell(ALONE if is_alone else TOGETHER)
            await wait_all_tasks_blocked(cushion=0.01)
            rig.group.leave(permanently=False)
            await rig.requested("leave", number)
            rig.handle.tell(WITHOUT_US)
            if number == 1:
                await rig.requested("join", 2)
    assert (
        any("left the process group repeatedly" in line["event"] for line in lines) is not is_alone
    )


async def test_messages_delivered_after_leaving_are_ignored(rig):
    await rig.join()
    rig.group.leave(permanently=False)
    await rig.requested("leave")
    rig.handle.tell(WITHOUT_US, Delivered(OTHER, b"between"), Delivered(OTHER, b"us"))
    assert (await rig.heard(5))[2:] == [WITHOUT_US, Disconnected(), Connected(ME)]
    assert rig.group.delivered == 0


async def test_permanent_leave_while_corosync_is_down_prevents_joining(world, clock, monkeypatch):
    closed = trio.Event()

    async def close(handle, within_s):
        """The clock must not jump before the thread that closes has returned."""
        in_time = await close_with_timeout(handle, within_s)
        closed.set()
        return in_time

    monkeypatch.setattr("pmxcfs.daemon.corosync.reconnecting.close_with_timeout", close)
    monkeypatch.setattr("pmxcfs.daemon.corosync.reconnecting.ABSENT_S", 0.5)
    rig = Rig(world)
    world.failures["open"] = [Code.LIBRARY]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.group.run)
        await closed.wait()
        await wait_all_tasks_blocked()
        rig.group.leave(permanently=True)
        clock.jump(60)
        await wait_all_tasks_blocked(cushion=0.01)
        nursery.cancel_scope.cancel()
    assert world.calls == ["open", "close"]


async def test_leave_requested_in_response_to_own_removal_is_discarded(rig):
    def react(events):
        if WITHOUT_US in events:
            rig.group.leave(permanently=False)

    await rig.join()
    rig.react = react
    rig.handle.tell(WITHOUT_US)
    await rig.requested("join", 2)
    rig.handle.tell(ALONE)
    await rig.world.until(lambda: rig.events.count(ALONE) == 2)
    rig.group.multicast(b"hello")
    await wait_all_tasks_blocked()
    assert rig.handle.sent == [b"hello"]
    assert "leave" not in rig.world.calls


async def test_nothing_is_sent_once_we_are_about_to_leave(rig):
    await rig.join()
    rig.group.leave(permanently=False)
    rig.group.multicast(b"too late")
    await rig.world.until(lambda: SendFailed(b"too late") in rig.events)
    assert rig.handle.sent == []


async def test_only_own_deliveries_free_the_send_window(rig):
    await rig.join()
    for _ in range(MESSAGES_IN_FLIGHT_MAX + 2):
        rig.group.multicast(b"ours")
    await wait_all_tasks_blocked()
    rig.handle.tell(Delivered(OTHER, b"theirs"))
    await rig.heard(3)
    await wait_all_tasks_blocked()
    assert len(rig.handle.sent) == MESSAGES_IN_FLIGHT_MAX
    rig.handle.tell(Delivered(ME, b"ours"))
    await rig.heard(4)
    await wait_all_tasks_blocked()
    assert len(rig.handle.sent) == MESSAGES_IN_FLIGHT_MAX + 1


async def test_new_connection_resets_the_send_window(rig):
    await rig.join()
    for _ in range(MESSAGES_IN_FLIGHT_MAX + 1):
        rig.group.multicast(b"lost")
    await wait_all_tasks_blocked()
    rig.handle.lose()
    await rig.requested("join", 2)
    assert rig.events[2:] == [SendFailed(b"lost"), Disconnected(), Connected(ME)]
    rig.handle.tell(TOGETHER)
    await rig.world.until(lambda: TOGETHER in rig.events)
    rig.group.multicast(b"new")
    await wait_all_tasks_blocked()
    assert rig.handle.sent == [b"new"]


@pytest.mark.parametrize("code", [Code.LIBRARY, Code.NO_MEMORY, Code.BUSY, Code.INTERRUPT])
async def test_message_that_corosync_may_have_queued_is_neither_refused_nor_repeated(rig, code):
    await rig.join()
    handle, rig.world.failures["send"] = rig.handle, [code]
    rig.group.multicast(b"queued")
    rig.group.multicast(b"next")
    await rig.requested("join", 2)
    assert rig.events[2:] == [SendFailed(b"next"), Disconnected(), Connected(ME)]
    assert handle.sent == [b"queued"]


async def test_nothing_is_sent_before_the_group_lists_us(rig):
    await rig.requested("join")
    rig.group.multicast(b"too early")
    rig.handle.tell(ConfigurationChange((OTHER,)))
    await rig.world.until(lambda: SendFailed(b"too early") in rig.events)
    assert rig.handle.sent == []


async def test_membership_change_from_before_our_join_is_not_a_leave(rig):
    await rig.requested("join")
    rig.handle.tell(ConfigurationChange((OTHER,)))
    await rig.heard(2)
    await wait_all_tasks_blocked()
    rig.handle.tell(TOGETHER)
    await rig.heard(3)
    assert rig.events == [Connected(ME), ConfigurationChange((OTHER,)), TOGETHER]


async def test_message_sent_in_response_to_the_first_membership_change_goes_out(rig):
    rig.react = lambda events: rig.group.multicast(b"hello") if ALONE in events else None
    await rig.join()
    await wait_all_tasks_blocked()
    assert rig.handle.sent == [b"hello"]


async def test_nothing_is_sent_by_a_member_that_was_asked_to_leave_before_it_was_listed(rig):
    await rig.requested("join")
    rig.group.leave(permanently=False)
    rig.handle.tell(ALONE)
    await rig.world.until(lambda: ALONE in rig.events)
    rig.group.multicast(b"unwanted")
    await rig.world.until(lambda: SendFailed(b"unwanted") in rig.events)
    assert rig.handle.sent == []


async def test_exception_in_the_event_sink_stops_the_group(world):
    rig = Rig(world)

    def fail(events):
        if ALONE in events:
            raise ValueError("a bug")

    rig.react = fail
    with trio.fail_after(10), pytest.RaisesGroup(ValueError, flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rig.group.run)
            await rig.join()
            await trio.sleep_forever()


async def test_unsent_messages_that_a_membership_change_makes_void_are_dropped(world, nursery):
    rig = Rig(world, is_void_after_change=lambda data: data.startswith(b"sync"))
    nursery.start_soon(rig.group.run)
    await rig.join()
    await wait_all_tasks_blocked()
    rig.group.multicast_all(b"sync update" for _ in range(10 * MESSAGES_IN_FLIGHT_MAX))
    rig.group.multicast(b"sync complete")
    rig.group.multicast(b"write")

    def answer(events):
        for event in events:
            if isinstance(event, Delivered) and event.sender == OTHER:
                rig.group.multicast(b"sync state " + event.data)

    rig.react = answer
    delivered = MESSAGES_IN_FLIGHT_MAX * [Delivered(ME, b"sync update")]
    rig.handle.tell(Delivered(OTHER, b"old"), TOGETHER, Delivered(OTHER, b"new"), *delivered)
    await rig.heard(5 + len(delivered))
    await wait_all_tasks_blocked()
    assert rig.handle.sent[MESSAGES_IN_FLIGHT_MAX:] == [b"write", b"sync state new"]
