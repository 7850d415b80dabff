"""Sends and receives the corosync messages that say which program and user made each change.

The C daemon's messages have no field for an author, so these have a separate process group.

Source: docs/formats.md, "Authors".
"""

import json
from collections.abc import Callable, Sequence
from typing import Final

import trio

from pmxcfs.core.history.access_log import REQUEST_S_MAX, web_user
from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.paths import STATE_NAMES
from pmxcfs.daemon.history.author_tracker import Caller
from pmxcfs.daemon.history.coalescing import AppliedCommit, Key
from pmxcfs.daemon.history.recorder import Attribution
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.replication.events import Delivered, GroupEvent

log = get_logger("main")

AUTHORS_GROUP: Final = b"pmxcfs_authors_v1\0"

GUESS_S_MAX: Final = 30.0
"""How long a guess of the web interface's user may wait for the disk."""


class AuthorAnnouncer:
    """Tells the other nodes who made this node's changes, and receives their announcements.

    The callback ``record`` is given each author, local or remote, and must not block.

    Attributes:
        multicast: sends a message to the corosync group ``AUTHORS_GROUP``. It does nothing until
            this node is in a cluster.
    """

    def __init__(self, record: Callable[[Attribution], None]) -> None:
        self.multicast: Callable[[bytes], None] = lambda message: None
        self._record = record
        self._unannounced: dict[Caller, list[Key]] = {}
        self._log_readers = trio.CapacityLimiter(2)

    def add(self, commit: AppliedCommit, caller: Caller) -> None:
        """Remember which local process requested a commit, to tell the other nodes later."""
        entry = (commit.changes[0].after or commit.changes[0].before) if commit.changes else None
        if entry is not None and not entry.name.startswith(STATE_NAMES):
            self._unannounced.setdefault(caller, []).append(commit.key)

    def announce(self) -> bool:
        """Record the authors of local changes, and send them to the other nodes.

        An author whose lookup in /proc is still running stays queued. Return true if no author
        remains queued.
        """
        known = [caller for caller in self._unannounced if caller.is_lookup_done]
        attributions = [(caller.author, self._unannounced.pop(caller)) for caller in known]
        self._send(attributions)
        for attribution in attributions:
            if attribution[0].is_web:
                trio.lowlevel.spawn_system_task(self._announce_web_user, attribution)
        return not self._unannounced

    def receive(self, events: Sequence[GroupEvent]) -> None:
        """Record the authors of changes that are announced in these corosync messages."""
        for event in events:
            if isinstance(event, Delivered):
                try:
                    for attribution in decode(event.sender.node_id, event.data):
                        self._record(attribution)
                except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
                    log.debug(
                        "ignored a malformed corosync message about the author of a change",
                        sender=event.sender.node_id,
                    )

    def _send(self, attributions: list[Attribution]) -> None:
        for attribution in attributions:
            self._record(attribution)
        if attributions:
            encoded = [[author, [key[1:] for key in keys]] for author, keys in attributions]
            self.multicast(json.dumps({"authors": encoded}, separators=(",", ":")).encode())

    async def _announce_web_user(self, attribution: Attribution) -> None:
        """Tell all nodes which web interface user probably made these changes.

        The changes were first announced without a user. This waits until pveproxy has logged the
        request, and then guesses the user from its access log.
        """
        author, keys = attribution
        await trio.sleep(REQUEST_S_MAX)
        guess: str | None = None
        with trio.move_on_after(GUESS_S_MAX):
            guess = await in_thread(
                web_user, keys[-1][2], abandon_on_cancel=True, limiter=self._log_readers
            )
        if guess is not None:
            self._send([(author._replace(guess=guess), keys)])


def decode(sender: int, message: bytes) -> list[Attribution]:
    """Parse a message from node ``sender`` into authors, each with the ids of their changes."""
    attributions: list[Attribution] = []
    for fields, changes in json.loads(message)["authors"]:
        author = Author(*fields[: len(Author._fields)])
        words = author._replace(login=None)
        if not all(isinstance(word, str | None) for word in words):
            raise TypeError("the fields of an author must be strings")
        attributions.append(
            (author, [(sender, int(version), int(time)) for version, time in changes])
        )
    return attributions
