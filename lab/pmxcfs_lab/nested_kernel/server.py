"""The nested kernel's main process: runs the clients' commands, and reports the labs' ports."""

import os
import socket
import threading
import time
import tty
from contextlib import suppress
from functools import partial

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.container import KEEPER_SOCKET, ask_keeper
from pmxcfs_lab.host.ports import host_ports
from pmxcfs_lab.host.record import STATE_ROOT, Layout
from pmxcfs_lab.nested_kernel import command
from pmxcfs_lab.nested_kernel.tunnel import Tunnel, in_thread
from pmxcfs_lab.node import control, forward

POLL_S = 0.05


class Ports:
    """Makes the host's ports accept or refuse connections as those in the nested kernel do."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._published: list[tuple[int, bool]] = []

    def publish(self) -> None:
        """Return when the host has the present state. After a failure, the next call retries."""
        with self._lock, suppress(OSError, LabError):
            forwarded = {
                port
                for path in STATE_ROOT.glob("*/*/ports.json")
                for port in host_ports(Layout(path.parts[-3]), path.parts[-2]).values()
            }
            listening = set(forward.listening_ports(socket.AF_INET)) if forwarded else set()
            ports = [(port, port in listening) for port in sorted(forwarded)]
            if ports != self._published:
                ask_keeper("publish", ports=ports)
                self._published = ports


def main() -> None:
    """Serve until the keeper is gone."""
    channel = os.open(os.environ.pop("CHANNEL"), os.O_RDWR | os.O_NOCTTY)
    if os.isatty(channel):
        tty.setraw(channel)
    ports = Ports()
    tunnel = Tunnel(channel, partial(command.serve, publish=ports.publish), is_host=False)
    receiver = in_thread(tunnel.run)
    in_thread(tunnel.forward, control.listen(KEEPER_SOCKET))
    os.environ.update(ask_keeper("timeouts"))
    ask_keeper("ready")
    while receiver.is_alive():
        time.sleep(POLL_S * float(os.environ["PMXCFS_LAB_PATIENCE"]))
        ports.publish()


if __name__ == "__main__":
    main()
