"""Keeps a daemon read-only after it gains quorum, until its /etc/pve is known to be current.

corosync's quorum counts hosts, not daemons. While the daemons of all hosts are restarted, each is
alone in its process group for a moment, although corosync has quorum. If they accepted changes
then, all but one would lose those changes in the next synchronisation. So a daemon that has just
started, or has just regained quorum, first waits until it is in sync with the daemons of all hosts
that corosync can reach (the ring), or with one daemon that is writable. A writable daemon never
waits again while it has quorum.

A waiting daemon announces this with a WAITING message. A member that has not sent one counts as
writable. That also fits the C daemon, which never waits and never sends WAITING.

Changes are refused rather than queued during the wait, because a queued ``create`` blocks all
listings of its directory, and a queued ``rmdir`` leaves its lock held.

Source: docs/formats.md, "Startup wait".
"""

from collections.abc import Collection
from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.core.ids import Member, NodeId
from pmxcfs.core.log import get_logger

log = get_logger("dcdb")

STARTUP_WAIT_S_MAX: Final = 10.0
"""The timeout of the startup wait, so that one broken daemon cannot keep all others read-only."""


class StartupWait:
    """Decides when a daemon that has quorum may accept changes.

    Attributes:
        is_complete: whether the wait is over, so that this daemon may accept changes.
        awaited: the nodes whose daemons this one still waits for; empty while there is no quorum.
        waited_s: how long this daemon has waited for those nodes.
        waiting_members: the members that have announced that they are waiting.
    """

    def __init__(self) -> None:
        self.is_complete = False
        self.awaited: AbstractSet[NodeId] = frozenset()
        self.waited_s = 0.0
        self.waiting_members: set[Member] = set()
        self._has_been_writable = False

    def note_joining(self) -> None:
        """Restart the startup wait, in which the daemon is read-only until it has synchronised.

        Call this when the daemon joins the group. It does nothing if the daemon has already been
        both writable and in sync since it last gained quorum.
        """
        if not self._has_been_writable:
            # Time outside the group must not count as waiting: no synchronisation was possible.
            self.is_complete = False
            self.waited_s = 0.0

    def note_in_sync(self) -> None:
        """Record that this daemon is in sync with the group, even if it is the only member.

        If the startup wait is already over, this call prevents it from being repeated when the
        daemon rejoins the group.
        """
        # The wait can also time out while the daemon is not in sync. That does not count as having
        # been writable.
        self._has_been_writable = self.is_complete

    def pass_time(self, passed_s: float) -> None:
        """Add to the elapsed waiting time. The next call of ``update`` checks the timeout."""
        if self.awaited:
            self.waited_s += passed_s

    def receive(self, member: Member, *, is_waiting: bool) -> None:
        """Record whether another member is still read-only, as its WAITING message announces."""
        if is_waiting:
            self.waiting_members.add(member)
        else:
            self.waiting_members.discard(member)

    def update(
        self, absent: AbstractSet[NodeId], peers: Collection[Member], *, is_quorate: bool
    ) -> None:
        """Re-evaluate after an event whether this daemon may accept changes.

        Args:
            absent: the nodes that corosync can reach, but whose daemons are not running or not yet
                in sync with this one.
            peers: all other group members; empty while this daemon is not in sync.
            is_quorate: whether corosync has quorum.
        """
        if not is_quorate:
            self.is_complete, self.awaited, self.waited_s = False, frozenset(), 0.0
            self._has_been_writable = False
            return
        if self.is_complete:
            return
        # No votes are counted: one writable peer is enough.
        has_writable_peer = not self.waiting_members.issuperset(peers)
        if absent and not has_writable_peer:
            if self.waited_s < STARTUP_WAIT_S_MAX:
                self.awaited = absent
                return
            log.warning(
                "timed out waiting to synchronise with all reachable nodes: accepting changes "
                "anyway. If the missing nodes have newer changes, the copies of /etc/pve will "
                "diverge and will have to be merged",
                missing=sorted(absent),
                waited_s=round(self.waited_s),
            )
        self.is_complete, self.awaited = True, frozenset()
