"""Keeps a daemon read-only after it gains quorum, until it has met all daemons in the ring.

corosync's quorum counts hosts, not daemons. While the daemons of all hosts are restarted, each is
alone in a quorate ring for a moment. If they accepted changes then, all but one would lose them
when they meet. So a daemon that has just started, or has just regained quorum, first waits for the
others. A daemon that is writable never waits again while it has quorum, and no votes are counted.

Source: docs/protocol/replication.md, "Arriving".
"""

from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.ids import NodeId
from pmxcfs.log import get_logger

log = get_logger("dcdb")

LOOK_AROUND_S_MAX: Final = 10.0
"""How long a daemon waits for the others. One that is broken must not stop the cluster."""


class Arrival:
    """Decides when a daemon that has quorum may accept changes.

    Attributes:
        is_complete: whether it may accept changes now.
        awaited: the nodes whose daemons it still waits for; none if it waits for quorum.
        waited_s: how long it has waited for them.
    """

    def __init__(self, *, is_complete: bool) -> None:
        self.is_complete = is_complete
        self.awaited: AbstractSet[NodeId] = frozenset()
        self.waited_s = 0.0

    def pass_time(self, passed_s: float) -> None:
        """Add to the time that we have waited. The next call of ``follow`` acts on it."""
        if self.awaited:
            self.waited_s += passed_s

    def follow(self, missing: AbstractSet[NodeId], *, is_quorate: bool) -> None:
        """Process corosync's quorum, and the nodes of its ring that are not in sync with us."""
        if not is_quorate:
            self.is_complete, self.awaited, self.waited_s = False, frozenset(), 0.0
        elif self.is_complete:
            return
        elif missing and self.waited_s < LOOK_AROUND_S_MAX:
            self.awaited = missing
        else:
            if missing:
                log.warning(
                    "accepting changes without having met the daemons of all hosts in the ring: "
                    "if those have newer changes, one side will have to be merged",
                    missing=sorted(missing),
                    waited_s=round(self.waited_s),
                )
            self.is_complete, self.awaited = True, frozenset()
