"""Watches the renewals of Proxmox HA's locks, and logs a late one before its node is reset.

This only observes. The lines in the log and the cluster log are evidence for ``explain`` later.
"""

import time
from collections import deque
from dataclasses import dataclass
from typing import Final

import trio

from pmxcfs.core.advice import Recipe
from pmxcfs.core.control.node_report import HA_LATE_S, HA_RESET_S, HaReport
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.locks import LOCK_LIFETIME_S
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.daemon.admin.announcements import warn_cluster
from pmxcfs.daemon.admin.components import Components
from pmxcfs.daemon.node.timer import steady_s

log = get_logger("main")

PERIOD_S: Final = 1.0
IDLE_PERIOD_S: Final = 10.0
GAPS_KEPT_S: Final = 3600


@dataclass(slots=True)
class _Renewal:
    """A lock's last renewal, by its holder's clock (``mtime``) and by our steady clock."""

    node: str
    mtime: int
    seen_s: float
    is_logged: bool = False


class HaLockWatch:
    """Tracks each node's agent lock.

    The manager's lock is left out: a manager that loses it closes its watchdog, and is not reset.
    """

    def __init__(self, components: Components) -> None:
        self._components = components
        self._replica = components.driver.replica
        self._renewals: dict[bytes, _Renewal] = {}
        self._own_gaps: deque[tuple[float, float]] = deque()  # when each ended, and its length

    async def run(self) -> None:
        """Look at the locks periodically, until cancelled."""
        is_member = self._replica.memdb.tree.find(COROSYNC_CONF) is not None
        if self._components.options.is_local and is_member and self._has_resources():
            log.warning(
                "HA is configured, and in local mode it may start guests that run on other nodes: "
                f"follow {Recipe.STOP_HA}"
            )
        while True:
            self._update()
            await trio.sleep(PERIOD_S if self._renewals else IDLE_PERIOD_S)

    def report(self) -> HaReport:
        """Return the part of the status report that is about HA."""
        self._update()
        now_s = steady_s()
        own = self._replica.node_name
        ages = {each.node: round(now_s - each.seen_s) for each in self._renewals.values()}
        ages_s = {node: age_s for node, age_s in sorted(ages.items()) if age_s <= LOCK_LIFETIME_S}
        manager = self._replica.memdb.tree.find(b"priv/lock/ha_manager_lock")
        gaps_s = [round(gap_s) for _, gap_s in self._own_gaps]
        return {
            "has_resources": self._has_resources(),
            "has_manager": manager is not None and time.time() - manager.mtime <= LOCK_LIFETIME_S,
            "lock_ages_s": ages_s,
            "longest_gap_s": max([ages_s[own], *gaps_s]) if own in ages_s else None,
        }

    def _has_resources(self) -> bool:
        entry = self._replica.memdb.tree.find(b"ha/resources.cfg")
        return entry is not None and bool(entry.data.strip())

    def _update(self) -> None:
        now_s = steady_s()
        own = self._replica.node_name
        nodes = self._components.status.node.status.membership.nodes
        names = {int(node.node_id): node.name for node in nodes} or {0: own}
        names.setdefault(self._replica.node_id or 0, own)  # it may have been removed from the list
        previous, self._renewals = self._renewals, {}
        for node in set(names.values()):
            path = f"priv/lock/ha_agent_{node}_lock".encode()
            lock = self._replica.memdb.tree.find(path)
            # The manager takes the agent lock of a node that it has fenced. That is no renewal.
            if lock is None or names.get(lock.writer) != node:
                continue
            renewal = previous.get(path)
            if renewal is None:  # only the mtime tells its age
                age_s = max(0.0, time.time() - lock.mtime)
                renewal = _Renewal(node, lock.mtime, now_s - age_s, is_logged=age_s >= HA_LATE_S)
            elif renewal.mtime != lock.mtime:
                if node == own and now_s - renewal.seen_s <= LOCK_LIFETIME_S:
                    self._own_gaps.append((now_s, now_s - renewal.seen_s))
                renewal = _Renewal(node, lock.mtime, now_s)
            elif now_s - renewal.seen_s >= HA_LATE_S and not renewal.is_logged:
                renewal.is_logged = True
                self._log_late(renewal, lock.writer)
            self._renewals[path] = renewal
        while self._own_gaps and now_s - self._own_gaps[0][0] > GAPS_KEPT_S:
            self._own_gaps.popleft()

    def _log_late(self, renewal: _Renewal, node_id: int) -> None:
        """Log a late renewal on its own node, and on one other that has quorum."""
        replica = self._replica
        members = {member.node_id for member in replica.members}
        is_witness = replica.node_id == min(members - {node_id}, default=-1)
        if renewal.node == replica.node_name:
            state = "it has quorum" if replica.is_quorate_and_ready else "it has no quorum"
        elif not (is_witness and replica.is_quorate_and_ready):
            return
        elif node_id not in replica.monitor.ring:
            state = "corosync does not reach it"
        else:
            state = f"corosync reaches it, {'with' if node_id in members else 'without'} its pmxcfs"
        moment = time.strftime("%H:%M:%S UTC", time.gmtime(renewal.mtime))
        text = (
            f"{renewal.node} has not renewed its HA lock since {moment}, and is reset "
            f"{HA_RESET_S} s after that; {state}"
        )
        log.warning(text)
        warn_cluster(self._components.status, text.encode())
