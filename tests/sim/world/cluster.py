"""A cluster of simulated nodes, with a method for each action and fault."""

import math
from errno import errorcode

from pmxcfs.core.ids import NodeId
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.daemon.replication.monitor import QUORUM_WAIT_S_MAX
from tests.sim.checkers.checker import ViolationError
from tests.sim.checkers.combined import Checkers
from tests.sim.world.actions import VERBS
from tests.sim.world.cpg import KEEP_ALL, SimulatedCpg
from tests.sim.world.node import Node, ProcessDied, Request

FIRST_MOMENT_S = 1_700_000_000
SETTLING_ROUNDS_MAX = 100


class World:
    """Nodes 1 to ``node_count``, their network and their clocks.

    Each method is one action, which is complete when the method returns. A process that reaches a
    crash point dies within that method. Actions on a process that is not running are ignored.

    Attributes:
        verbs: maps the first word of a transcript line to a method.
    """

    verbs = VERBS

    def __init__(self, node_count=3, only=None):
        self.now_s = FIRST_MOMENT_S
        self.cpg = SimulatedCpg()
        self.checkers = Checkers(node_count, lambda: self.now_s, only)
        self.last_request = {}
        ids = [NodeId(number) for number in range(1, node_count + 1)]
        self._skew_s = dict.fromkeys(ids, 0)
        self.sides = [frozenset(ids)]
        self.nodes = {node_id: self._new_node(node_id) for node_id in ids}
        for node_id in ids:
            self.restart(node_id)
        self.settle()

    # Actions on nodes and their network.

    def deliver(self, node_id, count=1):
        """Let a node read up to ``count`` of the group's events in one batch."""
        self._let(node_id, lambda node: node.read(count))

    def tell_quorum(self, node_id, is_quorate):
        """Send a node a quorum notification, which may be wrong. ``settle`` corrects it."""
        self._let(node_id, lambda node: node.tell_quorum(is_quorate))

    def rejoin(self, node_id):
        """Let a process that left the group, or lost it, join again."""
        if self.may_rejoin(node_id):
            self._let(node_id, lambda node: node.join())

    def partition(self, sides, keep=KEEP_ALL):
        """Partition the network, or heal it. Every node must be on one side."""
        assert sorted(node for side in sides for node in side) == sorted(self.nodes), sides
        self.sides = [frozenset(side) for side in sides if side]
        self._form_rings(keep)

    def isolate(self, node_id, keep=KEEP_ALL):
        """Isolate one node from the others."""
        self.partition([*(side - {node_id} for side in self.sides), {node_id}], keep)

    def mute(self, node_id):
        """Deliver a node's pending messages only to itself, and then isolate it."""
        self.be_busy(node_id)
        self.deliver(node_id, KEEP_ALL)
        self.isolate(node_id, keep=0)
        self.be_free(node_id)

    def heal(self, keep=KEEP_ALL):
        """Reconnect all nodes."""
        self.partition([self.nodes.keys()], keep)

    def kill(self, node_id):
        """Kill the process; the machine and its corosync go on."""
        node = self.nodes[node_id]
        if node.process is not None:
            self.cpg.kill(node.process.member)
            node.stop()

    def stop(self, node_id):
        """Stop the process cleanly; the machine and its corosync go on."""
        self._let(node_id, Node.shut_down)
        self.kill(node_id)

    def crash(self, node_id, keep=KEEP_ALL):
        """Cut the machine's power. Committed changes survive."""
        if self.nodes[node_id].process is not None:
            self.nodes[node_id].stop()
        self._stop_corosync(node_id, keep)

    def restart(self, node_id, keep=KEEP_ALL):
        """Start the machine if it is off, and the process, under a new pid."""
        self.reconnect(node_id, keep)
        if self.nodes[node_id].process is None:
            self.nodes[node_id].start()
            self._let(node_id, lambda node: node.learn_names(self.nodes))
            self._let(node_id, Node.learn_ring)
            self._let(node_id, lambda node: node.running.driver.publish_corosync_conf())
            self._let(node_id, lambda node: node.join())

    def disconnect(self, node_id, keep=KEEP_ALL):
        """Kill a node's corosync while its daemon keeps running."""
        self._stop_corosync(node_id, keep)
        self._let(node_id, lambda node: node.lose_group())

    def reconnect(self, node_id, keep=KEEP_ALL):
        """Start a node's corosync again; the process has to join by itself."""
        if node_id not in self.cpg.nodes:
            self.cpg.start_node(node_id)
            self._form_rings(keep)

    def doom(self, node_id, point):
        """Make the process crash when it next reaches this crash point."""
        self.nodes[node_id].crash_point = point

    def announce_again(self, node_id):
        """Repeat the notification that a node's process has joined."""
        process = self.nodes[node_id].process
        if process is not None and process.is_joined:
            self.cpg.announce_again(process.member)

    def be_busy(self, node_id):
        """Make a node's corosync refuse messages (TRY_AGAIN), until ``be_free`` or ``settle``."""
        self.cpg.set_busy(node_id, is_busy=True)

    def be_free(self, node_id):
        """Make a node's corosync accept messages again, including the queued ones."""
        self.cpg.set_busy(node_id, is_busy=False)

    def refuse_sends(self, node_id, how_many):
        """Let the group refuse the next multicasts of a node."""
        self.nodes[node_id].refused_sends = how_many

    def set_disk(self, node_id, fault):
        """Make a node's disk busy, broken or healthy. ``settle`` makes it healthy."""
        self.nodes[node_id].disk_fault = fault

    def retry_disk(self, node_id):
        """Make a daemon retry a disk that has refused a commit."""
        self._let(node_id, Node.retry_disk)

    def lose_patience(self, node_id):
        """Make a daemon's wait for its disk time out."""
        self._let(node_id, Node.lose_patience)

    def wipe(self, node_id):
        """Erase the disk of a node whose process is not running."""
        assert self.nodes[node_id].process is None, f"node {node_id} runs"
        start_count = self.nodes[node_id].start_count
        self.nodes[node_id] = self._new_node(node_id)
        # Simulated time stands still. With a reused pid, two synchronisations would get one id.
        self.nodes[node_id].start_count = start_count
        self.checkers.on_wiped(node_id)

    def verify(self, node_id):
        """Let a node's hourly timer fire."""
        self._let(node_id, Node.verify)

    def tick(self, seconds):
        """Advance the time on all nodes."""
        self.now_s += seconds
        for node_id in self.nodes:
            self._pass_time(node_id, seconds)

    def skew(self, node_id, seconds):
        """Set how far a node's clock is ahead of the others'."""
        self._skew_s[node_id] = seconds

    # Requests of local callers. Paths are absolute, as seen in the mount.

    def write(self, node_id, path, text):
        """Replace a file's content; make the file first if this node does not have it.

        A semicolon stands for the end of a line.
        """
        name, data = _relative(path), text.replace(";", "\n").encode()
        process = self.nodes[node_id].process
        if process is not None and process.replica.memdb.tree.find(name) is None:
            self.ask(node_id, Create(name))
        self.ask(node_id, Write(name, 0, data, truncate=True))

    def mkdir(self, node_id, path):
        """Make a directory."""
        self.ask(node_id, Mkdir(_relative(path)))

    def delete(self, node_id, path):
        """Remove a file or an empty directory."""
        self.ask(node_id, Delete(_relative(path)))

    def rename(self, node_id, path, target):
        """Move a file or an empty directory."""
        self.ask(node_id, Rename(_relative(path), _relative(target)))

    def touch(self, node_id, path, mtime):
        """Set a modification time; 0 on a lock asks for its release."""
        self.ask(node_id, SetMtime(_relative(path), mtime))

    def ask(self, node_id, operation):
        """Start an operation on a node."""
        request = Request(node_id, operation)
        if self.nodes[node_id].process is not None:
            self.last_request[node_id] = request
            self.checkers.on_begun(request)
            self._let(node_id, lambda node: node.begin(request))

    # Inspection.

    def rings(self):
        """The nodes whose daemon and corosync are running, grouped by ring."""
        by_ring = {}
        for node_id in self.cpg.nodes:
            if self.nodes[node_id].process is not None:
                ring = by_ring.setdefault(self.cpg.ring_of(node_id), [])
                ring.append(self.nodes[node_id])
        return list(by_ring.values())

    def is_quorate(self, node_id):
        """Whether a node really has quorum, regardless of its last notification."""
        return 2 * len(self.cpg.ring_of(node_id)) > len(self.nodes)

    def may_rejoin(self, node_id):
        """Whether a process is out of the group and may come back."""
        process = self.nodes[node_id].process
        if process is None or process.is_joined or process.is_gone_for_good:
            return False
        return node_id in self.cpg.nodes

    def text(self, node_id, path):
        """Return a file's content on a node, None if there is no such file."""
        entry = self.nodes[node_id].running.replica.memdb.tree.find(_relative(path))
        return None if entry is None else entry.data.decode().replace("\n", ";")

    def expect(self, node_id, path, text):
        """Check a file's content; ``-`` for no such file."""
        found = self.text(node_id, path)
        expected = None if text == "-" else text
        assert found == expected, f"node {node_id} has {found!r} at {path}, not {expected!r}"

    def answered(self, node_id, text):
        """Check the result of a node's last request."""
        result = self.last_request[node_id].result
        found = "waiting" if result is None else errorcode[-result] if result < 0 else str(result)
        assert found == text, f"node {node_id} was answered {found}, not {text}"

    # Settling.

    def settle(self):
        """Deliver all messages, correct all quorum notifications, and check all invariants."""
        for _ in range(SETTLING_ROUNDS_MAX):
            busy = [node_id for node_id in self.nodes if self._settle_node(node_id)]
            if not busy:
                break
        else:
            raise ViolationError(Checkers, f"nodes {busy} do not settle")
        self.checkers.on_settled(self.rings())

    def _settle_node(self, node_id):
        """Perform a node's pending work; return whether there was any."""
        node = self.nodes[node_id]
        is_busy = self.cpg.is_busy(node_id)
        self.be_free(node_id)
        if node.disk_fault:
            self.set_disk(node_id, None)
            is_busy = True
        if node.process and node.is_in_trouble():
            self.retry_disk(node_id)
            is_busy = True
        if node.process and node.process.quorum_news != self.is_quorate(node_id):
            self.tell_quorum(node_id, self.is_quorate(node_id))
            is_busy = True
        if self.may_rejoin(node_id):
            self.rejoin(node_id)
            is_busy = True
        while node.process and node.has_unread():
            self.deliver(node_id)
            is_busy = True
        if node.process and node.process.replica.monitor.delayed:
            self.tick(math.ceil(QUORUM_WAIT_S_MAX))
            is_busy = True
        return is_busy

    def _pass_time(self, node_id, seconds):
        self._let(node_id, lambda node: node.pass_time(seconds))
        if self.nodes[node_id].process is not None:
            self.checkers.on_time_passed(self.nodes[node_id])

    def _new_node(self, node_id):
        return Node(
            node_id,
            self.cpg,
            lambda: self.now_s + self._skew_s[node_id],
            self.checkers,
            lambda: self.now_s,
        )

    def _stop_corosync(self, node_id, keep):
        if node_id in self.cpg.nodes:
            self.cpg.stop_node(node_id)
            self._form_rings(keep)

    def _form_rings(self, keep):
        running = frozenset(self.cpg.nodes)
        wanted = [side & running for side in self.sides if side & running]
        changed = [
            ring for ring in wanted if any(self.cpg.ring_of(node_id) != ring for node_id in ring)
        ]
        self.cpg.reform(changed, keep)
        for node_id in self.nodes:
            self._let(node_id, Node.learn_ring)

    def _let(self, node_id, act):
        """Run an action on a node whose process is running, and handle a simulated crash."""
        if self.nodes[node_id].process is None:
            return
        try:
            act(node := self.nodes[node_id])
            if node.disk_fault == "broken" and node.is_in_trouble():
                node.retry_disk()  # the thread finds out soon after the change
        except ProcessDied:
            self.kill(node_id)
        else:
            self.nodes[node_id].report()
            self.checkers.on_rest(self.nodes[node_id])


def _relative(path):
    assert path.startswith("/"), f"{path} is not absolute"
    return path[1:].encode()
