"""Simulates operators who form a cluster by hand, with the steps in any order.

Node 1 has created a cluster, and has files that must survive. The other hosts are in Debian's
default state: corosync runs with the package's sample configuration, and their trees may have been
in use.
"""

from pmxcfs.core.corosync_conf.identity import cluster_of
from pmxcfs.core.ids import NodeId
from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.node.cluster_identity import (
    JoinDecision,
    decide_join,
    is_changing_cluster,
    may_bootstrap,
    tree_cluster,
)
from pmxcfs.daemon.node.storage_start import load
from tests.sim.checkers.combined import Checkers
from tests.sim.world.cpg import KEEP_ALL, SimulatedCpg
from tests.sim.world.node import Node, Request
from tests.support.fake_storage import database_in_memory

FOUNDER = NodeId(1)
PRECIOUS = b"precious"
NOW_S = 1_700_000_000


def conf(name, version, *hosts):
    """Return the text of a corosync.conf."""
    nodes = "".join(
        f"node {{\nname: {host}\nnodeid: {number}\nring0_addr: {address}\n}}\n"
        for host, number, address in hosts
    )
    version_line = f"config_version: {version}\n" if version else ""
    totem = f"totem {{\nversion: 2\ncluster_name: {name}\n{version_line}}}\n"
    quorum = "quorum {\nprovider: corosync_votequorum\n}"
    return f"{totem}nodelist {{\n{nodes}}}\n{quorum}".encode()


SAMPLE = conf("debian", 0, ("node1", 1, "127.0.0.1"))


def listing(version, *numbers):
    """Return the corosync.conf of the cluster, with these hosts."""
    return conf("demo", version, *((f"node{each}", each, f"10.97.0.{each}") for each in numbers))


