"""Unmounting completes cleanly, whatever the state of pending requests."""

import pytest
import trio

from pmxcfs.core.host.files import mount_on
from pmxcfs.daemon.fuse import mount as session
from pmxcfs.daemon.loop.coroutines import Future

pytestmark = pytest.mark.tier("quick")


async def test_pending_requests_are_answered_before_unmount(node):
    may_go_on, is_under_way = Future[None](), trio.Event()
    submit = node.driver.submit

    async def slowly(operation):
        is_under_way.set()
        await may_go_on
        return await submit(operation)

    node.driver.submit = slowly
    async with node.mounted() as mount, trio.open_nursery() as tasks:
        tasks.start_soon(mount.serve)
        tasks.start_soon(_mkdir, node, [])
        await is_under_way.wait()
        mount.stop()
        may_go_on.set(None)
    assert node.driver.replica.memdb.tree.find(b"d") is not None


@pytest.mark.parametrize("wait_s", [0, 0.01])
async def test_unanswered_request_does_not_block_unmount(node, monkeypatch, wait_s):
    monkeypatch.setattr(session, "ANSWERING_S_MAX", wait_s)
    too_late, is_under_way = Future[None](), trio.Event()

    async def never(operation):
        is_under_way.set()
        await too_late
        pytest.fail("there is no session any more to answer by")

    node.driver.submit = never
    outcomes = []
    async with (
        trio.open_nursery() as callers,
        node.mounted() as mount,
        trio.open_nursery() as tasks,
    ):
        tasks.start_soon(mount.serve)
        callers.start_soon(_mkdir, node, outcomes)
        await is_under_way.wait()
        mount.stop()
    too_late.set(None)
    assert outcomes == [1]
    assert mount_on(node.mountpoint) is None


async def _mkdir(node, outcomes):
    """Call mkdir in a child process, because a blocked thread could not be killed."""
    command = ["mkdir", str(node.mountpoint / "d")]
    ended = await trio.run_process(command, check=False, capture_stderr=True)
    outcomes.append(ended.returncode)


async def test_exception_in_the_context_manager_unmounts(node):
    with pytest.raises(ZeroDivisionError):
        async with node.mounted():
            raise ZeroDivisionError
    assert mount_on(node.mountpoint) is None
