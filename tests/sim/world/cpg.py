"""Simulates corosync's closed process group (CPG): rings are ordered logs, members have cursors.

Each ring has one totally ordered log, which every member reads at its own pace. A multicast is
appended at once, unless corosync is busy (TRY_AGAIN). It is then queued on its node, in order,
while its sender continues to read. When rings are re-formed, nodes that stay together first read
the same prefix of their old log, and beyond it only their own messages. They are then told who
left, and then who joined. A message is only lost for nodes that were separated from its sender, or
if the sender's machine fails.

corosync only sends while it has the token. So once a node sends, all others have received what it
has delivered before. This is only modelled for messages that are sent for that purpose. Any other
message may be lost with all its predecessors, which is worse than real corosync.

Everything is synchronous and deterministic: the caller decides which node reads when.
"""

from collections import deque
from dataclasses import dataclass, field

from pmxcfs.core.ids import Member, NodeId
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered

KEEP_ALL = 1 << 30
"""The value for ``keep`` in ``reform`` with which no ordered message is lost."""


@dataclass(frozen=True, slots=True)
class Joined:
    """A log entry: a process has joined."""

    member: Member


@dataclass(frozen=True, slots=True)
class Left:
    """A log entry: a process has left or died."""

    member: Member


LogEntry = Delivered | Joined | Left
CpgEvent = ConfigurationChange | Delivered


def _node_of(entry):
    return entry.sender.node_id if isinstance(entry, Delivered) else entry.member.node_id


def _replay(view, entries):
    members = set(view)
    for entry in entries:
        match entry:
            case Joined(member):
                members.add(member)
            case Left(member):
                members.discard(member)
    return frozenset(members)


@dataclass(slots=True)
class Ring:
    """A set of connected nodes, and their ordered log since the ring formed."""

    nodes: frozenset[NodeId]
    first_view: frozenset[Member] = frozenset()
    log: list[LogEntry] = field(default_factory=list)
    received: int = 0  # the number of entries that all nodes have received, read or not


@dataclass(slots=True)
class _Process:
    """One member's position in its ring's log, and its unread events from older rings."""

    member: Member
    view: frozenset[Member]
    cursor: int
    inbox: deque[CpgEvent] = field(default_factory=deque)
    # Queued while corosync was busy.
    waiting: deque[tuple[bytes, bool]] = field(default_factory=deque)
    is_leaving: bool = False
    has_left: bool = False


