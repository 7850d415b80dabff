"""The status socket sends one line to each client that connects."""

import os
from functools import partial

import trio

from pmxcfs.daemon.admin.control import send_line
from pmxcfs.daemon.admin.sockets import serve_socket
from pmxcfs.daemon.node.timer import IDLE_PERIOD_S
from tests.support.log_capture import capture_logs


async def read_all(path):
    async with await trio.open_unix_socket(str(path)) as stream:
        return b"".join([chunk async for chunk in stream])


async def test_a_leftover_socket_is_replaced_and_ours_is_removed(tmp_path):
    path = tmp_path / "status.sock"
    path.touch()
    async with trio.open_nursery() as nursery:
        await nursery.start(serve_socket, path, os.getgid(), partial(send_line, lambda: b"x\n"))
        assert await read_all(path) == b"x\n"
        nursery.cancel_scope.cancel()
    assert not path.exists()


async def test_socket_creation_is_retried_after_a_failure(tmp_path, nursery, autojump_clock):
    place = tmp_path / "run"
    with capture_logs() as logs:
        await nursery.start(
            serve_socket, place / "status.sock", os.getgid(), partial(send_line, lambda: b"line")
        )
        place.mkdir()
        await trio.sleep(IDLE_PERIOD_S + 1)
        assert (place / "status.sock").is_socket()
    assert [line["log_level"] for line in logs] == ["warning", "info"]


async def test_client_that_does_not_read_is_disconnected(tmp_path, nursery, autojump_clock):
    path = tmp_path / "status.sock"
    await nursery.start(
        serve_socket, path, os.getgid(), partial(send_line, lambda: b"x" * 10_000_000)
    )
    async with await trio.open_unix_socket(str(path)) as stream:
        await stream.receive_some(1)
        await trio.sleep(6)
        received = 1
        async for chunk in stream:
            received += len(chunk)
    assert received < 10_000_000
