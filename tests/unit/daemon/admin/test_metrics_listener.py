"""The HTTP listener for Prometheus."""

import socket
from contextlib import asynccontextmanager

import pytest
import trio

from pmxcfs.core.options import LocalAddress
from pmxcfs.daemon.admin import metrics_listener, sockets
from pmxcfs.daemon.admin.metrics_listener import CLIENTS_MAX, MetricsListener
from tests.support.log_capture import capture_logs
from tests.support.polling import until_async

TEXT = b"pmxcfs_quorate 1.0\n"
ASK = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"
HOST = "127.0.0.1"
WITHIN_S = 10


async def text():
    return TEXT


def free_port():
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return probe.getsockname()[1]


@asynccontextmanager
async def serving():
    """Serve a text over HTTP, and yield the port."""
    port = free_port()
    async with trio.open_nursery() as nursery:
        await nursery.start(MetricsListener(LocalAddress(HOST, port), text).run)
        yield port
        nursery.cancel_scope.cancel()


async def ask(port, *pieces):
    """Send chunks one by one; return all data received until the server closes the connection."""
    with trio.fail_after(WITHIN_S):
        async with await trio.open_tcp_stream(HOST, port) as stream:
            try:
                for piece in pieces:
                    await stream.send_all(piece)
                return b"".join([piece async for piece in stream])
            except trio.BrokenResourceError:  # the server closed without reading
                return b""


@pytest.mark.parametrize(
    ("request_text", "status"),
    [
        (b"GET /metrics?x=y HTTP/1.0\r\n\r\n", b"200"),
        (b"GET / HTTP/1.1\r\n\r\n", b"404"),
        (b"GET /metrics/../x HTTP/1.1\r\n\r\n", b"404"),
        (b"POST /metrics HTTP/1.1\r\n\r\n", b"405"),
        (b"GET /metrics\r\n\r\n", b"400"),
        (b"\0\xff\r\n\r\n", b"400"),
        (b"x" * 10_000, b"400"),
    ],
)
async def test_other_requests_get_the_matching_http_status(request_text, status):
    async with serving() as port:
        assert (await ask(port, request_text)).split()[1] == status


async def test_head_request_gets_no_body():
    async with serving() as port:
        answer = await ask(port, ASK.replace(b"GET", b"HEAD"))
    assert answer.endswith(b"\r\n\r\n")


async def test_idle_client_is_disconnected(monkeypatch):
    monkeypatch.setattr(metrics_listener, "CLIENT_WAIT_S_MAX", 0.05)
    async with serving() as port:
        assert await ask(port, b"GET /metr") == b""
        assert await ask(port) == b""


async def test_slow_clients_block_others_only_until_they_disconnect():
    async with serving() as port:
        slow = [await trio.open_tcp_stream(HOST, port) for _ in range(CLIENTS_MAX)]
        with trio.fail_after(WITHIN_S):
            while await ask(port, ASK):  # until all slow clients have been accepted
                pass
        for stream in slow:
            await stream.aclose()
        answer = b""
        with trio.fail_after(WITHIN_S):
            while not answer:
                answer = await ask(port, ASK)
        assert answer.endswith(TEXT)


async def test_listener_retries_while_the_address_is_in_use(
    monkeypatch,
):
    monkeypatch.setattr(sockets, "IDLE_PERIOD_S", 0.01)
    with socket.socket() as taken, capture_logs() as logs:
        taken.bind((HOST, 0))
        taken.listen()
        port = taken.getsockname()[1]
        async with trio.open_nursery() as nursery:
            await nursery.start(MetricsListener(LocalAddress(HOST, port), text).run)
            taken.close()
            with trio.fail_after(WITHIN_S):
                await until_async(lambda: len(logs) >= 2)  # it says when it serves
            assert (await ask(port, ASK)).endswith(TEXT)
            nursery.cancel_scope.cancel()
    assert [line["event"] for line in logs] == [
        "cannot listen on a socket, trying again",
        "serving metrics",
        "now listening on the socket, after an earlier attempt failed",
    ]
