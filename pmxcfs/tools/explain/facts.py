"""The facts about a node from which all findings follow. They are plain data, and can be recorded.

What could not be seen, as without root or after a timeout, is empty or None.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from pmxcfs.core.advice import Advice, Condition
from pmxcfs.core.control.node_report import ConfReport, MemberReport, NodeView
from pmxcfs.core.corosync.statistics import Link, Statistics
from pmxcfs.core.corosync_conf.parser import Host, ip_of
from pmxcfs.core.options import COROSYNC_CONF
from pmxcfs.core.terminal.output import quote_argument
from pmxcfs.tools.system.logs import LogLine
from pmxcfs.tools.system.units import MissingFile

HOST_CONF: Final = str(COROSYNC_CONF)
TREE_CONF: Final = "/etc/pve/corosync.conf"
LOGS: Final = "journalctl -u pve-cluster -n 50"
COROSYNC_LOGS: Final = "journalctl -u corosync -n 50"
SERVICES: Final = "systemctl status corosync pve-cluster"

START_S_MAX: Final = 15.0
"""The grace period after corosync's start, in which it is still discovering other nodes."""

RECENT_S: Final = 3600
PEERS_MAX: Final = 3
"""How many other nodes a finding has checks for."""


@dataclass(frozen=True, slots=True)
class CorosyncState:
    """The state of corosync on this node.

    Attributes:
        state: "works", "dead" (not running), "hangs", or "unknown" (could not be queried).
        pid: None if there is no corosync process, or more than one.
        is_stopped: whether that process is suspended, as by SIGSTOP.
        votes: the vote counts "expected", "present" and "needed" (for quorum).
        device_votes: the votes that the quorum device (QDevice) currently casts.
        age_s: how long the process has been running.
        awaits_restart: the changed settings that only take effect when corosync is restarted.
        lowers_votes: whether it lowers the expected votes by itself (``last_man_standing``).
        has_failed: whether systemd has seen it exit with an error, or fail to start.
        unit_file: systemd's state of its unit file, such as "masked", if it is not running.
        has_lost_nodes: whether a node has left since its start. Only asked shortly after that.
        flags: those of corosync-quorumtool, such as "2Node" and "WaitForAll".
        device: why a configured quorum device may cast no vote: its service is "stopped" or has
            "failed", or its votes were "taken" away by hand. Empty if the service runs.
        missing: the program or library that a start would lack.
        cycle: the units of the ordering cycle for which systemd has not started it.
    """

    state: str
    pid: int | None = None
    is_stopped: bool = False
    votes: dict[str, int] | None = None
    device_votes: int = 0
    age_s: float | None = None
    awaits_restart: tuple[str, ...] = ()
    lowers_votes: bool = False
    has_failed: bool = False
    unit_file: str = ""
    has_lost_nodes: bool = False
    flags: tuple[str, ...] = ()
    device: str = ""
    missing: MissingFile | None = None
    cycle: tuple[str, ...] = ()


class Interface(NamedTuple):
    """The interface that has one of this host's addresses. ``flags`` are those of ``ip link``."""

    name: str
    prefix_length: int
    mtu_bytes: int
    is_down: bool
    flags: Sequence[str]


class Route(NamedTuple):
    """Where the kernel sends a link's packets. Without an ``interface``, it refuses them.

    ``is_direct`` says that they use no gateway, and an interface that has the link's address.
    """

    interface: str
    gateway: str
    is_direct: bool


