"""Serves the metrics over HTTP, on a loopback address only.

It supports only as much HTTP as necessary: one request per connection. Clients that are slow or
send anything else are disconnected.

Source: docs/monitoring.md.
"""

from collections.abc import Callable

import trio

from pmxcfs.log import get_logger
from pmxcfs.options import LocalAddress

log = get_logger("main")

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


PATH = b"/metrics"
CLIENT_WAIT_S_MAX = 5
"""A client that does not ask, or does not read, is disconnected after this time."""

RETRY_S = 10.0
"""How often to try an address that another program uses."""

CLIENTS_MAX = 8
REQUEST_BYTES_MAX = 8192
_END_OF_REQUEST = b"\r\n\r\n"


class MetricsListener:
    """A TCP socket that answers ``GET /metrics`` with ``text()``."""

    def __init__(self, address: LocalAddress, text: Callable[[], bytes]) -> None:
        self._address = address
        self._text = text
        self._clients = 0
        self._has_complained = False

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, as soon as the address is free. The daemon works meanwhile."""
        listeners = await self._listen()
        task_status.started()
        while listeners is None:
            await trio.sleep(RETRY_S)
            listeners = await self._listen()
        log.info("serving metrics", url=f"http://{self._address}{PATH.decode()}")
        await trio.serve_listeners(self._serve, listeners)

    async def _listen(self) -> list[trio.SocketListener] | None:
        try:
            return await trio.open_tcp_listeners(self._address.port, host=self._address.host)
        except OSError as error:
            if not self._has_complained:
                log.warning(
                    "cannot serve metrics, retrying until the address is free",
                    address=str(self._address),
                    reason=str(error),
                )
            self._has_complained = True
            return None

    async def _serve(self, client: trio.SocketStream) -> None:
        self._clients += 1
        try:
            with trio.move_on_after(CLIENT_WAIT_S_MAX):
                if self._clients <= CLIENTS_MAX:
                    await client.send_all(self._answer(await _request_of(client)))
                    await client.send_eof()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            log.debug("a metrics client has disconnected")
        finally:
            self._clients -= 1
            await trio.aclose_forcefully(client)

    def _answer(self, request: bytes) -> bytes:
        method, _, rest = request.partition(b"\r\n")[0].partition(b" ")
        path, _, version = rest.partition(b" ")
        if not version.startswith(b"HTTP/1."):
            return _response("400 Bad Request", b"this is not an HTTP/1 request\n")
        if method not in (b"GET", b"HEAD"):
            return _response("405 Method Not Allowed", b"only GET\n", ("Allow: GET, HEAD",))
        if path.partition(b"?")[0] != PATH:
            return _response("404 Not Found", b"metrics are at " + PATH + b"\n")
        response = _response("200 OK", self._text(), (f"Content-Type: {CONTENT_TYPE}",))
        return (
            response
            if method == b"GET"
            else response.partition(_END_OF_REQUEST)[0] + (_END_OF_REQUEST)
        )


async def _request_of(client: trio.SocketStream) -> bytes:
    """Read a request up to its empty line, or until it reaches the size limit."""
    request = b""
    while _END_OF_REQUEST not in request and len(request) < REQUEST_BYTES_MAX:
        piece = await client.receive_some()
        if not piece:
            break
        request += piece
    return request


def _response(status: str, body: bytes, headers: tuple[str, ...] = ()) -> bytes:
    lines = [f"HTTP/1.1 {status}", *headers, f"Content-Length: {len(body)}", "Connection: close"]
    return "\r\n".join([*lines, "", ""]).encode() + body
