"""Of several texts that wait to be published, only the newest is."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pmxcfs.corosync.config_file import Publisher


class Host:
    """A host whose disk takes its time."""

    def __init__(self):
        self.published = []
        self.may_go_on = trio.Semaphore(0)
        self.was_outdated = False

    async def publish(self, text, notify, on_written, is_outdated_within):
        self.published.append((text, notify))
        await self.may_go_on.acquire()
        on_written(notify)
        self.was_outdated = await is_outdated_within(0)


async def test_a_text_is_published_at_once(nursery):
    host = Host()
    publisher = Publisher(host.publish)
    publisher.put(b"before the task runs", notify=False)
    nursery.start_soon(publisher.run)
    await wait_all_tasks_blocked()
    assert host.published == [(b"before the task runs", False)]
    with trio.move_on_after(0) as scope:
        await publisher.settled()
    assert scope.cancelled_caught
    host.may_go_on.release()
    await publisher.settled()


async def test_while_one_is_written_the_newest_takes_the_place_of_those_that_wait(nursery):
    host = Host()
    publisher = Publisher(host.publish)
    nursery.start_soon(publisher.run)
    publisher.put(b"1", notify=False)
    await wait_all_tasks_blocked()
    for text, notify in ((b"2", True), (b"3", False), (b"4", False)):
        publisher.put(text, notify=notify)
    host.may_go_on.release()
    await wait_all_tasks_blocked()
    assert host.published == [(b"1", False), (b"4", True)]
    host.may_go_on.release()
    await wait_all_tasks_blocked()
    assert len(host.published) == 2


@pytest.mark.parametrize(
    ("is_reload_due", "takes_s", "waited_s"), [(True, 3, 3), (False, 3, 0), (True, 999, 10)]
)
async def test_a_caller_waits_for_a_reload_only_and_not_for_ever(
    nursery, autojump_clock, is_reload_due, takes_s, waited_s
):
    async def publish(text, notify, on_written, is_outdated_within):
        on_written(is_reload_due)
        await trio.sleep(takes_s)

    publisher = Publisher(publish)
    nursery.start_soon(publisher.run)
    publisher.put(b"text", notify=True)
    await publisher.in_effect()
    assert trio.current_time() == waited_s


async def test_who_publishes_knows_whether_a_newer_text_waits(nursery):
    host = Host()
    publisher = Publisher(host.publish)
    nursery.start_soon(publisher.run)
    publisher.put(b"a piece", notify=True)
    await wait_all_tasks_blocked()
    publisher.put(b"all of it", notify=True)
    for was_outdated in (True, False):
        host.may_go_on.release()
        await wait_all_tasks_blocked()
        assert host.was_outdated is was_outdated