@dataclass(frozen=True, slots=True)
class Network:
    """What this host knows about the cluster network.

    Attributes:
        hosts: the node list of /etc/corosync/corosync.conf.
        ports: the UDP port of each link.
        running_hosts: the node list of the running corosync, if it has another config_version.
        earlier_links: the links as they were some seconds before ``statistics``, if one is down.
        interfaces: by their addresses.
        routes: by the peer's address, for the links that may be down.
        firewalls: the rules by the program that lists them, if a link may be down.
        full_queues: the kind of each send queue that overflows, by its interface.
        resolved: the IP addresses of the names in the node list, if a link may be down.
        unlisted_senders: other addresses from which corosync's packets reach a restored host.
        foreign_senders: the addresses of no node from which corosync's packets reach any host.
    """

    now_s: float = 0
    hosts: Sequence[Host] = ()
    ports: Sequence[int] = ()
    running_hosts: Sequence[Host] = ()
    statistics: Statistics | None = None
    earlier_links: Sequence[Link] = ()
    log: Sequence[LogLine] = ()
    interfaces: Mapping[str, Interface] = field(default_factory=dict)
    routes: Mapping[str, Route] = field(default_factory=dict)
    firewalls: Mapping[str, str] = field(default_factory=dict)
    full_queues: Mapping[str, str] = field(default_factory=dict)
    resolved: Mapping[str, Sequence[str]] = field(default_factory=dict)
    unlisted_senders: Sequence[str] = ()
    foreign_senders: Sequence[str] = ()

    @property
    def links(self) -> Sequence[Link]:
        """The links to all peers, as far as corosync has reported them."""
        return self.statistics.links if self.statistics else ()

    def logged(self, pattern: str, within_s: float = RECENT_S) -> list[tuple[float, re.Match[str]]]:
        """Return the time and the match of each recent line of corosync that has this pattern."""
        search = re.compile(pattern).search
        since_s = self.now_s - within_s
        recent = (line for line in self.log if line.time_s >= since_s)
        return [(line.time_s, match) for line in recent if (match := search(line.text))]

    def dropouts(self, node_id: int) -> list[float]:
        """Return the times at which a node left the membership without announcing it."""
        return [time_s for time_s, _ in self.logged(rf"leave message\. failed:.* {node_id}\b")]

    def address(self, node_id: int | None, number: int) -> str:
        """Return a node's address on a link; empty if it has none."""
        hosts = (host for host in self.hosts if host.node_id == node_id)
        return next((host.by_link.get(number, "") for host in hosts), "")

    def ip(self, node_id: int | None, number: int) -> str:
        """Return that address as the kernel writes it. A name stays unless it has one address."""
        address = self.address(node_id, number)
        if len(self.resolved.get(address, ())) == 1:
            return self.resolved[address][0]
        return str(ip_of(address) or address)


class MisplacedGuest(NamedTuple):
    """A guest that runs here and does not migrate, although ``owner`` has its configuration."""

    vmid: int
    kind: str
    owner: str


@dataclass(frozen=True, slots=True)
class Guests:
    """The guests that run here or that HA manages, and whose configuration is not in its place.

    ``backups`` lists the missing ones under the newest archive that has them.
    """

    misplaced: Sequence[MisplacedGuest] = ()
    missing: Sequence[int] = ()
    read_error: str = ""
    backups: Mapping[str, Sequence[int]] = field(default_factory=dict)


class DamagedUnit(NamedTuple):
    """A guest, an entry or a file that does not work.

    Attributes:
        unit: a VMID, ``FILE:ENTRY`` or a path, as the other commands accept it.
        reason: the kind of damage.
        sentence: what is wrong.
        evidence: the messages of Proxmox's parser, each with its line.
        cause: the unit whose change has probably done it, such as a guest's storage.
        last_change: the time, the content and the author of that change; empty if unknown.
        fix: the command that repairs it; empty if none was found.
        later_changes: how many changes since the damage that command would revert too.
    """

    unit: str
    reason: str
    sentence: str
    evidence: Sequence[str] = ()
    cause: str = ""
    last_change: str = ""
    fix: str = ""
    later_changes: int = 0


@dataclass(frozen=True, slots=True)
class TreeFacts:
    """What the check of the files has found.

    Attributes:
        warnings: what Proxmox's parsers say about lines that they use all the same.
        has_no_answer: whether the mount or those parsers gave no answer.
        is_checked: whether all kinds of damage were looked for.
        undecided: the reasons that may have been missed, because something gave no answer.
        abandoned: the volumes that no guest names, by their VMID, if that has no configuration.
    """

    damage: Sequence[DamagedUnit] = ()
    warnings: Sequence[str] = ()
    unchecked: Sequence[str] = ()
    has_no_answer: bool = False
    is_checked: bool = False
    undecided: Sequence[str] = ()
    abandoned: Mapping[str, Sequence[str]] = field(default_factory=dict)


