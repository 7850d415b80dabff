"""Reads which tasks Proxmox VE has run on guests. Source: PVE::RESTEnvironment and PVE::UPID."""

import re
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

DIRECTORY: Final = Path("/var/log/pve/tasks")
_ROTATED: Final = "index.1"

_TASK: Final = re.compile(
    rb"(?m)(?:^|end task )UPID:(?:[^:\s]+:){3}([0-9A-F]{8}):(\w+):(?:(\d{1,9})|[^:\s]*):[^:\s]+:"
    rb"(?: [01]\b)?(?: [0-9A-F]{8}\b)?(?: ([^\n\"]*))?"
)
"""Captures the start time, type, VMID and result, in the task log and in the cluster log."""


class Task(NamedTuple):
    """A task that has succeeded or is still running. The VMID is 0 if it is not a guest's."""

    start_s: int
    type: str
    vmid: int


def tasks_in(log: bytes) -> list[Task]:
    """Return the tasks in a log that have not failed, in the log's order."""
    return [
        Task(int(start, 16), kind.decode(), int(vmid or 0))
        for start, kind, vmid, result in _TASK.findall(log)
        if result in (b"", b"OK") or result.startswith(b"WARNINGS")
    ]


def read_tasks(cluster_log: bytes) -> list[Task]:
    """Return this host's tasks, and those of other nodes in ``.clusterlog``, oldest first."""
    logs = []
    for name in (_ROTATED, "index"):
        with suppress(OSError):
            logs.append(tasks_in((DIRECTORY / name).read_bytes()))
    with suppress(OSError):
        logs.append(tasks_in((DIRECTORY / "active").read_bytes())[::-1])
    logs.append(tasks_in(cluster_log)[::-1])
    # A task is in several logs, but equal ones in one log are tasks of the same second.
    tasks: Counter[Task] = Counter()
    for log in logs:
        tasks |= Counter(log)
    return sorted(tasks.elements(), key=lambda each: each.start_s)
