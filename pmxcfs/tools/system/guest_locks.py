"""Finds the guests of this node whose lock no task holds, as after a failed snapshot.

Source: ``fork_worker`` in PVE::RESTEnvironment, and the callers of ``set_lock``.
"""

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.core.host import procfs
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.system import task_log
from pmxcfs.tools.system.c_daemon.probes import unless_stalled

UNSEEN_S_MAX: Final = 3600
"""How long a lock may last whose holder is no task of this node."""

_WITHOUT_TASK: Final = ("migrate", "fstrim")
"""A migration's task ends on the node that the guest has left. ``pct fstrim`` has none."""

_MOUNTED: Final = "mounted"
"""``pct mount`` leaves this lock on purpose."""

_TASK: Final = re.compile(rb"(?m)^UPID:[^:\s]+:([0-9A-F]+):([0-9A-F]+):[0-9A-F]+:([^:]+):([^:]*):")
"""Captures the process, its start time, and the task's type and subject."""

_CONSOLES: Final = ("vncproxy", "termproxy", "spiceproxy")


def stale_locks(mountpoint: Path, node: str) -> dict[bytes, str] | None:
    """Return those locks by their guest's path. None means that they cannot be checked."""
    if not task_log.DIRECTORY.is_dir():
        return None
    return unless_stalled(_stale_locks, mountpoint, node)


def _stale_locks(mountpoint: Path, node: str) -> dict[bytes, str] | None:
    if not (mountpoint / "nodes").is_dir():  # a backup also runs while nothing is mounted
        return None
    before = [*_running_tasks()]
    locks = dict(_locks(mountpoint, node))
    tasks = [*before, *_running_tasks()]  # one may have begun or ended in between
    stale = {}
    for path, lock in locks.items():
        guest = parse_guest_path(path)
        if guest and not any(_may_hold(*task, guest.vmid, lock) for task in tasks):
            stale[path] = lock
    if not stale:
        return {}
    return dict(stale.items() & _locks(mountpoint, node))  # or have done both


def _locks(mountpoint: Path, node: str) -> Iterator[tuple[bytes, str]]:
    for file in (mountpoint / "nodes" / node).glob("*/*.conf"):
        with suppress(FileNotFoundError):
            lock = lock_of(file.read_bytes())
            if lock in _WITHOUT_TASK and abs(time.time() - file.stat().st_mtime) < UNSEEN_S_MAX:
                continue
            if lock and lock != _MOUNTED:
                yield bytes(file.relative_to(mountpoint)), lock


def _running_tasks() -> Iterator[tuple[str, str]]:
    """Yield the type and the subject of each. The list also has tasks that have died."""
    with suppress(FileNotFoundError):
        for pid, start, kind, subject in _TASK.findall(
            (task_log.DIRECTORY / "active").read_bytes()
        ):
            if procfs.is_running(procfs.PROC, int(pid, 16), ("", "", str(int(start, 16)))):
                yield kind.decode(errors="replace"), subject.decode(errors="replace")


def _may_hold(kind: str, subject: str, vmid: int, lock: str) -> bool:
    if str(vmid) in re.findall(r"\d+", subject):
        return kind not in _CONSOLES
    if kind == "vzdump":  # a job for several guests names none
        return lock == "backup" and not subject
    return kind.endswith("clone") and lock in ("clone", "create")  # it only names the original
