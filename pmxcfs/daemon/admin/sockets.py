"""Accepts clients on the daemon's unix sockets and on the TCP port for metrics.

If a socket cannot be created, the daemon runs without it and keeps retrying.
"""

import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

import trio

from pmxcfs.core.log import get_logger
from pmxcfs.daemon.node.timer import IDLE_PERIOD_S, sleep_until_tick

log = get_logger("main")

CLIENT_WAIT_S_MAX = 5
"""A client that sends no request, or does not read, is disconnected after this time."""

ClientHandler = Callable[[trio.SocketStream], Awaitable[None]]
"""A function that serves one client. The connection is closed when it returns."""


async def accept_clients(
    listen: Callable[[], Awaitable[list[trio.SocketListener]]],
    serve: ClientHandler,
    task_status: trio.TaskStatus[None],
    **log_fields: object,
) -> NoReturn:
    """Listen on a socket, retrying after failures, and serve its clients until cancelled.

    ``task_status`` is notified after the first attempt to listen, even if that attempt failed.
    ``log_fields`` identify the socket in log messages.
    """
    listeners = []
    try:
        listeners = await listen()
    except OSError as error:
        log.warning("cannot listen on a socket, trying again", **log_fields, error=str(error))
    task_status.started()
    while not listeners:
        await sleep_until_tick(IDLE_PERIOD_S)
        with suppress(OSError):
            listeners = await listen()
            log.info("now listening on the socket, after an earlier attempt failed", **log_fields)
    await trio.serve_listeners(partial(_serve_ignoring_disconnect, serve), listeners)


async def _serve_ignoring_disconnect(serve: ClientHandler, client: trio.SocketStream) -> None:
    try:
        await serve(client)
    except* (trio.BrokenResourceError, trio.ClosedResourceError):
        log.debug("a client disconnected before it was served")


async def serve_socket(
    path: Path,
    gid: int,
    serve: ClientHandler,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> NoReturn:
    """Serve a unix socket that only root and one group may connect to, until cancelled."""
    try:
        await accept_clients(partial(_listen, path, gid), serve, task_status, path=str(path))
    finally:
        with suppress(OSError):  # the socket may never have been created
            path.unlink()  # noqa: ASYNC240  # the run directory is in memory


async def _listen(path: Path, gid: int) -> list[trio.SocketListener]:
    path.unlink(missing_ok=True)  # noqa: ASYNC240  # the run directory is in memory
    server = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        server.bind(str(path))
        os.chown(path, -1, gid, follow_symlinks=False)
        path.chmod(0o660)  # noqa: ASYNC240  # no client can connect before listen()
        server.listen(16)
    except OSError:
        server.close()
        raise
    return [trio.SocketListener(trio.socket.from_stdlib_socket(server))]


async def read_until(client: trio.SocketStream, end: bytes, bytes_max: int) -> bytes:
    """Read from a client until the delimiter ``end`` or EOF, or until ``bytes_max`` is exceeded."""
    request = b""
    while end not in request and len(request) <= bytes_max:
        piece = await client.receive_some()
        if not piece:
            break
        request += piece
    return request
