"""Applies the unit's stop timeout as systemd does, for a daemon that runs without systemd."""

import socket
import time
from contextlib import suppress

TIMEOUT_S = 10
"""``TimeoutStopSec`` of our unit, and of the C daemon's."""


class StopTimeout:
    """A notification socket that honours ``EXTEND_TIMEOUT_USEC``. Close it after use.

    Attributes:
        environment: the environment variables that the daemon needs.
    """

    def __init__(self, path):
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(path))
        self._socket.settimeout(0.1)
        self.environment = {"NOTIFY_SOCKET": str(path)}

    def wait(self, has_ended):
        """Call this after SIGTERM. Return false at the moment when systemd would send SIGKILL."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while not has_ended():
            with suppress(TimeoutError):
                key, _, value = self._socket.recv(4096).partition(b"=")
                if key == b"EXTEND_TIMEOUT_USEC":
                    deadline_s = max(deadline_s, time.monotonic() + int(value) / 1e6)
            if time.monotonic() > deadline_s:
                return False
        return True

    def close(self):
        self._socket.close()
