"""What was committed, for those who follow the changes of this node.

They run as ordinary Python, which takes longer than the change itself after a pause. So they hear
of it a moment later, when nobody waits for this node any more.
"""

from collections.abc import Callable, Sequence
from typing import Final

from pmxcfs.loop.event_loop import PlainCalls, plain_calls
from pmxcfs.replication.events import Commit, Effect

KEPT_S: Final = 0.02

KEPT_MAX: Final = 64
"""How many commits are passed on at once. More would be a pause for whoever comes next."""

Timed = tuple[Commit, float]
"""A commit, and when this node applied it, in UNIX seconds."""


class Commits:
    """Keeps commits for a moment, then passes them on; ``clock`` returns UNIX seconds.

    Attributes:
        take: gets the commits; it must not block.
        are_followed: whether anybody wants to hear of them.
        are_urgent: whether to pass them on at once, as long as the tree is what they made of it.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.are_followed = self.are_urgent = False
        self.take: Callable[[list[Timed]], None] = lambda commits: None
        self._clock = clock
        self._kept: list[Timed] = []
        self._is_timed = False
        self._loop: PlainCalls | None = None

    def put(self, effects: Sequence[Effect]) -> None:
        """Take what the driver has performed."""
        if not self.are_followed:
            return
        now_s = self._clock()
        self._kept += [(effect, now_s) for effect in effects if isinstance(effect, Commit)]
        if self.are_urgent or len(self._kept) >= KEPT_MAX:
            self.pass_on()
        elif not self._is_timed:
            self._is_timed = True
            self._loop = self._loop or plain_calls()
            self._loop.call_later(KEPT_S, self._on_time)

    def pass_on(self) -> None:
        """Pass on what is kept."""
        kept, self._kept = self._kept, []
        if kept:
            self.take(kept)

    def _on_time(self) -> None:
        self._is_timed = False
        self.pass_on()
