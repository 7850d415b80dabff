"""Runs the lab's lock client as a service that holds this node's HA lock and feeds its watchdog.

Like Proxmox's LRM (`work` in LRM.pm), it cannot be stopped while it fails to renew a lock that it
has held, and it releases the lock when it stops.
"""

import signal
import socket
import time
from contextlib import suppress

from pmxcfs_lab.runs.renewing import RENEW, Renewer
from pmxcfs_lab.runs.session import MOUNT, Order, Session


class Service(Session):
    is_stopping = is_armed = has_lock = False

    def call(self, name, *arguments, **options):
        error = super().call(name, *arguments, **options)
        if name == RENEW:
            self.has_lock = error is None
            self.is_armed |= self.has_lock
        return error

    def sleep(self, seconds):
        if self.is_stopping and (self.has_lock or not self.is_armed):
            return False
        self.mount.close()  # an open directory would keep the mount busy
        time.sleep(max(0, seconds))
        return True


node = socket.gethostname()
lock = f"ha_agent_{node}_lock"
service = Service(Order(lock, node, "Renewals", {}, [node], [], seed="", first=0))
service.folder = f"nodes/{node}"
signal.signal(signal.SIGTERM, lambda *_: setattr(service, "is_stopping", True))
Renewer(service, every_s=10, feeds_watchdog=True).run()
if service.has_lock:
    with suppress(OSError):
        (MOUNT / "priv/lock" / lock).rmdir()
