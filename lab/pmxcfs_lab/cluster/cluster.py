"""`Cluster`: commands, services, power, network and waits on the nodes of a lab."""

import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from signal import Signals
from typing import Any, Self

from pmxcfs_lab.cluster import daemons, noticing, observing, own_services
from pmxcfs_lab.cluster.daemons import Services
from pmxcfs_lab.cluster.log_reader import LogReader
from pmxcfs_lab.cluster.own_services import Choice
from pmxcfs_lab.cluster.status import NodeStatus, Tree
from pmxcfs_lab.errors import LabError, warn
from pmxcfs_lab.eventually import SETTLED_WITHIN_S
from pmxcfs_lab.host import processes
from pmxcfs_lab.host.ports import host_ports
from pmxcfs_lab.host.record import (
    FENCES,
    Layout,
    read_record,
    require_record,
)
from pmxcfs_lab.host.root_disk import RootDisk
from pmxcfs_lab.network.links import CUT, Links, SwitchControl, cuts_between, ports_named, sides
from pmxcfs_lab.node import calls
from pmxcfs_lab.node.log_stamps import now, split_stamp
from pmxcfs_lab.node.paths import AGENT_SOCKET
from pmxcfs_lab.node.services import States
from pmxcfs_lab.plan import (
    WITNESS,
    Groups,
    Node,
    Nodes,
    Options,
    Plan,
    parse_groups,
    references,
)
from pmxcfs_lab.provider import (
    ANSWER_WITHIN_S,
    EXEC_WITHIN_S,
    Access,
    Capability,
    Completed,
    ProgressCallback,
    Provider,
    on_all,
    output_of,
)
from pmxcfs_lab.providers import registry

Word = str | int | os.PathLike[str]
"""One argument of a command."""

NOT_RUN = (126, 127)
"""The exit statuses for a program that cannot be run."""

ONE_WORD_EACH = (
    'Pass each argument separately, as in "ls", "-l". For a shell command line, pass "sh", "-c", '
    "LINE."
)

WRITE_BEHIND_S = 0.5
"""The time that pmxcfs gets to move its last changes from /run to a healthy disk."""

PARTITION = "partition"
"""The key under which `Lab.partition` stores its packet-dropping rules; see the module `links`."""


class Results(dict[str, Completed]):
    """The results of one command by node. It is true if the command has succeeded on all."""

    def __bool__(self) -> bool:
        return all(self.values())


