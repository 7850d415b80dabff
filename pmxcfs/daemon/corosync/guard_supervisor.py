"""Keeps the membership guard (``guard.py``) running, and gives it the process groups' sockets."""

import os
import signal
import socket
import subprocess
from contextlib import suppress

import trio

from pmxcfs.core.host.children import start_module
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.corosync.handle import in_worker

log = get_logger("dcdb")

RESTART_PAUSE_S = 5.0


def start_guard(channel: socket.socket, pid: int) -> subprocess.Popen[bytes]:
    """Start the guard of a process.

    The guard is killed as soon as this process's descriptors are closed. That is when the sockets
    would close without a guard, so a stopped or hung one cannot keep them open for longer.
    """
    return start_module(
        "pmxcfs.daemon.corosync.guard", [channel.fileno()], str(pid), orphan_signal=signal.SIGKILL
    )


class MembershipGuard:
    """The daemon's side of the guard process. Groups work without it, and never wait for it."""

    def __init__(self) -> None:
        self._descriptors: set[int] = set()
        self._channel: socket.socket | None = None

    def add(self, descriptor: int) -> None:
        """Have a group's socket shut down if the daemon dies."""
        self._descriptors.add(descriptor)
        self._send(descriptor)

    def remove(self, descriptor: int) -> None:
        """Forget a socket before closing it. The guard notices itself that libqb shuts it down."""
        self._descriptors.remove(descriptor)

    async def run(self) -> None:
        """Run the guard, and restart it whenever it exits, until cancelled."""
        while True:
            try:
                reason = f"exit status {await self._run_once()}"
            except OSError as error:
                reason = str(error)
            log.warning(
                "the membership guard process is not running: restarting it. If this repeats, run "
                "pmxcfs-ctl explain",
                reason=reason,
            )
            await trio.sleep(RESTART_PAUSE_S)

    async def _run_once(self) -> int:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours:
            ours.setblocking(False)
            with theirs:
                process = await in_worker(start_guard, theirs, os.getpid())
            # A guard that still waits for the disk would keep the sockets open without watching.
            await trio.lowlevel.wait_readable(ours)
            ours.recv(1)
            self._channel = ours
            for descriptor in self._descriptors:
                self._send(descriptor)
            await trio.lowlevel.wait_readable(ours)
        return await in_worker(process.wait)

    def _send(self, descriptor: int) -> None:
        if self._channel is not None:
            with suppress(OSError):  # the guard has exited, and its successor gets all sockets
                socket.send_fds(self._channel, [b"1"], [descriptor])
