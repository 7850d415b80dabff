"""A member of the benchmark's CPG group: ``ping_pong_member.py MEMBERS SECONDS BYTES``.

For SECONDS it sends messages of BYTES bytes, each as soon as the previous one has been delivered.
It then prints the round-trip times in microseconds as a list. If SECONDS is 0, it only receives,
until its standard input is closed.
"""

import json
import select
import sys
import time

from pmxcfs.daemon.corosync.cpg import CpgHandle
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered

GROUP = b"pmxcfs-bench"


def main() -> None:
    """Join the group, wait for the other members, and then send or only receive."""
    member_count, seconds, size = int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
    handle = CpgHandle()
    handle.open()
    handle.join(GROUP)
    sources = select.poll()
    sources.register(handle.fd, select.POLLIN)
    members = 0
    while members < member_count:
        sources.poll()
        for event in handle.dispatch():
            if isinstance(event, ConfigurationChange):
                members = len(event.members)
    if seconds:
        print(json.dumps(_ping(handle, sources, seconds, bytes(size))), flush=True)
    else:
        _listen(handle, sources)
    handle.close()


def _ping(handle: CpgHandle, sources: select.poll, seconds: float, message: bytes) -> list[float]:
    taken_us, end_s = [], time.monotonic() + seconds
    while time.monotonic() < end_s:
        began_ns = time.perf_counter_ns()
        handle.multicast(message)
        is_back = False
        while not is_back:
            sources.poll()
            is_back = any(isinstance(event, Delivered) for event in handle.dispatch())
        taken_us.append((time.perf_counter_ns() - began_ns) / 1000)
    return taken_us


def _listen(handle: CpgHandle, sources: select.poll) -> None:
    sources.register(sys.stdin, select.POLLIN)
    while True:
        for descriptor, _ in sources.poll():
            if descriptor != handle.fd:
                return
            handle.dispatch()


if __name__ == "__main__":
    main()
