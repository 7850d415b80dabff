"""Forwards TCP connections from the host's loopback interface to a node's loopback interface.

This module runs in the node's network namespace, but inherits bound sockets that were created
on the host. For each connection that it accepts there, it connects to a port inside the node.
Simulated network faults do not affect these connections.

A host's socket only listens while the node's port does, so that clients are refused otherwise.
"""

import select
import socket
import struct
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NoReturn

POLL_S = 0.05

NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, REQUEST_DUMP, NLMSG_DONE = 4, 20, 0x301, 3
LISTENING = 1 << 10
"""Constants of sock_diag(7). Reading /proc/net/tcp instead would scan all connections."""

RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def serve(descriptors: Mapping[int, int]) -> NoReturn:
    """Forward connections forever. `descriptors` maps the node's ports to bound sockets."""
    ports = {socket.socket(fileno=fd): port for port, fd in descriptors.items()}
    while True:
        try:
            served = {
                port
                for family in (socket.AF_INET, socket.AF_INET6)
                for port in _listening_ports(family)
            }
        except OSError:  # a kernel without sock_diag: clients get a reset instead of a refusal
            served = set(descriptors)
        listeners = []
        for outer, port in ports.items():
            with suppress(OSError):
                if port in served:
                    outer.listen()
                    listeners.append(outer)
                elif outer.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    # This stops listening, but keeps the port. On a socket that does not listen,
                    # it would shut down all later connections.
                    outer.shutdown(socket.SHUT_RD)
        for listener in select.select(listeners, [], [], POLL_S)[0]:
            with suppress(OSError):
                arguments = (listener.accept()[0], ports[listener])
                threading.Thread(target=_connect, args=arguments, daemon=True).start()


def _listening_ports(family: int) -> Iterator[int]:
    request = struct.pack("BB2xI48x", family, socket.IPPROTO_TCP, LISTENING)
    header = struct.pack("IHH8x", 16 + len(request), SOCK_DIAG_BY_FAMILY, REQUEST_DUMP)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        messages = b""
        while messages := messages or kernel.recv(65536):
            size, kind, error = struct.unpack_from("IH10xi", messages)
            if kind == NLMSG_DONE and not error:
                return
            if kind != SOCK_DIAG_BY_FAMILY:
                raise OSError(-error, "sock_diag")
            yield int.from_bytes(messages[20:22], "big")
            messages = messages[size:]


def _connect(outer: socket.socket, port: int) -> None:
    with outer, socket.socket() as inner:
        if inner.connect_ex(("127.0.0.1", port)) != 0:
            outer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
            return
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