class SimulatedCpg:
    """One group on several nodes, with at most one process of it per node."""

    def __init__(self):
        self.rings = {}
        self._process_on = {}
        self._busy = set()
        self._read_on = {}  # the log positions of processes that have exited

    @property
    def nodes(self):
        """The nodes whose corosync runs, in order."""
        return tuple(sorted(self.rings))

    def ring_of(self, node_id):
        """The nodes in the same ring as ``node_id``; empty when its corosync does not run."""
        ring = self.rings.get(node_id)
        return frozenset() if ring is None else ring.nodes

    def start_node(self, node_id):
        """Start corosync on a node, in a ring of its own until the next reform."""
        assert node_id not in self.rings, f"corosync runs on node {node_id} already"
        self.rings[node_id] = Ring(frozenset([node_id]))

    def stop_node(self, node_id):
        """Stop corosync on a node; the others notice at the next reform without it."""
        del self.rings[node_id]
        self._process_on.pop(node_id, None)
        self._read_on.pop(node_id, None)
        self._busy.discard(node_id)

    def join(self, member):
        """Let a process join the group."""
        ring = self.rings[member.node_id]
        assert self._process_on.get(member.node_id) is None, f"{member} has not left yet"
        view = _replay(ring.first_view, ring.log)
        self._process_on[member.node_id] = _Process(member, view, cursor=len(ring.log))
        ring.log.append(Joined(member))

    def leave(self, member):
        """Remove a process from the group. It still receives the events up to its own leave."""
        process = self._process_on[member.node_id]
        if not process.is_leaving:
            process.is_leaving = True
            process.waiting.clear()
            self.rings[member.node_id].log.append(Left(member))

    def announce_again(self, member):
        """Repeat the notification that a member has joined, as corosync may when rings merge."""
        process = self._process_on.get(member.node_id)
        if process is not None and process.member == member and not process.is_leaving:
            self.rings[member.node_id].log.append(Joined(member))

    def kill(self, member):
        """Kill a process. The others are notified, and its sent messages are still delivered."""
        process = self._process_on.get(member.node_id)
        if process is None or process.member != member:
            return
        self.leave(member)
        self._forget(process)

    def multicast(self, sender, data, *, proves_token=False):
        """Send to all members. If the sender has not joined, drop the message and return false."""
        process = self._process_on.get(sender.node_id)
        if process is None or process.member != sender or process.is_leaving:
            return False
        process.waiting.append((data, proves_token))
        if sender.node_id not in self._busy:
            self._send_waiting(process)
        return True

    def set_busy(self, node_id, *, is_busy):
        """Make a node's corosync refuse messages, or accept them again and send the queued ones."""
        process = self._process_on.get(node_id)
        if is_busy and node_id in self.rings:
            self._busy.add(node_id)
            return
        self._busy.discard(node_id)
        if process is not None:
            self._send_waiting(process)

    def is_busy(self, node_id):
        """Whether a node's corosync takes no messages at the moment."""
        return node_id in self._busy

    def has_unread(self, node_id):
        """Whether ``deliver`` would return an event."""
        process = self._process_on.get(node_id)
        if process is None:
            return False
        return bool(process.inbox) or process.cursor < len(self.rings[node_id].log)

    def deliver(self, node_id):
        """Return the next event for the process on this node, or None."""
        process = self._process_on.get(node_id)
        if process is None:
            return None
        if not process.inbox:
            self._read(process, self.rings[node_id].log, limit=1)
        event = process.inbox.popleft() if process.inbox else None
        if process.has_left and not process.inbox:
            self._forget(process)
        return event

    def reform(self, rings, keep=KEEP_ALL):
        """Form these rings out of the old ones.

        Args:
            rings: the new rings, disjoint; every node named must run. Nodes not named keep theirs.
            keep: how many log entries are recovered that no remaining member has read yet.
        """
        plans = [(frozenset(nodes), self._groups(nodes)) for nodes in rings]
        for nodes, groups in plans:
            views = {group: self._close(group, keep) for group in groups}
            members = _members_on_own_nodes(views)
            ring = Ring(nodes, members)
            for group, view in views.items():
                self._open(ring, group, view)

    def _groups(self, nodes):
        """Split the nodes of a new ring by the ring they come from, the lowest node first."""
        groups = {}
        for node_id in sorted(nodes):
            groups.setdefault(id(self.rings[node_id]), set()).add(node_id)
        return [frozenset(group) for group in groups.values()]

    def _close(self, group, keep):
        """Let the group's processes read the same end of their old ring; return their last view."""
        ring = self.rings[min(group)]
        processes = self._processes(group)
        gone = [self._read_on.pop(node_id, 0) for node_id in group]
        read = max([process.cursor for process in processes] + gone)
        cut = max(read + keep, ring.received, _place_behind_last_change(ring.log))
        agreed = ring.log[:cut] + [entry for entry in ring.log[cut:] if _node_of(entry) in group]
        for process in processes:
            self._read(process, agreed)
        return _replay(ring.first_view, agreed)

    def _open(self, ring, group, view):
        """Move a group into its new ring and tell its processes who left and who joined."""
        for node_id in group:
            self.rings[node_id] = ring
        staying = frozenset(member for member in view if member.node_id in group)
        for process in self._processes(group):
            process.cursor = 0
            if process.has_left:
                continue
            if view != staying:
                process.inbox.append(_change(staying, left=view - staying))
            if ring.first_view != staying:
                process.inbox.append(_change(ring.first_view, joined=ring.first_view - staying))
            process.view = ring.first_view

    def _send_waiting(self, process):
        ring = self.rings[process.member.node_id]
        while process.waiting:
            data, proves_token = process.waiting.popleft()
            if proves_token:
                ring.received = max(ring.received, process.cursor)
            ring.log.append(Delivered(process.member, data))

    def _forget(self, process):
        node_id = process.member.node_id
        self._read_on[node_id] = max(process.cursor, self._read_on.get(node_id, 0))
        del self._process_on[node_id]

    def _processes(self, group):
        return [
            self._process_on[node_id] for node_id in sorted(group) if node_id in self._process_on
        ]

    def _read(self, process, log, limit=KEEP_ALL):
        """Move entries of the log into the process's inbox, up to its own leave."""
        for entry in log[process.cursor : process.cursor + limit]:
            process.cursor += 1
            if process.has_left:
                continue
            before = process.view
            process.view = _replay(before, [entry])
            match entry:
                case Joined(member):
                    process.inbox.append(_change(process.view, joined=[member]))
                case Left(member):
                    process.has_left = member == process.member
                    if member in before:
                        process.inbox.append(_change(process.view, left=[member]))
                case Delivered():
                    process.inbox.append(entry)


def _place_behind_last_change(log):
    """Return the log position before which no entry is ever lost.

    Real corosync has no such limit. With it, separated members agree on all membership changes
    before the last one, so that the same contract tests apply to both.
    """
    places = [place for place, entry in enumerate(log) if not isinstance(entry, Delivered)]
    return places[-1] + 1 if places else 0


def _members_on_own_nodes(views):
    return frozenset(
        member for group, view in views.items() for member in view if member.node_id in group
    )


def _change(members, left=(), joined=()):
    return ConfigurationChange(tuple(sorted(members)), tuple(sorted(left)), tuple(sorted(joined)))
