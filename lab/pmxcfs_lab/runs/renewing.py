"""A client that holds and renews a lock as the local resource manager of Proxmox HA does.

It runs on a node, and needs only the standard library. The calls and their timing follow
pve-ha-manager: `get_pve_lock` in Env/PVE2.pm, and `work` in LRM.pm.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path

from pmxcfs_lab.runs.session import Session
from pmxcfs_lab.runs.text import LOCKS

RENEW = "renew"
"""The name under which each attempt to get or renew the lock is recorded."""

STATUS = "ha-status"
"""The same for the update of a status file, which follows each renewal."""

FENCED_AFTER_S = 60.0
"""HA resets a host that has not renewed its lock for this long. It is the watchdog's default."""

LOCK_LIFETIME_S = 120
RETRY_EVERY_S, RETRY_FOR_S = 1.0, 5.0
PAUSE_WITHOUT_LOCK_S = 5.0


class Renewer:
    """Renews its node's lock every `every_s` seconds, and may feed the watchdog after each time."""

    def __init__(self, session: Session, every_s: float, *, feeds_watchdog: bool) -> None:
        self._session = session
        self._every_s = every_s
        self._feeds_watchdog = feeds_watchdog
        self._watchdog: int | None = None
        self._lock = f"{LOCKS}/{session.order.client}"
        # A daemon treats this name as HA's status. A real `lrm_status` is left alone.
        self._status = f"nodes/{session.order.node}/lrm_status.tmp.0"
        self._renewed_unix_s = 0

    def run(self) -> None:
        """Renew until the session ends. Then stop the watchdog; the lock is left to expire."""
        session = self._session
        pause_s = 0.0
        while session.sleep(pause_s):
            if self._renew_with_retries():
                next_s = time.monotonic() + self._every_s
                self._tell_watchdog(b"\0")
                session.call(STATUS, self._status, self._write_status)
                pause_s = next_s - time.monotonic()
            else:
                pause_s = min(self._every_s, PAUSE_WITHOUT_LOCK_S)
        self._tell_watchdog(b"V")
        with suppress(OSError):
            (session.mount / self._status).unlink()

    def _renew_with_retries(self) -> bool:
        session = self._session
        until_s = time.monotonic() + RETRY_FOR_S
        # The recorded value tells the validator how much of a gap is this client's own pause.
        while session.call(RENEW, self._lock, self._renew, value=str(self._every_s)) is not None:
            if time.monotonic() > until_s or not session.sleep(min(self._every_s, RETRY_EVERY_S)):
                return False
        return True

    def _renew(self) -> None:
        mount = self._session.mount
        now_s = int(time.time())
        mount.is_there()  # if it is not, the next line fails
        lock = mount / self._lock
        with suppress(OSError):
            lock.parent.mkdir()
        if now_s - self._renewed_unix_s < LOCK_LIFETIME_S:
            os.utime(lock, (0, now_s))
        else:
            try:
                lock.mkdir()
            except OSError:
                with suppress(OSError):
                    os.utime(lock, (0, 0))  # asks pmxcfs to remove the lock if it has expired
                raise
        self._renewed_unix_s = now_s

    def _write_status(self) -> None:
        """Replace a small file, as HA does in each round. If that blocks, so does the renewal."""
        status = self._session.mount / self._status
        status.parent.mkdir(parents=True, exist_ok=True)
        draft = status.with_suffix(f".{os.getpid()}")
        draft.write_text(json.dumps({"timestamp": self._renewed_unix_s}))
        draft.rename(status)

    def _tell_watchdog(self, byte: bytes) -> None:
        if self._feeds_watchdog:
            self._watchdog = self._watchdog or _open_watchdog()
            os.write(self._watchdog, byte)


def _open_watchdog() -> int:
    """Open the lab's watchdog, which is a regular file. A device could reset a real host."""
    if not Path("/dev/watchdog").is_file():
        raise SystemExit("Only machines have a watchdog: start the lab with an image.")
    return os.open("/dev/watchdog", os.O_WRONLY)
