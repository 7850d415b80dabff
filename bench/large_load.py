"""The programs that ``bench.large`` runs on the nodes: ``python -m bench.large_load ROLE ...``.

Times are monotonic seconds, which all nodes of a lab share.
"""

import json
import math
import os
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count

from pmxcfs_lab.runs.session import IpcClient, padded

from bench import life_probe
from bench.typical_load import (
    GUEST_VALUES,
    MEMBERS,
    MOUNT,
    NODE,
    NODE_VALUES,
    SET_STATUS,
    STATE,
    STATE_LOCK,
    VERSION,
    replace,
)

ROUND_S, HA_PERIOD_S, POLL_S = 10.0, 5.0, 0.05
REJOIN_S_MAX = 120.0
LOG, LOG_ENTRIES = 7, 1000

made: list[tuple[str, float, float | None]] = []
"""Each call's kind, when it ended, and how long it took; None if it failed."""


def vmids(number: int, guests: int) -> range:
    """Return the guests of the node with this number."""
    return range(100 + (number - 1) * guests, 100 + number * guests)


def values(number: int, guests: int) -> Iterator[tuple[str, bytes]]:
    """Yield the keys and values that a node publishes in one round."""
    now_s = int(time.time())
    yield f"rrd/pve-node-9.0/node{number}", f"86400:7:{now_s}:{NODE_VALUES}\0".encode()
    for vmid in vmids(number, guests):
        text = f"86400:vm{vmid}:running:0:{now_s}:{GUEST_VALUES}\0"
        yield f"rrd/pve-vm-9.0/{vmid}", text.encode()
    yield "tasklist", json.dumps([{"upid": f"{number}:{now_s}", "status": "OK"}] * 25).encode()


def repeat(period_s: float, phase: float, **calls: Callable[[], object]) -> None:
    """Make and time some calls periodically. As in pvestatd, a late round is not made up for."""
    time.sleep((phase * period_s - time.monotonic()) % period_s)
    while True:
        next_s = time.monotonic() + period_s
        for kind, call in calls.items():
            began_s, took_s = time.monotonic(), None
            with suppress(OSError):
                call()
                took_s = time.monotonic() - began_s
            made.append((kind, time.monotonic(), took_s))
        time.sleep(max(0.0, next_s - time.monotonic()))


def node(number: int, nodes: int, guests: int) -> None:
    """Act as a node's pvestatd and HA service, and answer the questions on standard input."""
    daemon = IpcClient()

    def publish() -> None:
        for request in (VERSION, MEMBERS):
            daemon.ask(request)
        for key, value in values(number, guests):
            daemon.ask(SET_STATUS, padded(key) + value)

    rejoined()
    STATE_LOCK.mkdir(exist_ok=True)
    ha = {
        "lock renewal": lambda: os.utime(STATE_LOCK, (0, time.time())),
        "save": lambda: replace(MOUNT / "local/lrm_status", f"{time.time()} {STATE}"),
    }
    ha_period_s = min(HA_PERIOD_S, 0.33 * nodes)  # few nodes would give too few measurements
    for period_s, calls in ((ROUND_S, {"round": publish}), (ha_period_s, ha)):
        timing = period_s, number / nodes
        threading.Thread(target=repeat, args=timing, kwargs=calls, daemon=True).start()
    answers = {"usage": usage, "rejoined": rejoined, "calls": made.copy}
    for line in sys.stdin:
        print(json.dumps(answers[line.strip()]()), flush=True)


def crowd(first: int, last: int, guests: int) -> None:
    """Join the status group, and send the values of many nodes until standard input is closed."""
    from pmxcfs.daemon.corosync.cpg import CpgHandle
    from pmxcfs.daemon.corosync.group_member import KVSTORE_GROUP
    from pmxcfs.daemon.corosync.handle import CorosyncError
    from pmxcfs.daemon.replication.events import Connected, Delivered, Multicast
    from pmxcfs.daemon.replication.status_group import StatusNode
    from pmxcfs.daemon.replication.wire import encode_normal, is_normal
    from pmxcfs.daemon.status.state import ClusterStatus

    def send(data: bytes) -> None:
        while True:
            try:
                return handle.multicast(data)
            except CorosyncError as error:
                if not error.is_temporary:
                    raise
            time.sleep(0.001)

    handle, member = CpgHandle(), StatusNode(ClusterStatus(NODE))
    handle.open()
    member.step(Connected(handle.me), int(time.time()))
    handle.join(KVSTORE_GROUP)
    nodes, numbers, due_s = last - first + 1, count(1), time.monotonic()
    for turn in count():
        due_s += ROUND_S / nodes
        while ready := select.select([0, handle.fd], [], [], max(0, due_s - time.monotonic()))[0]:
            if 0 in ready:
                return
            for event in handle.dispatch():
                if not (isinstance(event, Delivered) and is_normal(event.data)):
                    for effect in member.step(event, int(time.time())):
                        assert isinstance(effect, Multicast), effect
                        send(effect.data)
        for key, value in values(first + turn % nodes, guests):
            send(encode_normal(1, 0, int(time.time()), next(numbers)) + padded(key) + value)


def fill_log() -> None:
    """Fill the cluster log, which the nodes exchange and merge whenever one joins."""
    daemon = IpcClient()
    for number in range(LOG_ENTRIES):
        text = b"starting task UPID:node1:%08X:vzdump::root@pam:\0" % number
        daemon.ask(LOG, struct.pack("3B", 6, 9, 10) + b"root@pam\0pvedaemon\0" + text)


def usage() -> dict[str, float]:
    """Return the daemon's resource usage, and how many samples rrdcached has received."""
    with socket.socket(socket.AF_UNIX) as rrdcached:
        rrdcached.connect("/var/run/rrdcached.sock")
        rrdcached.sendall(b"STATS\nQUIT\n")
        words = rrdcached.makefile().read().split()
    samples = int(words[words.index("UpdatesReceived:") + 1])
    return {"at_s": time.monotonic(), "samples": samples} | life_probe.spent() | life_probe.memory()


def rejoined() -> float:
    """Wait until a file can be saved, and return that time."""
    give_up_s = time.monotonic() + REJOIN_S_MAX
    while time.monotonic() < give_up_s:
        with suppress(OSError):
            (MOUNT / "local/rejoined").write_text("yes\n")
            return time.monotonic()
        time.sleep(POLL_S)
    return math.inf


if __name__ == "__main__":
    roles: dict[str, Callable[..., None]] = {"node": node, "crowd": crowd, "fill_log": fill_log}
    roles[sys.argv[1]](*map(int, sys.argv[2:]))
