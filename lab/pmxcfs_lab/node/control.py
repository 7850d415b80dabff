"""The protocol for controlling the lab's helper processes, such as its Ethernet switch.

A client sends one line of JSON over a Unix socket, and receives one line of JSON. The request's key
"verb" names the operation.
"""

import json
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE

REQUEST_WITHIN_S = 5.0 * PATIENCE


def request(path: Path, who: str, words: dict[str, Any], within_s: float = 10.0) -> Any:  # noqa: ANN401
    """Send a request to the Unix socket at `path`, and return the value in the response.

    `words` holds the operation's name under the key "verb", and its arguments. `who` is the
    server's name for error messages. Raises LabError if the server reports an error or does not
    respond.
    """
    name = words["verb"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(within_s)
        try:
            with _short_alias(path) as address:
                connection.connect(address)
            _send(connection, words)
            answer = json.loads(connection.makefile("rb").readline())
        except OSError as error:
            reason = error.strerror or error
            raise LabError(f"{who} did not answer the request '{name}': {reason}.") from error
        except ValueError:
            raise LabError(f"{who} closed the connection during the request '{name}'.") from None
    if "error" in answer:
        raise LabError(f"{who}: {answer['error']}")
    return answer["value"]


def listen(path: Path) -> socket.socket:
    """Listen on a Unix socket that only its owner can use, replacing an existing socket file."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with _short_alias(path) as name:
        listener.bind(name)
    path.chmod(0o600)
    listener.listen(64)
    return listener


def read(connection: socket.socket) -> tuple[str, dict[str, Any]]:
    """Read a request, and return its name and its arguments."""
    connection.settimeout(REQUEST_WITHIN_S)
    arguments = json.loads(connection.makefile("rb").readline())
    return arguments.pop("verb"), arguments


def reply(connection: socket.socket, work: Callable[[], object]) -> None:
    """Call `work`, and send its result or its error as the response."""
    try:
        answer = {"value": work()}
    except (OSError, ValueError, KeyError, TypeError) as error:
        answer = {"error": f"{type(error).__name__}: {error}"}
    with suppress(OSError):  # the client may have disconnected
        _send(connection, answer)


@contextmanager
def _short_alias(path: Path) -> Iterator[str]:
    """Yield a short path to the same socket, since Unix socket paths are limited to 107 bytes."""
    folder = os.open(path.parent, os.O_PATH)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)


def _send(connection: socket.socket, words: object) -> None:
    connection.sendall(json.dumps(words, default=asdict).encode() + b"\n")
