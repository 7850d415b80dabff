"""Generates the typical load of a Proxmox VE node on its daemon, optionally accelerated.

    typical_load.py GUESTS SPEED

Each period is divided by SPEED:

- 5 s: the HA state file is replaced, and its lock is refreshed. Node 1 also replaces the HA
  manager's state;
- 10 s: the metrics of the node and of each guest, and a task list, are published;
- 10 s: the lists that management tools poll are read;
- 60 s: a lock is taken, a guest's configuration is replaced, and the lock is released.

A line on standard input resets the statistics, and end of input stops the load. One JSON object is
then printed, with the duration of each call and the number of failures.
"""

import json
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from pmxcfs_lab.runs.session import IpcClient, padded

VERSION, MEMBERS, GUESTS, SET_STATUS, RRD = 1, 2, 3, 4, 10
NODE = os.uname().nodename
MOUNT = Path("/etc/pve")
GUEST_FILES = MOUNT / "nodes" / NODE / "qemu-server"
LOCKS = MOUNT / "priv" / "lock"
STATE_LOCK = LOCKS / f"ha_agent_{NODE}_lock"

UPTIME_S = 86400
NODE_VALUES = "0.52:16:0.0821:0.0014:67430924288:41237004288:0:0:100861726720:21474836480:" + (
    "918273645:827364554:26193920000:0:0.12:0.03:0.01:0:0"
)
GUEST_VALUES = (
    "4:0.0312:8589934592:4294967296:34359738368:0:10485760:20971520:31457280:41943040:"
    "4831838208:0.05:0:0.01:0:0:0"
)
"""The fields that follow the timestamp in a guest's published metrics."""

STATE = json.dumps({"mode": "active", "results": {f"vm:{n}": {"exit_code": 0} for n in range(20)}})
"""An HA state file with 20 services. The manager's state is four times as large."""


class Load:
    """The load generator of one node.

    Attributes:
        took_ms: how long each call took, by its kind.
        failed: the number of failed calls.
    """

    def __init__(self, guests: int, speed: float) -> None:
        number = int(NODE.removeprefix("node"))
        self.vmids = [number * 1000 + index for index in range(guests)]
        self.speed = speed
        self.began_s = time.time()
        self.daemon = IpcClient()
        self.changes = 0
        self.begin_anew()

    def begin_anew(self) -> None:
        """Reset the statistics."""
        self.took_ms: dict[str, list[float]] = {
            kind: [] for kind in ("published", "asked", "replaced", "locked")
        }
        self.failed = 0

    def furnish(self) -> None:
        """Create the guests and the lock directory."""
        for folder in (GUEST_FILES, LOCKS, MOUNT / "ha"):
            folder.mkdir(parents=True, exist_ok=True)
        for vmid in self.vmids:
            (GUEST_FILES / f"{vmid}.conf").write_text(f"name: vm{vmid}\nmemory: 512\n")
        STATE_LOCK.mkdir(exist_ok=True)

    def keep_available(self) -> None:
        """Replace the HA state and refresh the HA lock, as Proxmox's HA services do."""
        state = f"{time.time()} {STATE}"
        self._call("locked", lambda: os.utime(STATE_LOCK))
        self._call("replaced", lambda: replace(MOUNT / "nodes" / NODE / "lrm_status", state))
        if NODE == "node1":
            self._call("replaced", lambda: replace(MOUNT / "ha" / "manager_status", state * 4))

    def publish(self) -> None:
        """Publish the metrics of this node and its guests, with accelerated timestamps."""
        now_s = int(self.began_s + (time.time() - self.began_s) * self.speed)
        self._set("rrd/pve-node-9.0/" + NODE, f"{UPTIME_S}:7:{now_s}:{NODE_VALUES}")
        for vmid in self.vmids:
            status = f"{UPTIME_S}:vm{vmid}:running:0:{now_s}:{GUEST_VALUES}"
            self._set(f"rrd/pve-vm-9.0/{vmid}", status)
        self._set("tasklist", json.dumps([{"upid": f"{NODE}:{now_s}", "status": "OK"}] * 25))

    def poll(self) -> None:
        """Read the lists that the management tools poll."""
        for request in (VERSION, MEMBERS, GUESTS, RRD):
            self._call("asked", partial(self.daemon.ask, request))
        self._call("asked", (MOUNT / ".version").read_bytes)

    def change_a_guest(self) -> None:
        """Change a guest as the tools do: take a lock, write a temporary file, and rename it."""
        self.changes += 1
        vmid = self.vmids[self.changes % len(self.vmids)]
        lock = LOCKS / f"vm-{vmid}"
        text = f"name: vm{vmid}\nmemory: {512 + self.changes % 1024}\n"
        self._call("locked", lock.mkdir)
        self._call("replaced", lambda: replace(GUEST_FILES / f"{vmid}.conf", text))
        self._call("locked", lock.rmdir)

    def _set(self, key: str, text: str) -> None:
        payload = padded(key) + text.encode() + b"\0"
        self._call("published", lambda: self.daemon.ask(SET_STATUS, payload))

    def _call(self, kind: str, work: Callable[[], object]) -> None:
        began_s = time.perf_counter()
        try:
            work()
        except OSError:
            self.failed += 1
        else:
            self.took_ms[kind].append((time.perf_counter() - began_s) * 1000)


def replace(path: Path, text: str) -> None:
    """Write a temporary file and rename it, as the tools do."""
    draft = path.with_name(f"{path.name}.tmp.{os.getpid()}")
    with draft.open("x") as file:
        file.write(text)
    draft.rename(path)


def main() -> None:
    """Generate load until standard input is closed."""
    load = Load(int(sys.argv[1]), float(sys.argv[2]))
    load.furnish()
    is_over = threading.Event()

    def listen() -> None:
        for _ in sys.stdin:
            load.begin_anew()
        is_over.set()

    threading.Thread(target=listen, daemon=True).start()
    works = (
        (5 / load.speed, load.keep_available),
        (10 / load.speed, load.publish),
        (10 / load.speed, load.poll),
        (60 / load.speed, load.change_a_guest),
    )
    # Stagger the nodes, which are not synchronised in reality.
    due = [(time.monotonic() + random.random() * works[at][0], at) for at in range(len(works))]
    while not is_over.wait(max(0.0, min(due)[0] - time.monotonic())):
        at_s, number = min(due)
        period_s, work = works[number]
        work()
        due[number] = (at_s + period_s, number)
    print(json.dumps({"took_ms": load.took_ms, "failed": load.failed}))


if __name__ == "__main__":
    main()
