"""Notifies systemd of readiness, shutdown and failures, and sends watchdog keep-alives.

The watchdog restarts a daemon that sends no notification for too long. Notifications come from a
task of the event loop, which also processes all requests and messages. So the notifications stop if
the loop hangs. Sending never blocks: if systemd's socket is full, the notification is dropped. Each
keep-alive therefore repeats ``READY=1`` and the status text.

Source: sd_notify(3), sd_watchdog_enabled(3).
"""

import os
import socket
from collections.abc import MutableMapping

import trio

PINGS_PER_TIMEOUT = 4
"""How many notifications are sent per watchdog timeout, so that three may be late or lost."""


class ServiceManager:
    """Sends sd_notify messages to systemd, the service manager.

    ``address`` is the value of NOTIFY_SOCKET; if it is empty, nothing is sent. ``watchdog_s`` is
    the timeout of systemd's watchdog, or None if that is off.
    """

    def __init__(self, address: str = "", watchdog_s: float | None = None) -> None:
        self.watchdog_s = watchdog_s
        self._address = address
        self._state = ""

    @property
    def is_there(self) -> bool:
        """Whether the daemon was started by a service manager."""
        return bool(self._address)

    def notify_ready(self, mode: str, mountpoint: object) -> None:
        """Tell systemd that the daemon is ready, so that dependent services can start.

        ``systemctl status`` shows ``mode`` ("cluster" or "standalone") and ``mountpoint``.
        """
        self._state = f"READY=1\nSTATUS={mode}, mounted on {mountpoint}\n"
        self._send(self._state)

    def notify_detached(self) -> None:
        """Tell systemd to watch this process from now on, since its parent is about to exit."""
        self._send(f"MAINPID={os.getpid()}\n")

    def notify_stopping(self) -> None:
        """Report that the daemon is stopping."""
        self._state = ""
        self._send("STOPPING=1\n")

    def extend_timeout(self, seconds: float) -> None:
        """Ask systemd not to kill the stopping daemon within this time."""
        self._send(f"EXTEND_TIMEOUT_USEC={round(seconds * 1e6)}\n")

    def notify_failure(self, reason: str) -> None:
        """Tell systemd why the daemon has failed, so that ``systemctl status`` shows the reason."""
        self._state = ""
        self._send(f"STATUS={' '.join(reason.split())}\n")

    async def ping_watchdog(self) -> None:
        """Send keep-alives to systemd's watchdog regularly, until cancelled."""
        if self.watchdog_s is None:
            return
        while True:
            self._send(f"{self._state}WATCHDOG=1\n")
            await trio.sleep(self.watchdog_s / PINGS_PER_TIMEOUT)

    def _send(self, text: str) -> None:
        if not self._address:
            return
        # A leading "@" stands for the NUL byte that begins an abstract socket address.
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.setblocking(False)
            try:
                connection.sendto(text.encode(), address)
            except OSError:
                return  # systemd hangs or is restarting; the next notification may arrive


def supervisor(environment: MutableMapping[str, str] = os.environ) -> ServiceManager:
    """Create a ``ServiceManager`` from NOTIFY_SOCKET and the WATCHDOG_* environment variables.

    The variables are removed, so that child processes do not inherit them.
    """
    address = environment.pop("NOTIFY_SOCKET", "")
    watchdog_us = environment.pop("WATCHDOG_USEC", "")
    environment.pop("WATCHDOG_PID", "")  # after a fork or under a script, it names a parent
    if not watchdog_us.isdecimal() or int(watchdog_us) == 0:
        return ServiceManager(address)
    return ServiceManager(address, int(watchdog_us) / 1e6)
