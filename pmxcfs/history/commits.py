"""What was committed, for those who follow the changes of this node.

They run as ordinary Python, which takes longer than the change itself after a pause. So they hear
of it a moment later, when nobody waits for this node any more.
"""

from collections.abc import Callable, Sequence

from pmxcfs.process.event_loop import PlainCalls, plain_calls
from pmxcfs.replication.events import Effect

KEPT_S = 0.02

KEPT_MAX = 64
"""How many effects are passed on at once. More would be a pause for whoever comes next."""


class Commits:
    """Keeps performed effects for a moment, then passes them on.

    Args:
        clock: returns UNIX seconds.

    Attributes:
        take: gets them, with their time; it must not block.
        are_followed: whether anybody wants to hear of them.
        are_urgent: whether to pass them on at once, as long as the tree is what they made of it.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self.are_followed = self.are_urgent = False
        self._clock = clock
        self.take: Callable[[Sequence[Effect], int], None] = lambda effects, time_s: None
        self._kept: list[Effect] = []
        self._time_s = 0
        self._is_timed = False
        self._loop: PlainCalls | None = None

    def put(self, effects: Sequence[Effect]) -> None:
        """Take what the driver has performed."""
        if not self.are_followed:
            return
        now_s = self._clock()
        if now_s != self._time_s:
            self.pass_on()
            self._time_s = now_s
        self._kept += effects
        if self.are_urgent or len(self._kept) >= KEPT_MAX:
            self.pass_on()
        elif not self._is_timed:
            self._is_timed = True
            if self._loop is None:
                self._loop = plain_calls()
            self._loop.call_later(KEPT_S, self._on_time)

    def pass_on(self) -> None:
        """Pass on what is kept."""
        kept, self._kept = self._kept, []
        if kept:
            self.take(kept, self._time_s)

    def _on_time(self) -> None:
        self._is_timed = False
        self.pass_on()
