"""Serves the metrics over HTTP, on a loopback address only.

It supports only as much HTTP as necessary: one request per connection. Clients that are slow or
send anything other than such a request are disconnected.

Source: docs/administration.md, "Prometheus".
"""

from collections.abc import Awaitable, Callable

import trio

from pmxcfs.core.log import get_logger
from pmxcfs.core.options import LocalAddress
from pmxcfs.daemon.admin.sockets import CLIENT_WAIT_S_MAX, accept_clients, read_until

log = get_logger("main")

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PATH = b"/metrics"

CLIENTS_MAX = 8
REQUEST_BYTES_MAX = 8192
_END_OF_REQUEST = b"\r\n\r\n"


class MetricsListener:
    """A TCP socket that answers ``GET /metrics`` with ``text()``."""

    def __init__(self, address: LocalAddress, text: Callable[[], Awaitable[bytes]]) -> None:
        self._address = address
        self._text = text
        self._clients = 0

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve metrics until cancelled. While the address is in use, retry in the background."""
        await accept_clients(self._listen, self._serve, task_status, address=str(self._address))

    async def _listen(self) -> list[trio.SocketListener]:
        listeners = await trio.open_tcp_listeners(self._address.port, host=self._address.host)
        log.info("serving metrics", url=f"http://{self._address}{PATH.decode()}")
        return listeners

    async def _serve(self, client: trio.SocketStream) -> None:
        if self._clients >= CLIENTS_MAX:
            return
        self._clients += 1
        try:
            with trio.move_on_after(CLIENT_WAIT_S_MAX):
                request = await read_until(client, _END_OF_REQUEST, REQUEST_BYTES_MAX)
                await client.send_all(await self._answer(request))
                await client.send_eof()
        finally:
            self._clients -= 1

    async def _answer(self, request: bytes) -> bytes:
        method, _, rest = request.partition(b"\r\n")[0].partition(b" ")
        path, _, version = rest.partition(b" ")
        if not version.startswith(b"HTTP/1."):
            return _response("400 Bad Request", b"this is not an HTTP/1 request\n")
        if method not in (b"GET", b"HEAD"):
            return _response(
                "405 Method Not Allowed",
                b"only GET and HEAD are supported\n",
                ("Allow: GET, HEAD",),
            )
        if path.partition(b"?")[0] != PATH:
            return _response("404 Not Found", b"metrics are at " + PATH + b"\n")
        text = await self._text()
        response = _response("200 OK", text, (f"Content-Type: {CONTENT_TYPE}",))
        return response if method == b"GET" else response.removesuffix(text)


def _response(status: str, body: bytes, headers: tuple[str, ...] = ()) -> bytes:
    lines = [f"HTTP/1.1 {status}", *headers, f"Content-Length: {len(body)}", "Connection: close"]
    return "\r\n".join([*lines, "", ""]).encode() + body
