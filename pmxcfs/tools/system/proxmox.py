"""Works beside Proxmox VE: finds out which guests are in use, and whether HA is armed."""

import json
import re
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from pmxcfs.core.control.node_report import NodeReport
from pmxcfs.core.host.procfs import command_line_of, read_proc
from pmxcfs.core.pve.files import HA_RESOURCES, HA_STATUS
from pmxcfs.core.pve.references import managed_guests
from pmxcfs.core.pve.sections import by_name
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.system.mount import Mount

WATCHDOG_ARMED: Final = Path("/run/watchdog-mux.active")
QEMU_PID_FILES: Final = Path("/run/qemu-server")
CONTAINER_CGROUPS: Final = Path("/sys/fs/cgroup/lxc")

_GUEST_SAMPLE: Final = re.compile(rb"(?m)^pve[^/]*-vm[^/]*/(\d+):[^:]*:[^:]*:([^:]*):[^:]*:(\d*)")
"""A guest's line in ``.rrd``, which begins with its uptime, name, state, template and time."""

SAMPLE_AGE_S_MAX: Final = 5
SAMPLE_WAIT_S = 15.0
"""How long to wait for a sample that is new enough. pvestatd sends one every 10 s."""


def is_proxmox_host() -> bool:
    """Whether Proxmox VE's cluster tool ``pvecm`` is installed."""
    return bool(shutil.which("pvecm")) or Path("/usr/share/perl5/PVE/CLI/pvecm.pm").exists()


def is_ha_disarmed(status: NodeReport) -> bool:
    """Whether ``disarm-ha`` has released all watchdogs. HA's manager then still holds its lock."""
    if "ha" not in status or status["ha"]["lock_ages_s"] or not status["writable"]:
        return False
    try:
        state = json.loads(Mount(Path(status["mountpoint"])).text(HA_STATUS))["disarm"]["state"]
    except (OSError, ValueError, LookupError, TypeError):
        return False
    return state == "disarmed" and not WATCHDOG_ARMED.exists()


class GuestActivity:
    """Says which guests run, or are managed by HA.

    A guest keeps running if its configuration is moved or removed, and can then be started a second
    time on the same disks. ``read`` returns the content of a file in /etc/pve, or nothing.
    """

    def __init__(self, read: Callable[[bytes], bytes]) -> None:
        resources = read(HA_RESOURCES)
        self._read = read
        self._managed = managed_guests(resources)
        self._first = self._samples()
        self._has_proxmox = bool(by_name(resources) or self._first) or is_proxmox_host()
        self._began_s = time.time()
        self._deadline_s = time.monotonic() + SAMPLE_WAIT_S
        self._states: dict[int, bytes | None] = {}

    def objection(self, path: bytes) -> str | None:
        """Return why a file must be neither moved nor removed, such as "guest 100 is running"."""
        guest = parse_guest_path(path)
        if guest is None:
            return None
        if guest.vmid in self._managed:
            return f"guest {guest.vmid} is managed by HA"
        if self.is_running(guest.vmid):
            return f"guest {guest.vmid} is running"
        return self.doubt(path) if self._has_proxmox else None

    def is_running(self, vmid: int) -> bool:
        """Whether a guest is known to run, on any node."""
        return _runs_here(vmid) or self._state(vmid) not in (None, b"stopped")

    def doubt(self, path: bytes) -> str | None:
        """Return a warning if a file configures a guest whose state is unknown."""
        guest = parse_guest_path(path)
        if guest is None or self._state(guest.vmid) is not None:
            return None
        return f"guest {guest.vmid} may be running (no pvestatd reports its state)"

    def reported_running(self) -> set[int]:
        """Return the guests that ran when pvestatd last reported them, on whichever node."""
        return {vmid for vmid, (state, _) in self._first.items() if state != b"stopped"}

    def _state(self, vmid: int) -> bytes | None:
        """Return a guest's state. Only a sample that has just been taken proves it stopped."""
        if vmid in self._first and vmid not in self._states:
            self._states[vmid] = self._await_state(vmid)
        return self._states.get(vmid)

    def _await_state(self, vmid: int) -> bytes | None:
        state, time_s = first = self._first[vmid]
        if state != b"stopped" or abs(self._began_s - time_s) <= SAMPLE_AGE_S_MAX:
            return state
        # The sender's clock may differ from ours, but a sample that arrives now is new.
        while (sample := self._samples().get(vmid, first)) == first:
            if time.monotonic() >= self._deadline_s:
                return None
            time.sleep(0.2)
        return sample[0]

    def _samples(self) -> dict[int, tuple[bytes, int]]:
        """Return each guest's newest state and its time. After an upgrade it has two lines."""
        lines = sorted(
            _GUEST_SAMPLE.findall(self._read(b".rrd")), key=lambda line: int(line[2] or 0)
        )
        return {int(vmid): (state, int(time_s or 0)) for vmid, state, time_s in lines}


def guests_running_here() -> set[int]:
    """Return the virtual machines and containers that run on this host."""
    paths = (*QEMU_PID_FILES.glob("*.pid"), *CONTAINER_CGROUPS.glob("*"))
    return set(filter(_runs_here, (int(path.stem) for path in paths if path.stem.isdecimal())))


def _runs_here(vmid: int) -> bool:
    """Whether a guest runs on this host. pvestatd omits it if its file is on another node."""
    pid = read_proc(f"{QEMU_PID_FILES}/{vmid}.pid").strip()
    is_vm = pid.isdigit() and b"/%d.pid\0" % vmid in command_line_of(int(pid))
    return is_vm or (CONTAINER_CGROUPS / str(vmid)).exists()
