"""A simulated cluster for the status group: real status nodes over a simulated CPG.

It has the same kinds of faults as the tree's simulator, plus clients that set values and log.
"""

from itertools import count

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Disconnected,
    LeaveGroup,
    Multicast,
)
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode, ClusterStatus
from tests.sim.checkers.counters import ClientCache, status_answers
from tests.sim.checkers.status import check_settled
from tests.sim.world.actions import Verb, node, sides
from tests.sim.world.cpg import KEEP_ALL, SimulatedCpg

BEGAN_S = 1_700_000_000

VERBS = {
    "publish": Verb("publish", (node, str.encode, lambda text: text.encode().strip(b"-"))),
    "log": Verb("log", (node, str.encode)),
    "read": Verb("read", (node, int)),
    "partition": Verb("partition", (sides, int)),
    "heal": Verb("heal", (int,)),
    "tick": Verb("tick", (int,)),
    "settle": Verb("settle_and_check"),
    **{verb: Verb(verb, (node,)) for verb in ("kill", "restart", "crash", "boot", "rejoin")},
}


class StatusProcess:
    """One daemon process on one node."""

    def __init__(self, node_id, pid, info, now_s):
        self.me = Member(node_id, pid)
        self.node = StatusNode(
            ClusterStatus(f"node{node_id}", ip=f"10.0.0.{node_id}", first_uid=pid * 1000)
        )
        self.node.start_log(pid, now_s)
        self.node.status.learn_nodes(info)
        self.client = ClientCache()
        self.is_joined = False
        self.is_gone_for_good = False


class StatusWorld:
    """Nodes 1 to N, each with a corosync and a daemon. Impossible actions are ignored.

    Attributes:
        published: what each node's client has set last, while its daemon lives.
        logged: how many entries were logged.
        verbs: maps transcript lines to methods, see ``tests.sim.status_soak``.
    """

    verbs = VERBS

    def __init__(self, node_count=3):
        self.cpg = SimulatedCpg()
        self.now_s = BEGAN_S
        self.node_ids = tuple(NodeId(number) for number in range(1, node_count + 1))
        self.processes = {}
        self.published = {}
        self.logged = 0
        self._info = ClusterInfo(
            "sim", 1, tuple(ClusterNode(node_id, f"node{node_id}") for node_id in self.node_ids)
        )
        self._pids = count(1000)
        for node_id in self.node_ids:
            self.cpg.start_node(node_id)
        self.heal()
        for node_id in self.node_ids:
            self.restart(node_id)

    def publish(self, node_id, key, value):
        """Let a client set a value, or remove it with an empty one."""
        if process := self.processes.get(node_id):
            self._perform(process, process.node.publish(key, value, self.now_s))
            self.published[node_id][key] = value

    def log(self, node_id, text):
        """Let a client log something."""
        if process := self.processes.get(node_id):
            effects = process.node.log(
                priority=6, ident=b"root@pam", tag=b"t", text=text, pid=1, now_s=self.now_s
            )
            self.logged += 1
            self._perform(process, effects)

    def read(self, node_id, at_most=1):
        """Deliver events of the group to a daemon; return whether there were any."""
        has_read = False
        for _ in range(at_most):
            process = self.processes.get(node_id)
            event = self.cpg.deliver(node_id) if process is not None else None
            if process is None or event is None:
                break
            has_read = True
            is_out = isinstance(event, ConfigurationChange) and process.me not in event.members
            process.is_joined &= not is_out
            self._feed(process, event)
            if is_out:
                self._feed(process, Disconnected())
        return has_read

    def partition(self, sides, keep=KEEP_ALL):
        """Form these rings, of the nodes whose corosync runs."""
        running = frozenset(self.cpg.nodes)
        rings = [frozenset(side) & running for side in sides]
        self.cpg.reform([ring for ring in rings if ring], keep)

    def heal(self, keep=KEEP_ALL):
        """Form one ring."""
        self.partition([self.node_ids], keep)

    def kill(self, node_id):
        """Kill a daemon, which loses its status data."""
        process = self.processes.pop(node_id, None)
        if process and process.is_joined:
            self.cpg.kill(process.me)

    def restart(self, node_id):
        """Start a daemon."""
        if node_id in self.processes:
            return
        pid = Pid(next(self._pids))
        process = StatusProcess(node_id, pid, self._info, self.now_s)
        self.processes[node_id] = process
        self.published[node_id] = {}
        self._join(process)

    def crash(self, node_id):
        """Let corosync die; the others notice, and the daemon has lost its group."""
        if node_id not in self.cpg.nodes:
            return
        self.cpg.stop_node(node_id)
        rings = {self.cpg.ring_of(other) - {node_id} for other in self.cpg.nodes}
        self.cpg.reform([ring for ring in rings if ring])
        process = self.processes.get(node_id)
        if process is not None and process.is_joined:
            process.is_joined = False
            self._feed(process, Disconnected())

    def boot(self, node_id):
        """Start corosync again."""
        if node_id not in self.cpg.nodes:
            self.cpg.start_node(node_id)

    def rejoin(self, node_id):
        """Make a daemon leave the group, as after an invalid message, and rejoin afterwards."""
        process = self.processes.get(node_id)
        if process and process.is_joined:
            self.cpg.leave(process.me)

    def tick(self, seconds):
        """Advance the time on all nodes."""
        self.now_s += seconds

    def settle(self):
        """Remove all faults, and deliver all messages."""
        for node_id in self.node_ids:
            self.boot(node_id)
            self.restart(node_id)
        self.heal()
        is_busy = True
        while is_busy:
            is_busy = sum(self.read(node_id, KEEP_ALL) for node_id in self.node_ids) > 0
            for process in self.processes.values():
                if not process.is_joined and not process.is_gone_for_good:
                    self._join(process)
                    is_busy = True

    def settle_and_check(self):
        """Settle the cluster, and check all invariants."""
        self.settle()
        check_settled(self)

    def _join(self, process):
        if process.me.node_id not in self.cpg.nodes:
            return
        process.is_joined = True
        self._feed(process, Connected(process.me))
        self.cpg.join(process.me)

    def _feed(self, process, event):
        self._perform(process, process.node.step(event, self.now_s))

    def _perform(self, process, effects):
        process.client.update(status_answers(process.node.status))
        for effect in effects:
            match effect:
                case Multicast(data):
                    self.cpg.multicast(process.me, data)
                case LeaveGroup(permanently):
                    process.is_gone_for_good |= permanently
                    if process.is_joined:
                        self.cpg.leave(process.me)
                case _:
                    pass  # metrics go to RRD files, which are not simulated
