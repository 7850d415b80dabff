"""The daemon's sockets for tools: they answer without quorum, and when the mount hangs.

``status.sock``: who connects reads one line of JSON. ``control.sock``: who connects sends one line,
a request, and reads one line of JSON for each answer.

Source: docs/protocol/interfaces.md, "The control socket".
"""

import json
import os
import socket
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, aclosing, contextmanager, suppress
from dataclasses import field
from pathlib import Path
from typing import Any, NoReturn

import trio

from pmxcfs.admin.node_report import CONTROL_VERSION
from pmxcfs.ids import value
from pmxcfs.log import get_logger
from pmxcfs.node.timer import IDLE_PERIOD_S, sleep_until_tick

log = get_logger("main")

SOCKET_NAME = "status.sock"
CONTROL_NAME = "control.sock"

CLIENT_WAIT_S_MAX = 5
"""A client that sends no request, or does not read, is disconnected after this time."""

REST_WAIT_S = 0.05

REQUEST_BYTES_MAX = 4096
CLIENTS_MAX = 16
"""How many connections root may have at a time. All other users share as many again."""

_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid
_GONE = (trio.BrokenResourceError, trio.ClosedResourceError)

Reply = dict[str, Any]


class RefusedError(Exception):
    """A request was rejected; the text says why."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


@value(frozen=True, slots=True)
class Request:
    """A client's request, and whether the client is root."""

    word: str
    is_root: bool
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def text(self, name: str) -> str:
        """Return a string argument, or an empty string if it is missing. Refuse other types."""
        value = self.arguments.get(name, "")
        if not isinstance(value, str):
            raise RefusedError("bad-request", f"{name} must be a string")
        return value

    def number(self, name: str, default: int, greatest: int) -> int:
        """Return a numeric argument. Refuse anything but a number from 0 to ``greatest``."""
        value = self.arguments.get(name, default)
        if type(value) is not int or not 0 <= value <= greatest:
            raise RefusedError("bad-request", f"{name} must be a number from 0 to {greatest}")
        return value

    def flag(self, name: str) -> bool:
        """Return a boolean argument, or false if it is missing. Refuse other types."""
        value = self.arguments.get(name, False)
        if not isinstance(value, bool):
            raise RefusedError("bad-request", f"{name} must be true or false")
        return value


@value(frozen=True, slots=True)
class Answerer:
    """Answers one kind of request. If it ``streams``, its replies have no time limit."""

    replies: Callable[[Request], AsyncGenerator[Reply, None]]
    streams: bool = False


def parse_request(line: bytes, *, is_root: bool) -> Request:
    """Parse a request; raise RefusedError if this version does not understand it."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        raise RefusedError("bad-request", "the request is not one line of JSON") from None
    if not isinstance(value, dict) or not isinstance(value.get("request"), str):
        raise RefusedError("bad-request", 'the key "request" is missing')
    if value.get("version") != CONTROL_VERSION:
        sentence = f"this daemon only supports version {CONTROL_VERSION}"
        raise RefusedError("version", sentence)
    arguments = {key: item for key, item in value.items() if key not in ("request", "version")}
    return Request(value["request"], is_root, arguments)


async def send_line(line: Callable[[], bytes], client: trio.SocketStream) -> None:
    """Serve a client of the status socket, which gets one line."""
    with trio.move_on_after(CLIENT_WAIT_S_MAX):
        try:
            await client.send_all(line())
        except _GONE:
            log.debug("a client of the status socket has disconnected")
    await trio.aclose_forcefully(client)


class ControlClients:
    """Serves the clients of the control socket: each request goes to the answerer of its name."""

    def __init__(self, answerers: Mapping[str, Answerer]) -> None:
        self._answerers = answerers
        self._clients = {True: 0, False: 0}

    async def serve(self, client: trio.SocketStream) -> None:
        """Read a client's request, answer it, and close the connection."""
        try:
            with self._place(is_root=_is_root(client)) as is_root:
                await self._answer(client, is_root=is_root)
        except RefusedError as refusal:
            error = {"code": refusal.code, "sentence": str(refusal)}
            with trio.move_on_after(CLIENT_WAIT_S_MAX), suppress(*_GONE):
                await _send(client, {"error": error})
                await _read_rest(client)
        except _GONE:
            log.debug("a client of the control socket has disconnected")
        await trio.aclose_forcefully(client)

    @contextmanager
    def _place(self, *, is_root: bool) -> Iterator[bool]:
        """Count a connection, or refuse it if there are too many. Root has a limit of its own."""
        if self._clients[is_root] >= CLIENTS_MAX:
            raise RefusedError("busy", f"there are {CLIENTS_MAX} clients already; try again")
        self._clients[is_root] += 1
        try:
            yield is_root
        finally:
            self._clients[is_root] -= 1

    async def _answer(self, client: trio.SocketStream, *, is_root: bool) -> None:
        with trio.move_on_after(CLIENT_WAIT_S_MAX) as patience:
            request = parse_request(await _read_line(client), is_root=is_root)
            answerer = self._answerers.get(request.word)
            if answerer is None:
                known = ", ".join(sorted(self._answerers))
                raise RefusedError("unknown", f"unknown request; known ones: {known}")
            if answerer.streams:
                patience.deadline = float("inf")
                await _while_there(client, answerer, request)
            else:
                await _reply_all(client, answerer, request)


