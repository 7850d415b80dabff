"""Takes a daemon that is far behind out of the tree group, so that the others do not wait for it.

A daemon with too little CPU time still feeds systemd's watchdog, but only sees a membership change
after all earlier messages. Until then no node can make a change. So when unread messages are left
over, the daemon sends itself a PROBE. If that does not arrive in time, the daemon leaves, drops its
backlog, and copies the tree after rejoining.

It only leaves if a *witness* stays: a member that has all of those messages. The backlog also hides
who is still in the tree group, so witnesses are looked up in the status group.

Source: docs/protocol/replication.md, "A member that is far behind".
"""

from collections.abc import Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

from pmxcfs.corosync.group_member import CpgGroup
from pmxcfs.errors import OperationError
from pmxcfs.ids import Member
from pmxcfs.log import get_logger
from pmxcfs.node.announcements import announce, announcements
from pmxcfs.node.driver import Driver
from pmxcfs.node.status_driver import StatusDriver
from pmxcfs.node.timer import now_s
from pmxcfs.replication import wire
from pmxcfs.replication.core import Mode
from pmxcfs.replication.events import Delivered, Disconnected, GroupEvent, SendFailed
from pmxcfs.replication.tree_group import TREE_PROTOCOL_VERSION

log = get_logger("dcdb")

LAG_KEY: Final = b"kv/pmxcfs-lag"

CHECK_PERIOD_S: Final = 1.0

STEP_S_MAX: Final = 3.0
"""The most that one check adds to the lag. A daemon that was only suspended catches up at once."""

ANNOUNCED_LAG_S: Final = 2.0
"""From this lag on, the others are told not to rely on this node as their witness."""

LAG_S_MAX: Final = 8.0
"""The others wait for up to twice as long: a probe can just make it, and the next one fail."""


class LagWatch:
    """Measures how far behind this daemon is in the tree group, and leaves if that is too far."""

    def __init__(
        self, driver: Driver, status: StatusDriver, tree_group: CpgGroup, status_group: CpgGroup
    ) -> None:
        self._driver = driver
        self._status = status
        self._tree_group = tree_group
        self._status_group = status_group
        self._checked_s = 0.0
        self._probe: bytes | None = None
        self._lag_s = 0.0
        self._is_announced = self._has_warned = False
        # The status group as it was when this daemon was last known to be up to date.
        self._peers: dict[Member, float] | None = None
        self._peers_at_probe: dict[Member, float] = {}
        self._lagging_peers: set[str] = set()
        driver.replica.monitor.is_behind = lambda: self._lag_s > 0 and tree_group.has_unread

    def feed(self, events: Sequence[GroupEvent]) -> None:
        """Pass a batch of the tree group's events to the driver, and check the lag."""
        self._driver.feed(events)
        if self._peers is not None:
            for event in events:
                if isinstance(event, Disconnected) or (
                    isinstance(event, SendFailed) and event.data == self._probe
                ):
                    self._restart(None)
                elif isinstance(event, Delivered) and event.data == self._probe:
                    self._restart(self._peers_at_probe)
        time_s = monotonic()
        if time_s - self._checked_s >= CHECK_PERIOD_S:
            passed_s, self._checked_s = time_s - self._checked_s, time_s
            self._check(min(passed_s, STEP_S_MAX))

    def _check(self, passed_s: float) -> None:
        replica = self._driver.replica
        if not self._tree_group.has_unread or replica.mode.is_error:
            self._restart(None)
        elif self._peers is None:  # it may be a coincidence
            self._peers = self._status_group.members
        elif self._probe is None:
            self._send_probe()
        else:
            self._lag_s += passed_s
            self._lagging_peers.update(announcements(replica, self._status, LAG_KEY))
            self._announce(is_behind=self._lag_s >= ANNOUNCED_LAG_S)
            if self._lag_s >= LAG_S_MAX:
                self._leave_if_safe(self._peers)

    def _send_probe(self) -> None:
        me = self._driver.replica.application.me
        # Behind a long queue of this node's own messages, the probe would measure the network.
        if me is not None and not self._tree_group.traffic.waiting:
            payload = f"{me.node_id} {self._checked_s}".encode()
            kind = wire.MessageType.PROBE
            self._probe = wire.encode_extension(kind, TREE_PROTOCOL_VERSION, now_s(), payload)
            self._peers_at_probe = self._status_group.members
            self._tree_group.multicast(self._probe)

    def _leave_if_safe(self, peers: dict[Member, float]) -> None:
        replica, present = self._driver.replica, self._status_group.members
        if replica.mode is Mode.UPDATE and present == peers:
            return  # nobody is waiting, and the next copy of the tree would take just as long
        nodes = self._status.node.status.membership.nodes
        lagging = {node.node_id for node in nodes if node.name in self._lagging_peers}
        if any(
            member != replica.application.me
            and member.node_id not in lagging
            and member in peers
            and present.get(member) == peers[member]  # it has not left and rejoined
            for member in replica.synced_members
        ):
            self._driver.on_far_behind()
        elif not self._has_warned:
            self._has_warned = True
            log.warning(
                "this daemon is far behind, and may block the other nodes: give it more CPU time. "
                "It stays in the group, since no other member is known to have all changes",
                behind_s=round(self._lag_s),
            )

    def _restart(self, peers: dict[Member, float] | None) -> None:
        self._peers, self._probe, self._lag_s, self._has_warned = peers, None, 0.0, False
        if peers is None:
            self._lagging_peers.clear()
        self._announce(is_behind=False)

    def _announce(self, *, is_behind: bool) -> None:
        if is_behind != self._is_announced:
            self._is_announced = is_behind
            with suppress(OperationError):  # this node's values are at their limit
                announce(self._status, LAG_KEY, ["behind"] if is_behind else [])
            self._status.send_pending()
