#!/usr/bin/env python3
"""Hands out IP addresses that are unique in a Proxmox VE cluster. It runs on every node.

agent.py serve          answer this node's requests, one at a time
agent.py lease NAME     print the address of NAME, and choose one if it has none
agent.py list           print all leases
"""

import errno
import os
import socket
import socketserver
import stat
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from ipaddress import ip_network
from pathlib import Path

SOCKET = Path("/run/address-agent.sock")
FOLDER = Path("/etc/pve/addresses")  # made at the installation; "leases" has lines ADDRESS NAME
LOCK = Path("/etc/pve/priv/lock/addresses")
NETWORK = ip_network("10.20.0.0/16")
LOCK_WAIT_S = 4.0
ATTEMPTS = 5

Leases = list[tuple[str, str]]


def is_online() -> bool:
    """Whether /etc/pve is mounted, and this node has quorum."""
    try:
        return bool(Path("/etc/pve/local").lstat().st_mode & stat.S_IWUSR)
    except OSError:
        return False


@contextmanager
def opened_folder() -> Iterator[int]:
    """Open our folder. Unlike its path, the descriptor never leads to the unmounted /etc/pve."""
    folder = os.open(FOLDER, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield folder
    finally:
        os.close(folder)


@contextmanager
def locked() -> Iterator[None]:
    """Hold the cluster-wide lock."""
    deadline_s = time.monotonic() + LOCK_WAIT_S
    while not try_lock():
        if time.monotonic() > deadline_s:
            raise TimeoutError(errno.ETIMEDOUT, "another node holds the lock")
        time.sleep(0.05)
    try:
        yield
    finally:
        with suppress(OSError):  # then our next request takes the lock over, or it expires
            LOCK.rmdir()


def try_lock() -> bool:
    """Take the lock if it is free, or if an earlier request on this node has left it behind."""
    with suppress(FileExistsError):
        LOCK.mkdir()
        return True
    with suppress(PermissionError, FileNotFoundError):
        os.utime(LOCK)  # only the node that holds a lock can renew it
        return True
    with suppress(PermissionError, FileNotFoundError):
        os.utime(LOCK, (0, 0))  # asks pmxcfs to free the lock if it has expired
    return False


def load(folder: int) -> Leases:
    """Read the leases."""
    try:
        with open("leases", opener=partial(os.open, dir_fd=folder)) as file:
            lines = file.read().splitlines()
    except FileNotFoundError:
        return []
    return [(address, name) for address, name in map(str.split, lines)]


def save(folder: int, leases: Leases) -> None:
    """Replace the file in one step, so that neither a reader nor a crash sees a part of it."""
    temporary = f"leases.tmp.{socket.gethostname()}"
    with open(temporary, "w", opener=partial(os.open, dir_fd=folder)) as file:
        file.write("".join(f"{address} {name}\n" for address, name in leases))
    os.utime(LOCK)  # fails if we have paused for so long that the lock has expired
    os.rename(temporary, "leases", src_dir_fd=folder, dst_dir_fd=folder)


def address_of(name: str, leases: Leases) -> str | None:
    """Return the address that a name has, if any."""
    return next((address for address, owner in leases if owner == name), None)


def free_address(leases: Leases) -> str:
    """Return the lowest address without a lease."""
    taken = {address for address, _ in leases}
    return next(str(host) for host in NETWORK.hosts() if str(host) not in taken)


def try_lease(name: str) -> str:
    """Give a name an address. Repeating this changes nothing."""
    with opened_folder() as folder, locked():
        leases = load(folder)
        if address := address_of(name, leases):
            return address
        address = free_address(leases)
        save(folder, [*leases, (address, name)])
        return address


class Agent(socketserver.UnixStreamServer):
    """The server, which remembers the leases for the times when its node is offline."""

    known: Leases = []  # noqa: RUF012

    def lease(self, name: str) -> str:
        """Answer the request `lease`."""
        for _ in range(ATTEMPTS - 1):
            try:
                return try_lease(name)
            except OSError as error:
                if error.errno != errno.EIO:  # after EIO, the change may or may not have been made
                    raise
        return try_lease(name)

    def list(self) -> str:
        """Answer the request `list`."""
        if is_online():
            with opened_folder() as folder:
                self.known = load(folder)
        return "\n".join(f"{address} {name}" for address, name in self.known)


class Request(socketserver.StreamRequestHandler):
    """One line from a client. The reply is "ok" or "error", and then the text."""

    server: Agent

    def handle(self) -> None:
        """Answer the request."""
        try:
            match self.rfile.readline().decode().split():
                case ["lease", name]:
                    reply = f"ok {self.server.lease(name)}"
                case ["list"]:
                    reply = f"ok {self.server.list()}"
                case _:
                    reply = f"error {__doc__}"
        except OSError as error:
            print(error, file=sys.stderr)
            reply = f"error {error}"
        self.wfile.write(reply.encode())


def ask(words: list[str]) -> None:
    """Send a request to this node's agent, and print the reply."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(SOCKET))
        connection.sendall(f"{' '.join(words)}\n".encode())
        outcome, _, text = connection.makefile().read().partition(" ")
    if outcome != "ok":
        sys.exit(text or "the agent has died")
    print(text)


if __name__ == "__main__":
    if sys.argv[1:] == ["serve"]:
        SOCKET.unlink(missing_ok=True)
        Agent(str(SOCKET), Request).serve_forever()
    ask(sys.argv[1:])
