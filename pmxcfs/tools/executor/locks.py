"""Takes the locks that Proxmox VE takes. Source: PVE::Cluster and PVE::AbstractConfig."""

import errno
import fcntl
import os
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.author_lookup import OWN_PROGRAMS
from pmxcfs.core.pve.files import GUEST_IDENTITY_LOCK, HA_LOCK, locks_of, node_with_locks_of
from pmxcfs.core.pve.guests import uid_of
from pmxcfs.core.terminal.output import notes
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.planner.plan import FileChange
from pmxcfs.tools.system import worker
from pmxcfs.tools.system.client import UnreachableError, refuses_writes, status_of
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.remote_locks import OtherNodes

POLL_S = 0.1
QUIET_S = 3.0

_SDN_TOKEN = b"sdn/.lock"
"""Reserves the SDN configuration for one client over several calls. Source: PVE::Network::SDN."""

_SDN_LOCK = "domain-sdn"


def locks_for(change: FileChange) -> set[str]:
    """Return the locks to hold during a change. A flock is named ``PATH@NODE``."""
    before, after = change.texts
    adopts_uid = parse_guest_path(change.path) and uid_of(after) not in (b"", uid_of(before))
    names = {
        f"{name}@{node_with_locks_of(path)}" if name.startswith("/") else name
        for path in (change.path, change.source or b"")
        for name in locks_of(path)
    }
    if adopts_uid:
        names.add(GUEST_IDENTITY_LOCK)
    return names


def is_brief(name: str) -> bool:
    """Whether a lock is only held for one write: HA's, and those of which each guest has one."""
    return name == HA_LOCK or name.startswith(("/", "firewall-vm-"))


class Locks:
    """The locks that this process holds: directories in ``priv/lock``, and flocks on any node."""

    def __init__(self, mount: Mount, wait_s: float) -> None:
        self._mount = mount
        self._wait_s = wait_s
        self._others = OtherNodes(mount)
        self._held: dict[str, ExitStack] = {}
        self._given_up: set[str] = set()
        self._since_s = time.monotonic()

    @property
    def held_s(self) -> float:
        """The time since no lock was held."""
        return time.monotonic() - self._since_s

    def take(self, names: Collection[str]) -> None:
        """Take all of these locks, or raise OSError.

        No lock is held while another is awaited, so Proxmox VE's order of locks does not matter.
        """
        began_s = time.monotonic()
        is_announced = False
        names = {*map(self._resolved, names)}
        while busy := next((name for name in sorted(names) if not self._try(name)), None):
            self.release()
            waited_s = time.monotonic() - began_s
            if waited_s >= self._wait_s or busy in self._given_up:
                self._given_up.add(busy)
                expiry = "" if busy.startswith("/") else ", which expires within two minutes"
                raise OSError(f"another program holds the lock {self._described(busy)}{expiry}")
            if waited_s > QUIET_S and not is_announced:
                is_announced = True
                notes.print(f"waiting for another program to release {self._described(busy)} ...")
            self.free_abandoned()
            time.sleep(POLL_S)

    def require_unhindered(self, change: FileChange) -> None:
        """Raise OSError if the locks of a change, which were taken, do not protect it."""
        node = node_with_locks_of(change.source or change.path)
        if node and change.before is not None and self._others.is_out_of_reach(node):
            raise OSError(f"its lock cannot be taken, since SSH to {node} fails")
        is_sdn = change.path != _SDN_TOKEN and _SDN_LOCK in locks_of(change.path)
        if is_sdn and self._mount.read(_SDN_TOKEN) is not None:
            raise OSError("another program has locked the SDN configuration")

    def release(self, *, only_brief: bool = False) -> None:
        """Release the locks. On a node that has become read-only, they stay until they expire."""
        for name in [each for each in self._held if is_brief(each) or not only_brief]:
            with suppress(OSError):
                self._held.pop(name).close()

    def free_abandoned(self) -> None:
        """Remove the locks of our killed commands, and that of a node which has left the cluster.

        A lock that is about to expire stays, since another program could take it meanwhile.
        """
        try:
            status = status_of(self._mount.run_dir)
        except (UnreachableError, CommandError):
            return
        if Path(status["mountpoint"]) != self._mount.root.absolute():
            return
        if refuses_writes(status):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        members = {each["node_id"] for each in status["members"]}
        for lock in status["locks"]["held"]:
            holder = lock.get("process")
            node_id = lock["node_id"]
            is_ours = holder and holder["program"] in (*OWN_PROGRAMS, *OWN_PROGRAMS.values())
            is_killed = holder and is_ours and not holder["is_running"]
            has_left = members and node_id and node_id not in members
            is_abandoned = is_killed or (has_left and lock["path"].endswith("/file-corosync_conf"))
            if is_abandoned and lock["age_s"] < status["locks"]["lifetime_s"] - 10:
                with suppress(FileNotFoundError):
                    (self._mount.root / lock["path"]).rmdir()

    def _try(self, name: str) -> bool:
        if name in self._held:
            return True
        if not self._held:
            self._since_s = time.monotonic()
        place = self._place(name)
        path, _, node = name.partition("@")
        with ExitStack() as stack:
            try:
                if name.startswith("/") and (remote := self._others.locks_on(node)):
                    if remote.is_busy(path):
                        return False
                    stack.callback(remote.release, path)
                elif name.startswith("/"):
                    fcntl.flock(stack.enter_context(place.open("a")), fcntl.LOCK_EX | fcntl.LOCK_NB)
                else:
                    taken_ns = self._mount.call(_create, place)
                    stack.callback(self._mount.call, _remove_own, place, taken_ns)
            except (FileNotFoundError, NotADirectoryError):
                return True  # without its directory, nobody else can hold it either
            except BlockingIOError:
                return False
            except FileExistsError:
                with suppress(OSError):
                    self._mount.call(os.utime, place, (0, 0))  # this removes an expired lock
                return False
            self._held[name] = stack.pop_all()
        return True

    def _resolved(self, name: str) -> str:
        """Drop the node from the name of a flock, unless it has to be taken there."""
        path, _, node = name.partition("@")
        return path if name.startswith("/") and not self._others.locks_on(node) else name

    def _described(self, name: str) -> str:
        return name.replace("@", " on ") if name.startswith("/") else str(self._place(name))

    def _place(self, name: str) -> Path:
        return self._mount.root / "priv/lock" / name  # an absolute name replaces the rest


def _create(lock: Path) -> int:
    if not lock.parent.is_dir():
        lock.parent.mkdir(exist_ok=True)
    lock.mkdir()
    taken_ns = lock.stat().st_mtime_ns
    # The C daemon does not say who holds a lock, so the next run could not free it after a kill.
    worker.cleanups[lock] = partial(_remove_own, lock, taken_ns)
    return taken_ns


def _remove_own(lock: Path, taken_ns: int) -> None:
    worker.cleanups.pop(lock, None)
    if lock.stat().st_mtime_ns == taken_ns:  # or it has expired, and is another program's now
        lock.rmdir()