async def _while_there(client: trio.SocketStream, answerer: Answerer, request: Request) -> None:
    """Answer until the client closes its side. A slow client delays nobody else."""
    refusal: RefusedError | None = None
    async with trio.open_nursery() as nursery:

        async def answer() -> None:
            nonlocal refusal
            try:
                await _reply_all(client, answerer, request)
            except RefusedError as error:
                refusal = error
            except _GONE:
                log.debug("a watching client has disconnected")
            nursery.cancel_scope.cancel()

        nursery.start_soon(answer)
        try:
            while await client.receive_some(REQUEST_BYTES_MAX):
                pass
        except _GONE:
            log.debug("a watching client has closed its connection")
        nursery.cancel_scope.cancel()
    if refusal is not None:
        raise refusal


async def _reply_all(client: trio.SocketStream, answerer: Answerer, request: Request) -> None:
    async with aclosing(answerer.replies(request)) as replies:
        async for reply in replies:
            await _send(client, reply)


async def _send(client: trio.SocketStream, reply: Reply) -> None:
    await client.send_all(json.dumps({"version": CONTROL_VERSION, **reply}).encode() + b"\n")


async def _read_rest(client: trio.SocketStream) -> None:
    """Read the client's remaining data, because closing before that would reset the connection."""
    with trio.move_on_after(REST_WAIT_S):
        await client.receive_some(REQUEST_BYTES_MAX)


async def _read_line(client: trio.SocketStream) -> bytes:
    line = b""
    while b"\n" not in line:
        piece = await client.receive_some(REQUEST_BYTES_MAX)
        line += piece
        if not piece:
            break
        if len(line) > REQUEST_BYTES_MAX:
            raise RefusedError("bad-request", f"a request has at most {REQUEST_BYTES_MAX} bytes")
    return line.partition(b"\n")[0]


def _is_root(client: trio.SocketStream) -> bool:
    """Return whether the client runs as root, as the kernel reports it."""
    blob = client.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    assert isinstance(blob, bytes)
    _, uid, _ = _CREDENTIALS.unpack(blob)
    return bool(uid == 0)


async def serve_socket(
    path: Path,
    gid: int,
    serve: Callable[[trio.SocketStream], Awaitable[object]],
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> NoReturn:
    """Serve a unix socket until cancelled. If it cannot be created, count as started and retry."""
    is_started = False
    while True:
        with ExitStack() as stack:
            try:
                listener = stack.enter_context(_listen(path, gid))
            except OSError as error:
                reason = error.strerror
            else:
                if is_started:
                    log.info("listening on the socket now", path=str(path))
                else:
                    task_status.started()
                await trio.serve_listeners(serve, [listener])
        if not is_started:
            log.warning("cannot listen on a socket, trying again", path=str(path), error=reason)
            task_status.started()
            is_started = True
        await sleep_until_tick(IDLE_PERIOD_S)


@contextmanager
def _listen(path: Path, gid: int) -> Iterator[trio.SocketListener]:
    """Listen at a path that only root and one group may connect to, replacing an old socket."""
    path.unlink(missing_ok=True)
    try:
        server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        umask = os.umask(0o117)
        try:
            server.bind(str(path))
            os.chown(path, 0, gid, follow_symlinks=False)
            server.listen(16)
        except OSError:
            server.close()
            raise
        finally:
            os.umask(umask)
        yield trio.SocketListener(trio.socket.from_stdlib_socket(server))
    finally:
        path.unlink(missing_ok=True)
