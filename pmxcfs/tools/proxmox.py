"""Finds out what Proxmox VE is doing: whether it is installed, and which guests are in use."""

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from pmxcfs.process.procfs import read_proc
from pmxcfs.tree.guests import parse_guest_path

WATCHDOG_ARMED: Final = Path("/run/watchdog-mux.active")
QEMU_PID_FILES: Final = Path("/run/qemu-server")
CONTAINER_CGROUPS: Final = Path("/sys/fs/cgroup/lxc")

_HA_RESOURCE: Final = re.compile(rb"^(?:vm|ct):[ \t]*(\d+).*((?:\n[ \t]+\S.*)*)", re.MULTILINE)
_HA_IGNORES: Final = re.compile(rb"^\s+state\s+ignored\s*$", re.MULTILINE)
_GUEST_SAMPLE: Final = re.compile(rb"^pve[^/]*-vm[^/]*/(\d+):[^:]*:[^:]*:([^:]*):", re.MULTILINE)
"""A guest's line in ``.rrd``, whose fields begin with its uptime, name and state."""


def is_proxmox_host() -> bool:
    """Whether Proxmox VE's cluster tool ``pvecm`` is installed."""
    return bool(shutil.which("pvecm")) or Path("/usr/share/perl5/PVE/CLI/pvecm.pm").exists()


class GuestActivity:
    """Says which guests run, or are managed by HA.

    A guest keeps running if its configuration is moved or removed, and can then be started a second
    time on the same disks. ``read`` returns the content of a file in /etc/pve, or nothing.
    """

    def __init__(self, read: Callable[[bytes], bytes]) -> None:
        resources = read(b"ha/resources.cfg")
        self._managed = managed_guests(resources)
        samples = _GUEST_SAMPLE.findall(read(b".rrd"))
        self._reported = {int(vmid) for vmid, _ in samples}
        self._running = {int(vmid) for vmid, state in samples if state != b"stopped"}
        self._can_run_guests = bool(_HA_RESOURCE.search(resources) or samples) or is_proxmox_host()

    def objection(self, path: bytes) -> str | None:
        """Return why a file must be neither moved nor removed, such as "guest 100 is running"."""
        guest = parse_guest_path(path)
        if guest is None:
            return None
        if guest.vmid in self._managed:
            return f"guest {guest.vmid} is managed by HA"
        if guest.vmid in self._running or _runs_here(guest.vmid):
            return f"guest {guest.vmid} is running"
        return self.doubt(path) if self._can_run_guests else None

    def doubt(self, path: bytes) -> str | None:
        """Return a warning if a file configures a guest whose state is unknown."""
        guest = parse_guest_path(path)
        if guest is None or guest.vmid in self._reported:
            return None
        return f"guest {guest.vmid} may be running (no pvestatd reports its state)"


def managed_guests(resources: bytes) -> set[int]:
    """Return the guests that HA manages, given the content of ``ha/resources.cfg``."""
    sections = _HA_RESOURCE.findall(resources)
    return {int(vmid) for vmid, lines in sections if not _HA_IGNORES.search(lines)}


def guests_running_here() -> set[int]:
    """Return the virtual machines and containers that run on this host."""
    paths = (*QEMU_PID_FILES.glob("*.pid"), *CONTAINER_CGROUPS.glob("*"))
    return set(filter(_runs_here, (int(path.stem) for path in paths if path.stem.isdecimal())))


def _runs_here(vmid: int) -> bool:
    """Whether a guest runs on this host. pvestatd omits it if its file is on another node."""
    pid = read_proc(f"{QEMU_PID_FILES}/{vmid}.pid").strip()
    is_vm = pid.isdigit() and b"/%d.pid\0" % vmid in read_proc(f"/proc/{int(pid)}/cmdline")
    return is_vm or (CONTAINER_CGROUPS / str(vmid)).exists()