class Cluster:
    """Operations on the nodes of a lab. `Lab` adds creating the nodes and injecting faults.

    The lab's options decide which of the `candidates` is the provider. `say` is called with each
    progress message.

    Methods take a node by its name or number, as "node2", "2" or 2, and several as a list or as
    "1,2". A `nodes` argument defaults to all nodes. A service is "corosync", "pmxcfs" or the name
    of one of your programs, and "all" includes those. On the host "qnetd", the service "corosync"
    is corosync-qnetd.
    """

    def __init__(
        self, layout: Layout, candidates: Sequence[Provider], say: ProgressCallback = lambda _: None
    ) -> None:
        self.layout = layout
        self.writers = 0  # how many `LockClients` run; with any, `wait` implies `busy`
        self.injected: list[Any] = []  # the results of `Lab.fault` that are not healed yet
        self._log_reader = LogReader()
        self._candidates = candidates
        self._say = say

    @classmethod
    def open(cls, name: str, say: ProgressCallback, provider: str | None = None) -> Self:
        """Return the object for a lab's name, as `open_lab` does."""
        layout = Layout(name)
        record = read_record(layout.record)
        if record is not None and provider not in (None, record.provider):
            raise LabError(
                f'Lab "{name}" was created with the provider {record.provider}, not {provider}.',
                f"Choose another lab with LAB=name, or set PROVIDER={record.provider}.",
            )
        provider = provider or (record.provider if record is not None else registry.DEFAULT)
        return cls(layout, [kind(layout, say) for kind in registry.named(provider)], say)

    @property
    def provider(self) -> Provider:
        """The provider of the lab's nodes."""
        record = read_record(self.layout.record)
        return self.provider_for(record.plan.options if record else Options())

    @property
    def name(self) -> str:
        """The lab's name."""
        return self.layout.lab

    @property
    def folder(self) -> Path:
        """The folder with the lab's files, which is deleted with the lab."""
        return self.layout.state

    @property
    def plan(self) -> Plan:
        """The lab's nodes and settings, read from lab.json; LabError if the lab does not exist."""
        return require_record(self.layout).plan

    @property
    def interpreter(self) -> str:
        """The path of the Python interpreter that can import `pmxcfs_lab` on the nodes."""
        return self.provider.python

    def existing_plan(self) -> Plan | None:
        """Return the lab's nodes and settings, or None if the lab was not fully created."""
        record = read_record(self.layout.record)
        return record.plan if record is not None and record.is_complete else None

    def provider_for(self, options: Options) -> Provider:
        """Return the first candidate that has the capabilities which these options need."""
        for provider in self._candidates:
            if (refusal := _refusal(provider, options)) is None:
                return provider
        raise LabError(str(refusal))

    # Commands and files on a node

    def exec(
        self, node: Node, *argv: Word, stdin: bytes = b"", timeout_s: float = EXEC_WITHIN_S
    ) -> Completed:
        """Run a command on a node as root, and return its exit status and output."""
        name = self._name_of(node)
        words = command_words(argv)
        done = self.provider.exec(name, *words, stdin=_encoded(stdin), timeout_s=timeout_s)
        if done.exit_status in NOT_RUN and " " in words[0]:  # a test might expect some failure
            raise LabError(f'{name} has no program "{words[0]}".', ONE_WORD_EACH)
        return done

    def run(
        self, node: Node, *argv: Word, stdin: bytes = b"", timeout_s: float = EXEC_WITHIN_S
    ) -> bytes:
        """Run a command on a node as root, and return its stdout; LabError if it fails."""
        done = self.exec(node, *argv, stdin=stdin, timeout_s=timeout_s)
        return output_of(done, self._name_of(node), str(argv[0]))

    def exec_all(
        self,
        *argv: Word,
        nodes: Nodes | None = None,
        stdin: bytes = b"",
        timeout_s: float = EXEC_WITHIN_S,
    ) -> Results:
        """Run a command on all nodes, or on `nodes`, at the same time. Return the results by node.

        Like each of its values, the result is only true if the command has succeeded.
        """
        execute = partial(self.exec, stdin=stdin, timeout_s=timeout_s)
        return Results(on_all(self._some(nodes), lambda node: execute(node, *argv)))

    def run_all(
        self,
        *argv: Word,
        nodes: Nodes | None = None,
        stdin: bytes = b"",
        timeout_s: float = EXEC_WITHIN_S,
    ) -> dict[str, bytes]:
        """Do what `exec_all` does, but return each node's stdout; LabError if any node fails."""
        results = self.exec_all(*argv, nodes=nodes, stdin=stdin, timeout_s=timeout_s)
        return {node: output_of(done, node, str(argv[0])) for node, done in results.items()}

    def write(self, node: Node, path: str, content: bytes | str) -> None:
        """Write a file on a node atomically, readable by root only."""
        if not isinstance(content, str | bytes | bytearray | memoryview):
            raise LabError(f"The content must be text or bytes, not {content!r}.")
        self.provider.write(self._name_of(node), os.fspath(path), _encoded(content))

    def attach_argv(self, node: Node, argv: Sequence[str]) -> list[str]:
        """Return the host command that runs `argv` on a node, attached to the caller's terminal."""
        return self.provider.enter_argv(self._name_of(node), argv)

    def ask(
        self,
        node: Node,
        verb: str,
        *,
        socket: str = AGENT_SOCKET,
        within_s: float = ANSWER_WITHIN_S,
        **arguments: object,
    ) -> Any:  # noqa: ANN401  # any JSON value
        """Send a request to a node's agent, as `Provider.ask` does."""
        name = self._name_of(node)
        return self.provider.ask(name, verb, socket=socket, within_s=within_s, **arguments)

    def logs(self, node: Node) -> Mapping[str, Path]:
        """Return the host paths of a node's logs by name, even if the node is down."""
        return self.provider.logs(self._name_of(node))

    def access(self, node: Node) -> Access:
        """Return the address, ports and credentials for a machine's ssh server and API."""
        return self.provider.access(self._name_of(node))

    def ports(self, node: Node) -> dict[int, int]:
        """Return the port on 127.0.0.1 for each forwarded port of a node."""
        return host_ports(self.layout, self._name_of(node))

    def root_of(self, node: Node) -> Path:
        """Return the host path of a running node's root directory."""
        return self.provider.root_of(self._name_of(node))

    def root_disk(self, node: Node) -> RootDisk:
        """Return a machine's root disk, which exists if the lab has the option `root_disk`."""
        return RootDisk(self.layout, self._name_of(node))

    # Services

    def start(
        self,
        node: Nodes,
        services: Services = "all",
        *,
        local: bool = False,
        program: str | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Start the stopped services of a node, corosync first.

        pmxcfs is started as soon as corosync responds, quorate or not. The method does not wait for
        pmxcfs. With `local`, pmxcfs runs standalone (-l). When starting a single service, `program`
        may specify another executable, and `environment` may add variables. Those of active
        faults apply as well.

        Your programs that have ended with their node start as soon as /etc/pve is mounted, and
        `wait` waits for them. One that was stopped by its name only starts by its name.
        """
        provider = self.provider

        def start(name: str, chosen: Choice) -> None:
            if chosen.daemons:
                daemons.start(
                    provider,
                    name,
                    chosen.daemons,
                    local=local,
                    program=program,
                    environment=environment,
                )
            elif local or program or environment:
                raise LabError("`local`, `program` and `environment` only apply to the daemons.")
            if chosen.programs is None:
                own_services.start_after_mount(provider, name, None)
            else:
                own_services.start_now(provider, name, chosen.programs)

        self._on_services("started", node, services, start)

    def stop(self, node: Nodes, services: Services = "all") -> None:
        """Stop the services of nodes cleanly: your programs, then pmxcfs, then corosync."""

        def stop(name: str, chosen: Choice) -> None:
            own_services.stop(self.provider, name, chosen.programs)
            if chosen.daemons:
                daemons.stop(self.provider, name, chosen.daemons)

        self._on_services("stopped", node, services, stop)

    def kill(self, node: Nodes, services: Services = "all") -> None:
        """Send SIGKILL to the services of nodes simultaneously, and wait until they have exited.

        During a disk stall, a daemon may exit later. Until then, `start` counts it as running.
        """

        def kill(name: str, chosen: Choice) -> None:
            own_services.signal(self.provider, name, chosen.programs, "SIGKILL")
            if chosen.daemons:
                daemons.kill(self.provider, name, chosen.daemons)
            own_services.wait_until_stopped(self.provider, name, chosen.programs)

        self._on_services("killed", node, services, kill)

    def signal(self, node: Nodes, services: Services, signal: str) -> None:
        """Send a signal, for example "SIGSTOP", to the services of nodes, if they are running."""
        if signal not in Signals.__members__:
            raise LabError(f"{signal!r} is not the name of a signal.", 'Write it like "SIGSTOP".')

        def send(name: str, chosen: Choice) -> None:
            own_services.signal(self.provider, name, chosen.programs, signal)
            if chosen.daemons:
                daemons.signal(self.provider, name, chosen.daemons, signal)

        self._on_services(f"sent {signal} to", node, services, send)

    def services(self, node: Node) -> States:
        """Return the "pid" and last "exit_status" of corosync and pmxcfs on a node, by name."""
        states: States = self.ask(node, "states")
        return states

    def daemons(self) -> list[str]:
        """Return which daemon the nodes run now, in lines such as "node1, node2: the C daemon"."""
        return daemons.describe(self.provider)

    # Power

    def running(self) -> tuple[str, ...]:
        """Return the sorted names of all running nodes."""
        return self.provider.running()

    def power_off(self, node: Nodes) -> None:
        """Stop a machine at once, without a shutdown.

        Unlike a real power cut, this loses no written data, not even data that was never fsynced.
        """
        power = self.provider.power()
        names = self._some(node, allow_witness=True)
        time.sleep(WRITE_BEHIND_S)
        on_all(names, power.power_off)
        self.note(f"powered off {', '.join(names)}")

    def boot(self, node: Nodes) -> None:
        """Power a machine on, and wait until its services have started.

        Network faults that were active for the machine still apply after the boot.
        """
        on_all(self._some(node, allow_witness=True), self._boot)

    def _boot(self, node: str) -> None:
        plan = self.plan
        machine = self.plan.node(node)
        self.provider.power().power_on(machine.name)
        self.note(f"booted {machine.name}")
        options = plan.options
        # Only special setups need the lab to start the daemons. Otherwise the image's systemd
        # units start them, in their own order and only if enabled.
        needs_lab = plan.local or options.disk or options.qdevice or machine.binary
        if machine.name == WITNESS or (needs_lab and not options.bare):
            self.start(machine.name)
        self.provider.finish_booting([machine.name])
        own_services.start(self.provider, [machine.name])

    def reboot(self, node: Nodes) -> None:
        """Run `systemctl reboot` on machines, and wait until their services have started again."""
        names = self._some(node, allow_witness=True)
        power = self.provider.power()
        for name in names:  # no unit stops them before pmxcfs
            chosen = own_services.choose(self.provider, name, "all")
            own_services.stop(self.provider, name, chosen.programs)
        on_all(names, power.reboot)
        self.note(f"rebooted {', '.join(names)}")
        self.provider.finish_booting(names)
        own_services.start(self.provider, names)

    def fenced(self, *, clear: bool = False) -> dict[str, list[float]]:
        """Return the machines that their watchdog has reset, with the Unix time of each reset.

        With `clear`, later calls omit these resets. Warns if the nodes have no watchdog.
        """
        if Capability.WATCHDOG not in self.provider.capabilities:
            warn(
                "These nodes have no watchdog, so fenced() is always empty. "
                'Use machines, as with @pytest.mark.pmxcfs(image="debian").'
            )
        path = self.layout.run / FENCES
        resets: dict[str, list[float]] = {}
        with suppress(FileNotFoundError):
            for node, when in map(str.split, path.read_text().splitlines()):
                resets.setdefault(node, []).append(float(when))
            if clear:
                path.unlink()
        return resets

    def image_of(self, node: Node) -> str:
        """Return an image specification that lets other labs boot from a powered-off node's disk.

        The result is a colon-separated list of overlayfs layers. Nothing is copied, so keep this
        lab for as long as other labs use the image.
        """
        return self.provider.power().image_of(self._name_of(node))

    # The network

    def partition(self, *groups: Nodes, only: str | int | None = None, wait: bool = True) -> Groups:
        """Partition the network into groups such as "1,2" and "3", and return all groups.

        The nodes that are not named form one more group. Unless `wait` is false, the method returns
        when all nodes have noticed the partition. With `only`, which is "corosync" or a TCP or UDP
        port, all other traffic passes.
        """
        plan = self.plan
        parsed = parse_groups(
            [[*map(plan.resolve, references(each))] for each in groups], plan.names
        )
        if len(parsed) == 1 and len(self.groups()) == 1:
            warn(f"partition() cuts no link, since {','.join(parsed[0])} are all in one group.")
        absent = {name for group in parsed for name in group}.difference(self.running())
        if absent and Capability.POWER not in self.provider.capabilities:  # `up` would heal it
            raise LabError(f"{min(absent)} is not running.", "Start it with `pmxcfs-lab up`.")
        links = self.links()
        if reason := links.lacks(CUT):
            raise LabError(reason)
        links.shape(PARTITION, cuts_between(parsed, ports_named(only)))
        scope = "" if only is None else f", only {only}"
        self.note(f"partitioned {' | '.join(map(', '.join, parsed))}{scope}")
        if wait:
            noticing.wait_until_noticed(self.provider)
        return parsed

    def reconnect(self) -> None:
        """End all network partitions and other link faults."""
        self._end_link_processes()
        links = self.links()
        for key in links.shapes():
            links.shape(key, ())
            if key == PARTITION:
                self.note("healed the partition")

    def groups(self) -> Groups:
        """Return the sides into which all faults together split the network, or one group."""
        plan = self.plan
        rules = [rule for shape in self.links().shapes().values() for rule in shape]
        return sides(plan.names, rules, plan.options.links)

    def peers(self, nodes: Nodes) -> list[str]:
        """Return the other nodes of the cluster that no partition separates from these."""
        names = self._some(nodes)
        plan = self.plan
        groups = self.groups() if plan.is_cluster else ()
        return [name for side in groups if names[0] in side for name in side if name not in names]

    def links(self) -> Links:
        """Return the object that applies network faults, through the lab's switch or the kernel."""
        self.before_use()
        return self.provider.links()

    def switch(self) -> SwitchControl:
        """Return a client for the lab's Ethernet switch, or raise LabError if there is none."""
        if isinstance(links := self.links(), SwitchControl):
            return links
        raise LabError(
            f'Lab "{self.name}" was created without the userspace Ethernet switch.',
            "Create it with `up --switch`.",
        )

    # Observing and waiting

    def statuses(self, nodes: Nodes | None = None) -> list[NodeStatus]:
        """Return the status of each node, and whether its /etc/pve matches that of most nodes."""
        self.before_use()
        return observing.statuses(self.provider, nodes)

    def quick_statuses(
        self, nodes: Nodes | None = None, *, with_tree: bool = False
    ) -> list[NodeStatus]:
        """Return a `NodeStatus` for each node."""
        self.before_use()
        return observing.quick_statuses(self.provider, nodes, with_tree=with_tree)

    def wait(
        self,
        nodes: Nodes | None = None,
        *,
        within_s: float = SETTLED_WITHIN_S,
        give_up_on_exit: bool = False,
        busy: bool = False,
        alone: bool = False,
    ) -> None:
        """Wait until exactly these nodes form a quorate cluster and agree on /etc/pve.

        With `busy`, clients may be writing, so /etc/pve may differ between nodes. With `alone`, the
        nodes run standalone (-l), and need only be mounted. The wait includes your programs that
        are starting again.

        A daemon that has failed raises LabError at once instead of after the timeout, and so does
        a partition between these nodes. With `give_up_on_exit`, so does a daemon that was killed.
        """
        busy = busy or self.writers > 0
        names = self._some(nodes)
        observing.wait(
            self.provider,
            names,
            within_s=within_s,
            give_up_on_exit=give_up_on_exit,
            busy=busy,
            alone=alone,
            has_programs=own_services.are_used(self.provider),
        )
        own_services.wait_until_ready(self.provider, names)

    def wait_for_quorum_loss(self, nodes: Nodes, *, within_s: float = SETTLED_WITHIN_S) -> None:
        """Wait until pmxcfs on each of these nodes has noticed that it has no quorum."""
        observing.wait_for_quorum_loss(self.provider, self._some(nodes), within_s=within_s)

    def wait_for_log(
        self,
        node: Nodes,
        text: str | re.Pattern[str],
        *,
        service: str | None = None,
        within_s: float = SETTLED_WITHIN_S,
    ) -> str:
        """Wait until pmxcfs or corosync on each node has logged this text. Return the line.

        Only lines since `mark_logs` count. A second wait for the same text needs a newer line.
        `service` selects one daemon, or one of your programs.
        """
        wait = partial(
            self._log_reader.wait, self.provider, text=text, within_s=within_s, service=service
        )
        return "\n".join(on_all(self._some(node), wait).values())

    def mark_logs(self) -> None:
        """Make `wait_for_log` ignore all earlier lines. `up` and each test begin with this."""
        self._log_reader.mark(self.provider)
        with suppress(FileNotFoundError):
            self.layout.mark.write_text(str(time.time()))

    def trees(self, nodes: Nodes | None = None) -> dict[str, Tree]:
        """Return all entries of /etc/pve by node; AssertionError if a mount cannot be read."""
        self.before_use()
        return observing.trees(self.provider, nodes)

    def trees_are_equal(
        self, nodes: Nodes | None = None, *, within_s: float = SETTLED_WITHIN_S
    ) -> bool:
        """Assert that /etc/pve becomes identical on these nodes in time, and return True."""
        names = self._some(nodes)
        if nodes is not None and len(names) == 1:
            warn(f"trees_are_equal() compares nothing, since it was only given {names[0]}.")
        observing.trees_are_equal(self.provider, names, within_s=within_s)
        return True

    # What was done to the lab

    def events(self) -> list[str]:
        """Return the faults, partitions, starts and stops since the last reset, with times."""
        own = self.layout.events.read_text().splitlines() if self.layout.events.exists() else []
        hits = [
            hit for hit in self.call_hits() if own and split_stamp(hit)[0] >= split_stamp(own[0])[0]
        ]
        return sorted([*own, *hits], key=lambda line: split_stamp(line)[0])

    def call_hits(self) -> list[str]:
        """Return a line with its time for each call that a fault has hit, also before a reset."""
        logs = self.layout.state.glob(f"*/agent/{calls.LOG}")
        return [line for log in logs for line in log.read_text().splitlines()]

    def note(self, what: str) -> None:
        """Add a line to `events`."""
        with suppress(FileNotFoundError), self.layout.events.open("a") as events:
            events.write(f"{now()} {' '.join(what.splitlines())}\n")

    def before_use(self) -> None:
        """Run before each use of the nodes. The pytest plugin heals deferred faults here."""

    def end_fault(self, heal: Callable[[], None]) -> None:
        """Call `heal`. The pytest plugin overrides this, to see a failed test's cluster first."""
        heal()

    def _on_services(
        self, what: str, node: Nodes, services: Services, work: Callable[[str, Choice], None]
    ) -> None:
        """Check the services on all nodes, note the event, and then do the work on each node."""
        names = self._some(node, allow_witness=True)
        chosen = {name: own_services.choose(self.provider, name, services) for name in names}
        first = chosen[names[0]]
        own = ["your programs"] if first.programs is None else first.programs
        if words := " and ".join([*first.daemons, *own]):
            self.note(f"{what} {words} on {', '.join(names)}")
        on_all(names, lambda name: work(name, chosen[name]))

    def _some(self, nodes: Nodes | None, *, allow_witness: bool = False) -> tuple[str, ...]:
        self.before_use()
        if not (names := self.plan.select(nodes, allow_witness=allow_witness)):
            raise LabError("The list of nodes is empty, so nothing would be done or checked.")
        return names

    def _name_of(self, node: Node) -> str:
        self.before_use()
        return self.plan.node(node).name

    def _end_link_processes(self) -> None:
        for record in self.layout.run.glob(self.layout.link_process("*").name):
            processes.kill_and_wait(record, as_group=True)


def command_words(argv: Sequence[Word]) -> list[str]:
    """Return a command's arguments as text; LabError if they are no arguments."""
    if not argv or not all(isinstance(word, str | bytes | int | os.PathLike) for word in argv):
        raise LabError(f"{argv!r} is not a command.", ONE_WORD_EACH)
    return [str(word) if isinstance(word, int) else os.fsdecode(word) for word in argv]


def _encoded(content: bytes | str) -> bytes:
    return content.encode() if isinstance(content, str) else content


def _refusal(provider: Provider, options: Options) -> str | None:
    """Return why a provider does not support these options, or None if it does."""
    for option, is_set, capability in (
        ("--links 2", options.links > 1, Capability.NETWORKS),
        ("--switch", options.switch, Capability.NETWORKS),
        ("--qdevice", options.qdevice, Capability.NETWORKS),
        ("--image", options.image, Capability.IMAGES),
        ("--root-disk", options.root_disk, Capability.ROOT_DISKS),
    ):
        if is_set and capability not in provider.capabilities:
            able = {kind.name for kind in registry.PROVIDERS if capability in kind.capabilities}
            return f"Only the {' or '.join(sorted(able))} provider supports {option}."
    return None
