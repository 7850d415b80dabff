"""Forwards TCP connections from the host's loopback interface to a node's loopback interface.

This module runs in the node's network namespace, but inherits listening sockets that were created
on the host. For each connection that it accepts there, it connects to a port inside the node.
Simulated network faults do not affect these connections.
"""

import select
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import NoReturn


def serve(descriptors: Mapping[int, int]) -> NoReturn:
    """Forward connections forever. `descriptors` maps the node's ports to listening sockets."""
    ports = {socket.socket(fileno=fd): port for port, fd in descriptors.items()}
    while True:
        for listener in select.select(list(ports), [], [])[0]:
            with suppress(OSError):
                arguments = (listener.accept()[0], ports[listener])
                threading.Thread(target=_connect, args=arguments, daemon=True).start()


def _connect(outer: socket.socket, port: int) -> None:
    with outer, socket.socket() as inner, suppress(OSError):
        inner.connect(("127.0.0.1", port))
        back = threading.Thread(target=_copy, args=(inner, outer), daemon=True)
        back.start()
        _copy(outer, inner)
        back.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(65536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)