class Hosts:
    """The simulated hosts, with a method for each operator action.

    Args:
        count: how many there are.
        options: for starts; its file is where a host's corosync.conf is put for them.
        sample_files: how often the others had changed their trees before, which an earlier release
            had taken into a cluster of Debian's sample.
    """

    def __init__(self, count, options, sample_files):
        self._options = options
        self._cpg = SimulatedCpg()
        self._checkers = Checkers(count, lambda: NOW_S, only=())
        self._seconds = 0
        ids = [NodeId(number) for number in range(1, count + 1)]
        self.running = dict.fromkeys(ids)
        self.nodes = {each: Node(each, self._cpg, self._now, self._checkers) for each in ids}
        for node_id, node in self.nodes.items():
            is_founder = node_id == FOUNDER
            node.host_file = listing(1, 1) if is_founder else SAMPLE
            memdb = Memdb(node.database.load(), NOW_S)
            name = PRECIOUS if is_founder else b"worthless"
            changes = [Create(COROSYNC_CONF), Write(COROSYNC_CONF, 0, node.host_file), Create(name)]
            for change in changes if is_founder or sample_files else ():
                node.database.commit(memdb.apply(change, 0, NOW_S, NOW_S).changes)
            for number in range(0 if is_founder else sample_files):
                change = Create(b"%d" % number)
                node.database.commit(memdb.apply(change, 0, NOW_S, NOW_S).changes)
            self.restart_corosync(node_id)
            self.restart_daemon(node_id)
        self.settle()

    def _now(self):
        return NOW_S + self._seconds

    def restart_corosync(self, node_id):
        """Restart corosync, so that it reads the host's corosync.conf."""
        if node_id in self._cpg.nodes:
            self._cpg.stop_node(node_id)
            if self.nodes[node_id].process is not None:
                self.nodes[node_id].lose_group()
        self.running[node_id] = self.nodes[node_id].host_file
        self._cpg.start_node(node_id)
        self._form_rings()

    def restart_daemon(self, node_id):
        """Start the daemon again."""
        self.stop_daemon(node_id)
        node = self.nodes[node_id]
        if len(node.database.load()) == 1:
            self._options.corosync_conf.write_bytes(node.host_file or b"")
            load(node.database, self._options)
        node.start()
        if self._has_cluster(node_id) and not is_changing_cluster(
            tree_cluster(node.running.replica), self._host(node)
        ):
            node.running.driver.publish_corosync_conf()

    def stop_daemon(self, node_id):
        """Stop the daemon."""
        process = self.nodes[node_id].process
        if process is not None:
            self._cpg.kill(process.member)
            self.nodes[node_id].stop()

    def copy_conf(self, from_, to):
        """Copy one host's corosync.conf to another."""
        self.nodes[to].host_file = self.nodes[from_].host_file

    def lose_database(self, node_id):
        """Move the database away, and start with none."""
        self.stop_daemon(node_id)
        self.nodes[node_id].database = database_in_memory(now_s=self._now())
        self.restart_daemon(node_id)

    def write(self, node_id, path, data=b""):
        """Have a user write a file; return the result."""
        self._seconds += 1
        node = self.nodes[node_id]
        if node.process is None:
            return None
        for change in (Create(path), Write(path, 0, data, truncate=True)):
            request = Request(node_id, change)
            self._checkers.on_begun(request)
            node.begin(request)
            self.settle()
        return request.result

    def list_hosts(self, node_id, numbers):
        """Publish a new list of hosts in the tree of a node, which its cluster reads."""
        entry = self.nodes[node_id].running.replica.memdb.tree.find(COROSYNC_CONF)
        version = int(entry.data.split(b"config_version: ")[1].split()[0]) if entry else 0
        self.write(node_id, COROSYNC_CONF, listing(version + 1, *sorted(numbers)))
        for other in self._cpg.ring_of(node_id):
            self.running[other] = self.nodes[other].host_file
        self._form_rings()

    def settle(self):
        """Let every eligible daemon join the group, and deliver all events."""
        is_busy = True
        while is_busy:
            is_busy = False
            for node_id, node in self.nodes.items():
                if node.process is None or not self._has_cluster(node_id):
                    continue
                is_quorate = self._is_quorate(node_id)
                if node.process.quorum_news != is_quorate:
                    node.tell_quorum(is_quorate)
                    is_busy = True
                if not node.process.is_joined and self._is_admitted(node):
                    node.join()
                    is_busy = True
                while node.has_unread():
                    node.read(10)
                    is_busy = True
                if may_bootstrap(node.running.replica, cluster_of(self.running[node_id] or b"")):
                    node.running.driver.bootstrap()
                    is_busy = True

    def has(self, node_id, path):
        """Whether a node has a file."""
        return self.nodes[node_id].saved().find(path) is not None

    def _is_admitted(self, node):
        running = cluster_of(self.running[node.node_id] or b"")
        verdict = decide_join(tree_cluster(node.running.replica), self._host(node), running)
        if verdict is JoinDecision.RESET:
            node.running.driver.reset_for_join(node.host_file or b"")
        return verdict is not JoinDecision.WAIT

    def _has_cluster(self, node_id):
        """Whether the daemon runs in a cluster, as it decides at its start."""
        return self.nodes[node_id].saved().find(COROSYNC_CONF) is not None

    def _is_quorate(self, node_id):
        cluster = cluster_of(self.running[node_id] or b"")
        return cluster is not None and 2 * len(self._cpg.ring_of(node_id)) > len(cluster.hosts)

    def _host(self, node):
        return cluster_of(node.host_file or b"")

    def _form_rings(self):
        """Form rings of the hosts whose configurations list each other."""
        lists = {}
        for node_id in self._cpg.nodes:
            cluster = cluster_of(self.running[node_id] or b"")
            is_alone = cluster is None or cluster.is_sample or node_id not in cluster.node_ids
            lists[node_id] = {node_id} if is_alone else set(cluster.node_ids)
        rings, left = [], set(lists)
        while left:
            first = min(left)
            ring = {each for each in left if each in lists[first] and first in lists[each]}
            rings.append(frozenset(ring))
            left -= ring
        changed = [ring for ring in rings if any(self._cpg.ring_of(each) != ring for each in ring)]
        self._cpg.reform(changed, KEEP_ALL)


def slip(hosts, random):
    """Perform a random step of the join procedure on a random host, as a careless operator may."""
    others = [each for each in hosts.nodes if each != FOUNDER]
    node_id = random.choice(others)
    step = random.choice(("list", "copy", "corosync", "daemon", "write", "lose", "founder"))
    match step:
        case "list":
            numbers = {1, *random.sample([*map(int, others)], random.randint(0, len(others)))}
            hosts.list_hosts(FOUNDER, numbers)
        case "copy":
            hosts.copy_conf(random.choice([FOUNDER, *others]), node_id)
        case "corosync":
            hosts.restart_corosync(node_id)
        case "daemon":
            hosts.restart_daemon(node_id)
        case "write":
            hosts.write(node_id, b"%d" % random.randint(0, 1000))
        case "lose":
            hosts.lose_database(node_id)
        case "founder":
            random.choice((hosts.restart_corosync, hosts.restart_daemon))(FOUNDER)
    hosts.settle()
