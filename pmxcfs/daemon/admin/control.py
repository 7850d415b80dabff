"""The control and status sockets, which also work without quorum and while the mount hangs.

A client of ``status.sock`` reads one line of JSON. A client of ``control.sock`` sends a request on
one line, and reads one line of JSON for each answer.

Source: docs/formats.md, "The control socket".
"""

import json
import socket
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from dataclasses import field
from typing import Any, cast

import trio

from pmxcfs.core.control.node_report import CONTROL_VERSION
from pmxcfs.core.ids import value
from pmxcfs.daemon.admin.sockets import CLIENT_WAIT_S_MAX, read_until

SOCKET_NAME = "status.sock"
CONTROL_NAME = "control.sock"

DRAIN_WAIT_S = 0.05
"""How long to wait for the remaining bytes of a rejected request, before closing the socket."""

REQUEST_BYTES_MAX = 4096
CLIENTS_MAX = 16
"""The limit of concurrent connections for root. Other users share a separate, equal limit."""

_CREDENTIALS = struct.Struct("3i")  # pid, uid, gid

Reply = dict[str, Any]


class RefusedError(Exception):
    """A request was rejected; the message says why."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


@value(frozen=True, slots=True)
class Request:
    """A parsed request to the control socket: its name (``word``), and its arguments.

    ``is_root`` is true if the client that sent it runs as root.
    """

    word: str
    is_root: bool
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def text(self, name: str) -> str:
        """Return the request's string argument ``name``, or an empty string if it is missing.

        Raise RefusedError if the argument is not a string.
        """
        value = self.arguments.get(name, "")
        if not isinstance(value, str):
            raise RefusedError("bad-request", f"{name} must be a string")
        return value

    def number(self, name: str, default: int, greatest: int) -> int:
        """Return the request's numeric argument ``name``, or ``default`` if it is missing.

        Raise RefusedError unless the argument is a number from 0 to ``greatest``.
        """
        value = self.arguments.get(name, default)
        if type(value) is not int or not 0 <= value <= greatest:
            raise RefusedError("bad-request", f"{name} must be a number from 0 to {greatest}")
        return value

    def flag(self, name: str) -> bool:
        """Return the request's boolean argument ``name``, or false if it is missing.

        Raise RefusedError if the argument is not a boolean.
        """
        value = self.arguments.get(name, False)
        if not isinstance(value, bool):
            raise RefusedError("bad-request", f"{name} must be true or false")
        return value


RequestHandler = Callable[[Request], Awaitable[Reply] | AsyncGenerator[Reply, None]]
"""A handler for one type of request. It returns one reply, or yields replies without a timeout."""


def parse_request(line: bytes, *, is_root: bool) -> Request:
    """Parse one JSON line that a client has sent to the control socket.

    Raise RefusedError if the line is too long, malformed, or uses an unsupported protocol version.
    """
    if len(line) > REQUEST_BYTES_MAX:
        raise RefusedError("bad-request", f"the request is longer than {REQUEST_BYTES_MAX} bytes")
    try:
        value = json.loads(line.partition(b"\n")[0])
    except (ValueError, RecursionError):
        raise RefusedError(
            "bad-request", "the request must be valid JSON on a single line"
        ) from None
    if not isinstance(value, dict) or not isinstance(value.get("request"), str):
        raise RefusedError("bad-request", 'the key "request" is missing')
    if value.get("version") != CONTROL_VERSION:
        sentence = f"this daemon only supports control protocol version {CONTROL_VERSION}"
        raise RefusedError("version", sentence)
    arguments = {key: item for key, item in value.items() if key not in ("request", "version")}
    return Request(value["request"], is_root, arguments)


async def send_line(line: Callable[[], bytes], client: trio.SocketStream) -> None:
    """Send the one-line status to a client of the status socket."""
    with trio.move_on_after(CLIENT_WAIT_S_MAX):
        await client.send_all(line())


class ControlServer:
    """Serves the control socket, and dispatches each request to its handler by name."""

    def __init__(self, handlers: Mapping[str, RequestHandler]) -> None:
        self._handlers = handlers
        self._clients = {True: 0, False: 0}

    async def serve(self, client: trio.SocketStream) -> None:
        """Read a client's request, and answer or refuse it."""
        try:
            await self._answer(client, is_root=_is_root(client))
        except* RefusedError as group:
            refusal = cast(RefusedError, group.exceptions[0])
            with trio.move_on_after(CLIENT_WAIT_S_MAX):
                await _send(client, {"error": {"code": refusal.code, "sentence": str(refusal)}})
            with trio.move_on_after(DRAIN_WAIT_S):  # closing with unread data resets the connection
                await client.receive_some(REQUEST_BYTES_MAX)

    async def _answer(self, client: trio.SocketStream, *, is_root: bool) -> None:
        with self._client_slot(is_root=is_root), trio.move_on_after(CLIENT_WAIT_S_MAX) as timeout:
            line = await read_until(client, b"\n", REQUEST_BYTES_MAX)
            request = parse_request(line, is_root=is_root)
            if request.word not in self._handlers:
                known = ", ".join(sorted(self._handlers))
                raise RefusedError("unknown", f"unknown request; valid requests: {known}")
            answer = self._handlers[request.word](request)
            if isinstance(answer, AsyncGenerator):
                timeout.deadline = float("inf")
                is_endless = request.word != "log" or request.flag("follow")
                await _stream(client, answer, is_endless=is_endless)
            else:
                await _send(client, await answer)

    @contextmanager
    def _client_slot(self, *, is_root: bool) -> Iterator[None]:
        """Count a client of the control socket as connected during the ``with`` block.

        Raise RefusedError if ``CLIENTS_MAX`` clients are already connected. Root's clients are
        counted separately, so other users cannot lock root out.
        """
        if self._clients[is_root] >= CLIENTS_MAX:
            raise RefusedError(
                "busy", f"the control socket is at its limit of {CLIENTS_MAX} clients; try again"
            )
        self._clients[is_root] += 1
        try:
            yield
        finally:
            self._clients[is_root] -= 1


async def _stream(
    client: trio.SocketStream, replies: AsyncGenerator[Reply, None], *, is_endless: bool
) -> None:
    """Send each reply that the generator ``replies`` yields to a client of the control socket.

    With ``is_endless`` (for ``watch``, and for following the log), sending stops as soon as the
    client closes its side of the connection. Otherwise it continues until the last reply.
    """

    async def cancel_when_closed() -> None:
        while await client.receive_some(REQUEST_BYTES_MAX):
            pass
        if is_endless:  # programs like socat close their side right after the request
            nursery.cancel_scope.cancel()

    async with aclosing(replies), trio.open_nursery() as nursery:
        nursery.start_soon(cancel_when_closed)
        async for reply in replies:
            await _send(client, reply)
        nursery.cancel_scope.cancel()


async def _send(client: trio.SocketStream, reply: Reply) -> None:
    await client.send_all(json.dumps({"version": CONTROL_VERSION, **reply}).encode() + b"\n")


def _is_root(client: trio.SocketStream) -> bool:
    """Return whether the client runs as root, as the kernel reports it."""
    blob = client.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    assert isinstance(blob, bytes)
    _, uid, _ = _CREDENTIALS.unpack(blob)
    return bool(uid == 0)
