"""Logs which node has the existing guest when a program tries to reuse its VMID.

For example, creating ``nodes/a/lxc/100.conf`` fails with EEXIST if guest 100 is on node b. That
error alone does not tell the user where the conflict is.
"""

from time import monotonic

from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.guests import DIRECTORY_OF_KIND, GuestList, parse_guest_path
from pmxcfs.core.tree.operations import Operation, Rename

log = get_logger("main")

PAUSE_S = 5.0
"""The minimum interval between two log lines about the same guest."""

GUESTS_MAX = 1000


class VmidConflictLog:
    """Logs VMID conflicts, rate-limited because some programs keep retrying."""

    def __init__(self) -> None:
        self._logged_at_s: dict[int, float] = {}

    def explain(self, guests: GuestList, refused: Operation) -> None:
        """If an operation would have reused the VMID of a guest, log where that guest is."""
        path = refused.target if isinstance(refused, Rename) else refused.path
        wanted = parse_guest_path(path)
        if wanted is None or not guests.conflicts_with(wanted):
            return
        now_s = monotonic()
        if now_s < self._logged_at_s.get(wanted.vmid, -PAUSE_S) + PAUSE_S:
            return
        if len(self._logged_at_s) >= GUESTS_MAX:
            self._logged_at_s.clear()
        self._logged_at_s[wanted.vmid] = now_s
        guest = guests.get(wanted.vmid)
        assert guest is not None, "a conflicting guest must exist"
        place = f"nodes/{guest.node}/{DIRECTORY_OF_KIND[guest.kind].decode()}"
        log.warning(
            f"VMID {guest.vmid} is already used in {place}: move that guest, or use another VMID",
            refused=path.decode(),
        )
