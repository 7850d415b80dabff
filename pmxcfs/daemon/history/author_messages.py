"""Sends and receives the corosync messages that say which program and user made each change.

The C daemon's messages have no field for an author, so these have a separate process group.

Each message wakes all daemons, and keeps corosync's token rotating, which costs about as much as
the change itself. So one message covers many changes. A receiver needs the authors in time to
combine writes into one revision, but a replacement is a revision by itself, so its author can wait.

Source: docs/formats.md, "Authors".
"""

import json
from collections import deque
from collections.abc import Callable, Sequence
from time import monotonic
from typing import Final

import trio

from pmxcfs.core.history.access_log import REQUEST_S_MAX, web_user
from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import Change
from pmxcfs.core.tree.paths import STATE_NAMES
from pmxcfs.daemon.history.author_tracker import Caller
from pmxcfs.daemon.history.coalescing import AppliedCommit, Key
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Delivered,
    Disconnected,
    GroupEvent,
)

log = get_logger("main")

AUTHORS_GROUP: Final = b"pmxcfs_authors_v1\0"

PROMPT_DELAY_S: Final = 0.05
DELAY_S: Final = 0.5
"""How long an announcement waits for further changes: briefly, unless all are replacements."""

ARRIVAL_S: Final = DELAY_S + 0.1
"""By when the author of another node's change has normally arrived."""

REPEATED_MAX: Final = 4
"""How many of its last messages a node sends again when a member joins, as after a partition."""

GUESS_S_MAX: Final = 30.0
"""How long a guess of the web interface's user may wait for the disk."""

Attribution = tuple[Author, list[Key]]
"""An author, and the ids of the changes that this author has made."""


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
        self._last_messages: deque[bytes] = deque(maxlen=REPEATED_MAX)
        self._nodes: set[int] = set()
        self._expected: dict[int, tuple[Key, float]] = {}  # each node's last change, and a deadline
        self._heard: dict[int, set[Key]] = {}  # the changes in each node's last message

    def add(self, commit: AppliedCommit, caller: Caller) -> None:
        """Remember which local process requested a commit, to tell the other nodes later."""
        if is_announced(commit.changes):
            self._unannounced.setdefault(caller, []).append(commit.key)

    def expect(self, commit: AppliedCommit) -> None:
        """Note another node's commit, whose author ``wait_for_others`` should await."""
        node = commit.key[0]
        if node in self._nodes and is_announced(commit.changes):
            self._expected[node] = commit.key, monotonic() + ARRIVAL_S
            if commit.key in self._heard.get(node, ()):
                del self._expected[node]

    async def wait_for_others(self) -> None:
        """Wait until the other nodes have announced their latest changes, or should have."""
        for node, expected in list(self._expected.items()):
            while self._expected.get(node) is expected and monotonic() < expected[1]:  # noqa: ASYNC110
                await trio.sleep(0.01)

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
                self._receive(event.sender.node_id, event.data)
            elif isinstance(event, ConfigurationChange):
                nodes: set[int] = {member.node_id for member in event.members}
                if len(nodes) > 1 and not nodes <= self._nodes:
                    for message in self._last_messages:
                        self.multicast(message)
                self._nodes = nodes
            elif isinstance(event, Disconnected):
                self._nodes = set()

    def _receive(self, node: int, message: bytes) -> None:
        try:
            attributions = decode(node, message)
        except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
            log.debug(
                "ignored a malformed corosync message about the author of a change", sender=node
            )
            return
        for attribution in attributions:
            self._record(attribution)
        heard = self._heard[node] = {key for _, keys in attributions for key in keys}
        if node in self._expected and self._expected[node][0] in heard:
            del self._expected[node]

    def _send(self, attributions: list[Attribution]) -> None:
        for attribution in attributions:
            self._record(attribution)
        if attributions:
            encoded = [[author, [key[1:] for key in keys]] for author, keys in attributions]
            message = json.dumps({"authors": encoded}, separators=(",", ":")).encode()
            self._last_messages.append(message)
            self.multicast(message)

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


def is_announced(changes: Sequence[Change]) -> bool:
    """Whether the author of a commit is announced. That of HA's status is not."""
    entry = (changes[0].after or changes[0].before) if changes else None
    return entry is not None and not entry.name.startswith(STATE_NAMES)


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
