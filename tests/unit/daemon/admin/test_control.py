"""The control socket: one request per connection, with limits for every client."""

import json
import os
import socket

import pytest
import trio
import trio.testing

from pmxcfs.daemon.admin import control
from pmxcfs.daemon.admin.control import (
    CLIENTS_MAX,
    REQUEST_BYTES_MAX,
    ControlServer,
    RefusedError,
)
from pmxcfs.daemon.admin.sockets import serve_socket

NOBODY = 65534


async def echo(request):
    await trio.lowlevel.checkpoint()
    return {"is_root": request.is_root, "text": request.text("text")}


async def for_ever(request):
    count = request.number("from", 0, 9)
    while True:
        yield {"count": count}
        count += 1
        await trio.sleep(1)


async def refuse(request):
    await trio.lowlevel.checkpoint()
    raise RefusedError("forbidden", "not you")


async def refuse_stream(request):
    yield await refuse(request)


async def flood(request):
    await trio.lowlevel.checkpoint()
    return {"flood": "x" * 10_000_000}


async def log(request):
    for count in range(2000):
        yield {"count": count}
    if request.flag("follow"):
        await trio.sleep_forever()


WORDS = {
    "log": log,
    "echo": echo,
    "stream": for_ever,
    "refuse": refuse,
    "refuse-stream": refuse_stream,
    "flood": flood,
}


@pytest.fixture
async def path(tmp_path, nursery):
    path = tmp_path / "control.sock"
    await nursery.start(serve_socket, path, os.getgid(), ControlServer(WORDS).serve)
    return path


def line(word, **arguments):
    return json.dumps({"version": 1, "request": word, **arguments}).encode() + b"\n"


async def ask(path, request):
    async with await trio.open_unix_socket(str(path)) as stream:
        await stream.send_all(request)
        with trio.fail_after(20):
            answer = b"".join([chunk async for chunk in stream])
    return [json.loads(each) for each in answer.splitlines()]


async def test_request_is_answered_with_peer_credentials_from_the_kernel(path):
    [reply] = await ask(path, line("echo", text="hello"))
    assert reply == {"version": 1, "is_root": os.getuid() == 0, "text": "hello"}


@pytest.mark.parametrize(
    ("request_line", "code"),
    [
        (b"\n", "bad-request"),
        (b"junk\n", "bad-request"),
        (b"\xff\xfe\n", "bad-request"),
        (b"[1]\n", "bad-request"),
        (b"[" * 4000 + b"\n", "bad-request"),
        (b'{"request": 5, "version": 1}\n', "bad-request"),
        (b'{"request": "echo"}\n', "version"),
        (b'{"request": "echo", "version": 2}\n', "version"),
        (line("nothing"), "unknown"),
        (line("echo", text=5), "bad-request"),
        (line("stream", **{"from": 10}), "bad-request"),
        (line("stream", **{"from": True}), "bad-request"),
        (line("refuse"), "forbidden"),
        (line("refuse-stream"), "forbidden"),
        (b"x" * (REQUEST_BYTES_MAX + 1), "bad-request"),
    ],
)
async def test_invalid_request_gets_an_error_with_the_reason(path, request_line, code):
    [reply] = await ask(path, request_line)
    assert reply["error"]["code"] == code
    assert reply["error"]["sentence"]
    assert (await ask(path, line("echo")))[0]["text"] == ""


async def test_stream_continues_until_the_client_closes(path, autojump_clock):
    async with await trio.open_unix_socket(str(path)) as stream:
        await stream.send_all(line("stream"))
        received = b""
        while received.count(b"\n") < 20:
            received += await stream.receive_some()
    assert json.loads(received.splitlines()[19])["count"] == 19


async def ask_and_close_one_side(path, request):
    async with await trio.open_unix_socket(str(path)) as stream:
        await stream.send_all(request)
        await stream.send_eof()
        await trio.testing.wait_all_tasks_blocked()
        with trio.fail_after(20):
            return b"".join([chunk async for chunk in stream]).splitlines()


async def test_half_closed_client_receives_the_whole_log(path):
    assert len(await ask_and_close_one_side(path, line("log"))) == 2000


async def test_half_closed_client_stops_following_the_log(path):
    assert len(await ask_and_close_one_side(path, line("log", follow=True))) <= 2000


async def test_idle_client_is_disconnected(path, autojump_clock):
    assert await ask(path, b"") == []
    assert await ask(path, b'{"requ') == []


async def test_client_that_does_not_read_is_disconnected(path, autojump_clock):
    async with await trio.open_unix_socket(str(path)) as stream:
        await stream.send_all(line("flood"))
        await trio.sleep(control.CLIENT_WAIT_S_MAX + 1)
        received = 0
        async for chunk in stream:
            received += len(chunk)
    assert received < 10_000_000


async def test_excess_clients_are_refused_until_slots_are_freed(path):
    clients = [await trio.open_unix_socket(str(path)) for _ in range(CLIENTS_MAX)]
    for client in clients:
        await client.send_all(line("stream"))
        await client.receive_some()
    [reply] = await ask(path, line("echo"))
    assert reply["error"]["code"] == "busy"
    for client in clients:
        await client.aclose()
    await trio.testing.wait_all_tasks_blocked()
    assert (await ask(path, line("echo")))[0]["text"] == ""


def open_to_all(path):
    path.parent.chmod(0o755)
    path.chmod(0o666)


@pytest.mark.needs("root")
async def test_other_users_cannot_exhaust_the_slots_of_root(path, monkeypatch):
    monkeypatch.chdir(path.parent)
    open_to_all(path)
    os.seteuid(NOBODY)
    try:
        clients = [await trio.open_unix_socket(path.name) for _ in range(CLIENTS_MAX)]
    finally:
        os.seteuid(0)
    for client in clients:
        await client.send_all(line("stream"))
        await client.receive_some()
    assert (await ask(path, line("echo")))[0]["is_root"] is True
    for client in clients:
        await client.aclose()


async def test_abrupt_disconnect_does_not_affect_other_clients(path):
    for word in ("echo", "stream", "flood"):
        plain = socket.socket(socket.AF_UNIX)
        plain.connect(str(path))
        plain.send(line(word))
        plain.close()
    await trio.testing.wait_all_tasks_blocked()
    assert (await ask(path, line("echo", text="still here")))[0]["text"] == "still here"
