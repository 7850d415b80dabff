"""The membership guard: a process that takes a dying daemon out of corosync's process groups.

corosync notices a member's death when its socket closes. But a thread that waits for a stalled disk
cannot be killed, and keeps all descriptors of its process open. The dead daemon would remain a
member that never answers, and the next synchronisation would stop every node.

The daemon starts the guard as ``python -m pmxcfs.daemon.corosync.guard CHANNEL PID``, and sends it
a duplicate of each group's socket. When the daemon dies, the guard shuts them down and exits.

It moves itself to the root cgroup, so that it survives ``systemctl kill``. When the daemon's own
descriptors close, the kernel kills the guard, and wakes any other stopped child.
"""

# ruff: noqa: PTH123 - pathlib would add to the memory of this process

import os
import select
import signal
import socket
import sys
from contextlib import suppress

from pmxcfs.core.host import procfs
from pmxcfs.daemon.process import boost
from pmxcfs.daemon.process.memory import lock_memory

CHECK_PERIOD_MS = 1000
"""How often the daemon's state is read. The kernel has no event for an exit that cannot finish."""

_OTHER_CGROUPS = ("/sys/fs/cgroup", "/sys/fs/cgroup/init.scope")
"""The root cgroup, and a substitute for containers, whose root may not have processes."""


def guard(channel: socket.socket, pid: int) -> None:
    """Hold the sockets that arrive on ``channel`` until the daemon dies, then shut them down."""
    held: dict[int, socket.socket] = {}
    poll = select.poll()
    poll.register(channel, select.POLLIN)
    while (events := poll.poll(CHECK_PERIOD_MS)) or not is_dying(pid):
        for descriptor, _ in events:
            if descriptor in held:  # the daemon or corosync has ended this connection
                poll.unregister(descriptor)
                held.pop(descriptor).close()
                continue
            message, received, _, _ = socket.recv_fds(channel, 1, 1)
            if not message:  # the daemon's descriptors are closed, and ours close as we exit
                return
            for each in received:
                held[each] = socket.socket(fileno=each)
                poll.register(each, select.POLLHUP)
    for connection in held.values():
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def is_dying(pid: int) -> bool:
    """Whether a process will never run again: it has exited, was killed, or is dumping core."""
    if not (fields := procfs.status_of(pid)):
        return False  # if the process is gone, the channel is closed too
    is_killed = int(fields["ShdPnd"], 16) >> (signal.SIGKILL - 1) & 1
    return bool(is_killed) or fields["State"][:1] == "Z" or fields.get("CoreDumping") == "1"


def _leave_service() -> None:
    """Leave the cgroup of the daemon's service, since systemd may kill all of it at once."""
    for cgroup in _OTHER_CGROUPS:
        if procfs.cgroups_of(os.getpid()).endswith("/pve-cluster.service\n"):
            with suppress(OSError), open(f"{cgroup}/cgroup.procs", "r+b") as members:
                members.write(b"0")


def main(descriptor: str, pid: str) -> None:
    """Become independent of the disk and the service, tell the daemon so, and guard it."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    boost.drop()
    _leave_service()
    with socket.socket(fileno=int(descriptor)) as channel, suppress(ConnectionError):
        lock_memory()
        channel.send(b"1")
        guard(channel, int(pid))


if __name__ == "__main__":
    main(*sys.argv[1:])