class Loss(NamedTuple):
    """Guests that are gone: removed from ``paths``, or left in pvecm's ``copy`` by a join.

    ``taken`` are those of the VMIDs that another node has now. If only a ``backup`` shows the loss,
    that is the last good one, and the time is its own.
    """

    time_s: int
    vmids: Sequence[int]
    paths: Sequence[str] = ()
    copy: str = ""
    taken: Sequence[int] = ()
    backup: str = ""


class DeadMount(NamedTuple):
    """The mounts of an exited daemon in a process's mount namespace; pid 0 stands for this one."""

    pid: int
    cgroups: str
    paths: Sequence[str]


class Reset(NamedTuple):
    """A boot that no shutdown preceded: the end of the logs, and the cluster log of that time."""

    booted_s: float
    lines: Sequence[LogLine]
    cluster_log: Sequence[LogLine]


@dataclass(frozen=True, slots=True)
class Facts:
    """Everything that the rules know.

    Attributes:
        file_system: the type of the database's file system, such as "zfs".
        has_key: whether /etc/corosync/authkey is long enough for a key.
        ring_versions: the id and the config_version of each node that corosync reaches.
        has_graphs_9: whether there are RRD folders in the format of Proxmox VE 9.
        read_only_conf: /etc/corosync or its corosync.conf, if even root cannot write to it.
        restart_problems: what would keep the running daemon from starting again.
        failed_stop: the report of a stop that could not store its last changes.
        damaged_logs: the logs that a start has left out because they are damaged, each with the
            number of its readable changes; None if the logs could not be read.
        unjoined: the absent members of a Proxmox cluster that show no trace of a finished join.
        was_restored: whether this host was restored, and has made no backup since.
    """

    status: NodeView
    corosync: CorosyncState
    network: Network = field(default_factory=Network)
    guests: Guests = field(default_factory=Guests)
    dead_mounts: Sequence[DeadMount] = ()
    reset: Reset | None = None
    file_system: str = ""
    has_key: bool = True
    has_graphs_9: bool = False
    ring_versions: Sequence[tuple[int, int]] = ()
    read_only_conf: str = ""
    losses: Sequence[Loss] = ()
    restart_problems: Sequence[Advice] = ()
    failed_stop: Sequence[Advice] = ()
    damaged_logs: Mapping[str, int] | None = None
    unjoined: Sequence[str] = ()
    tree: TreeFacts = field(default_factory=TreeFacts)
    was_restored: bool = False
    are_backups_unreadable: bool = False

    @property
    def has_history(self) -> bool:
        """Whether the daemon keeps what ``undo`` and ``merge`` need."""
        return "history" not in self.status.get("lacks", ())

    @property
    def repairs_itself(self) -> bool:
        """Whether the daemon tries again what has failed, so that it needs no restart."""
        return "self-repair" not in self.status.get("lacks", ())

    @property
    def has_timeouts(self) -> bool:
        """Whether a blocked write fails in the end."""
        return "timeouts" not in self.status.get("lacks", ())

    @property
    def seen(self) -> dict[Condition, bool]:
        """Which preconditions of recipes this node has observed. Silence proves none of them."""
        is_alone = not self.peer_names and len(self.network.hosts) <= 1
        ring = dict(self.ring_versions)
        is_newest = max(ring.values(), default=0) <= (self.conf_versions[1] or 0)
        return {
            Condition.NO_OTHER_NODE: is_alone,
            Condition.NO_COROSYNC_RUNS: is_alone and self.corosync.state == "dead",
            Condition.MAJORITY_RUNS: is_alone or self.is_majority(ring),
            Condition.OTHERS_HAVE_TREE: any(each["in_status_group"] for each in self.peers),
            Condition.ALL_ARE_BACK: not self.absent_peers,
            Condition.HAS_NEWEST_CONF: self.is_writable and is_newest,
        }

    def is_majority(self, node_ids: Iterable[int]) -> bool:
        """Whether these nodes have more than half of the votes in this host's corosync.conf."""
        votes = {host.node_id: host.votes for host in self.network.hosts}
        return 2 * sum(votes.get(each, 0) for each in {*node_ids}) > sum(votes.values())

    @property
    def is_writable(self) -> bool:
        """Whether the daemon reports itself as writable, and its mount and corosync work too."""
        lacks_corosync = self.is_clustered and self.corosync.state in ("dead", "hangs")
        return self.status["writable"] and self.status["mounted"] and not lacks_corosync

    @property
    def is_clustered(self) -> bool:
        """Whether the daemon runs in cluster mode."""
        return self.status["mode"] == "cluster"

    @property
    def conf(self) -> ConfReport:
        """The daemon's report on corosync.conf; empty if it is an early release."""
        return self.status.get("corosync_conf", {})

    @property
    def conf_versions(self) -> tuple[int | None, int | None, int | None]:
        """The config_version in /etc/pve, in /etc/corosync, and in the running corosync."""
        cluster = self.status["cluster"]
        if (files := self.status.get("corosync_conf") or cluster) is None:
            return None, None, None
        used = None if cluster is None else cluster["config_version"]
        return files["tree_config_version"], files["host_config_version"], used

    @property
    def is_removed(self) -> bool:
        """Whether the last corosync.conf that this node has received does not list it."""
        ids = [member["node_id"] for member in self.status["members"]]
        is_unlisted = bool(ids) and self.status["node_id"] not in (None, *ids)
        return is_unlisted or not self.conf.get("lists_this_host", True)

    @property
    def peers(self) -> list[MemberReport]:
        """The other members, without hosts that were only invited."""
        others = (each for each in self.status["members"] if not each["is_this_node"])
        return [each for each in others if each["in_ring"] or not each.get("is_invited")]

    @property
    def absent_peers(self) -> list[MemberReport]:
        """The other members that corosync does not reach."""
        return [each for each in self.peers if not each["in_ring"]]

    @property
    def peer_names(self) -> list[str]:
        """The names of the other members, from corosync.conf if corosync has not listed them."""
        return [each["name"] for each in self.peers] or [*self.conf.get("peers", ())]

    @property
    def uses_ha(self) -> bool:
        """Whether HA is active on any node, or would become active with quorum."""
        ha = self.status.get("ha")
        return ha is not None and bool(ha["has_resources"] or ha["lock_ages_s"])

    @property
    def suspect_links(self) -> list[Link]:
        """The links that are down; all, if a read-only node's corosync is too busy to tell."""
        if self.network.statistics is not None or self.is_writable:
            return [link for link in self.network.links if not link.is_up]
        others = (host for host in self.network.hosts if host.node_id != self.status["node_id"])
        return [Link(host.node_id, number) for host in others for number in host.links]

    def ends(self, link: Link) -> tuple[str, str]:
        """Return this node's address on a link, and the peer's."""
        address = self.network.ip
        return address(self.status["node_id"], link.number), address(link.node_id, link.number)

    def interface(self, link: Link) -> Interface | None:
        """Return the interface that has this node's address on a link."""
        return self.network.interfaces.get(self.ends(link)[0])

    def name_of(self, node_id: int) -> str:
        """Return the name of a node, or else its id."""
        names = {host.node_id: host.name for host in self.network.hosts}
        names |= {member["node_id"]: member["name"] for member in self.status["members"]}
        return names.get(node_id, f"node {node_id}")

    def on(self, names: Iterable[str], check: str) -> tuple[str, ...]:
        """Return the lines that run a check on some nodes, by address: names may not resolve.

        A node that may run the C daemon has no pmxcfs-ctl, so systemd is asked there instead.
        """
        ours = {each["name"] for each in self.peers if each["answers"] is not None}
        anywhere = SERVICES if check.startswith("pmxcfs-") else check
        places = {host.name: host.address for host in self.network.hosts}
        for member in self.status["members"]:
            if address := member["ip"] or next(iter(member.get("addresses", ())), ""):
                places[member["name"]] = address
        return tuple(
            check
            if name == self.status["node"]
            else f"ssh {quote_argument(place)} {check if name in ours else anywhere}"
            for name in [*names][:PEERS_MAX]
            for place in [places.get(name) or name]
        )
