"""Faults of daemons and the user's programs: killed, stopped, hung, or with other settings."""

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Annotated, Literal, Self, get_args

from msgspec import Meta

from pmxcfs_lab.cluster import configuring, daemons, own_services
from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.cluster.overrides import Override, Overrides
from pmxcfs_lab.faults.fault import Fault, NodeFault
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import MOUNTS, Capability, Service, on_all, services_named

Daemon = Literal["pmxcfs", "corosync"]
Daemons = Literal["pmxcfs", "corosync", "all"]

EDIT = """
mkdir -p /etc/pve/"$1"
for number in $(seq "$2"); do printf 'edit %s' "$number" >/etc/pve/"$1/$number" || exit; done
"""

HALTED = re.compile(rb"^(State:\s+[TtZ]|ShdPnd:.*([13579bdf]..|[4-7c-f]....)$)", re.MULTILINE)
"""Matches /proc/PID/status if the process is stopped or dead, or SIGKILL or SIGSTOP is pending."""

FAKETIME = "/usr/$LIB/faketime/libfaketimeMT.so.1"
"""The path of libfaketime. The dynamic loader expands $LIB."""

NO_FAKETIME = "libfaketime is not installed on the node: run `apt-get install faketime`."
OFFSETS_S = (-86_400, -3600, -30, 30, 3600, 86_400)

AS_USUAL = ((), None, None)
"""The arguments, executable and environment of a service that the lab has not started itself."""


def _absent(service: str, plan: Plan) -> str | None:
    is_absent = plan.local and service == "corosync"
    return "The nodes of this lab run standalone, without corosync." if is_absent else None


@dataclass(frozen=True, slots=True)
class _DaemonFault(NodeFault):
    """The base class of faults that affect one service of a node, or all of them."""

    service: Daemons | str = "all"  # a daemon, one of your programs, or "all" for both kinds

    @property
    def is_own(self) -> bool:
        """Whether the service is one of the user's programs."""
        return self.service not in get_args(Daemons)

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        targets: tuple[Daemons, ...] = ("pmxcfs",) if plan.local else get_args(Daemons)
        return cls(chance.choice(plan.names), chance.choice(targets))

    def why_impossible(self, plan: Plan) -> str | None:
        return _absent(self.service, plan) or NodeFault.why_impossible(self, plan)

    def available(self, lab: Cluster) -> str | None:
        reason = NodeFault.available(self, lab)
        if reason is None and self.is_own and self.service not in (own := self._programs(lab)):
            error = own_services.unknown_service(self.service, self.node, own)
            return f"{error} {error.hint.partition('. ')[0]}."
        return reason

    def why_ineffective(self, lab: Cluster) -> str | None:
        if self.is_own:
            state = self._programs(lab).get(self.service, "down")
            is_gone = state == "down" or state.startswith("exited")
            return f"{self.node} does not run {self.service} ({state})." if is_gone else None
        states = lab.services(self.node)
        if any(states[service]["pid"] for service in services_named(self.service)):
            return None
        return f"{self.node} runs no {' or '.join(services_named(self.service))}."

    def lapse(self, lab: Cluster) -> str | None:
        for name, state in self._programs(lab).items():
            if self.service == name and state in ("starting", "up"):
                return f"{name} runs on {self.node}"
        states = lab.services(self.node)
        for service in services_named(self.service):
            if pid := states[service]["pid"]:
                status = lab.run(self.node, "cat", f"/proc/{pid}/status")
                if not HALTED.search(status):
                    return f"{service} runs on {self.node}"
        return None

    def heal(self, lab: Cluster) -> None:
        if not self.is_own:
            lab.start(self.node)
        elif self.service in self._programs(lab):  # a reset forgets spawned processes
            own_services.start_after_mount(lab.provider, self._name(lab), [self.service])

    def _programs(self, lab: Cluster) -> dict[str, str]:
        return own_services.states(lab.provider, self._name(lab))

    def _name(self, lab: Cluster) -> str:
        return lab.plan.node(self.node).name


def aimed_at(programs: Mapping[str, Sequence[str]], fault: Fault, chance: Random) -> Fault:
    """Turn half of the random kills, stops and hangs against the user's programs, given by node."""
    targets = [(node, name) for node, names in programs.items() for name in names]
    if targets and isinstance(fault, _DaemonFault) and chance.random() < 0.5:
        node, name = chance.choice(targets)
        return replace(fault, node=node, service=name)
    return fault


@dataclass(frozen=True, slots=True)
class Kill(_DaemonFault):
    """A node's daemons and your programs are killed with SIGKILL. Healing restarts them."""

    name = "kill"

    def inject(self, lab: Cluster) -> None:
        lab.kill(self.node, self.service)


@dataclass(frozen=True, slots=True)
class Stop(_DaemonFault):
    """A node's daemons and your programs are stopped cleanly. Healing restarts them."""

    name = "stop"

    def inject(self, lab: Cluster) -> None:
        lab.stop(self.node, self.service)


@dataclass(frozen=True, slots=True)
class Hang(_DaemonFault):
    """A daemon or one of your programs is frozen with SIGSTOP. Healing sends SIGCONT."""

    name = "hang"
    service: Daemons | str = "pmxcfs"  # a daemon, one of your programs, or "all"

    def inject(self, lab: Cluster) -> None:
        lab.signal(self.node, self.service, "SIGSTOP")

    def heal(self, lab: Cluster) -> None:
        if not self.is_own or self.service in self._programs(lab):
            lab.signal(self.node, self.service, "SIGCONT")
        _DaemonFault.heal(self, lab)  # a daemon that hung for too long may have exited


@dataclass(frozen=True, slots=True)
class RestartStorm(NodeFault):
    """A node's corosync is killed and restarted several times in a row.

    Each new corosync process is killed as soon as it responds.
    """

    name = "restart_storm"
    needs_corosync = True
    times: Annotated[int, Meta(ge=1, le=20)] = 3

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names), chance.randint(2, 5))

    def inject(self, lab: Cluster) -> None:
        for _ in range(self.times):
            lab.kill(self.node, [Service.COROSYNC])
            lab.start(self.node, [Service.COROSYNC])


@dataclass(frozen=True, slots=True)
class RestartAll(Fault):
    """pmxcfs is restarted on all nodes at about the same time, as by an Ansible playbook."""

    name = "restart_all"
    seed: int = 0  # chooses when each daemon stops (within 2 s) and its downtime (up to 3 s)

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.getrandbits(32))

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return plan.names

    def inject(self, lab: Cluster) -> None:
        def restart(node: str) -> None:
            chance = Random(f"{self.seed}/{node}")
            time.sleep(chance.uniform(0, 2))
            lab.stop(node, [Service.PMXCFS])
            time.sleep(chance.uniform(0, 3))
            lab.start(node, [Service.PMXCFS])

        on_all(lab.plan.names, restart)

    def heal(self, lab: Cluster) -> None:
        on_all(lab.plan.names, lab.start)


@dataclass(frozen=True, slots=True)
class StandaloneEdit(NodeFault):
    """A node leaves the cluster and runs standalone (`-l`), and files are written on that node.

    Healing restarts the node in cluster mode. If it has made more changes than the other nodes, its
    /etc/pve then replaces theirs (docs/guarantees.md).

    Because of that possible loss, random fault schedules never include this fault.
    """

    name = "edit_alone"
    needs_corosync = True
    files: Annotated[int, Meta(ge=1, le=1000)] = 3  # written to /etc/pve/edits-NODE

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return None

    def inject(self, lab: Cluster) -> None:
        lab.stop(self.node, daemons.ALL)
        lab.start(self.node, [Service.PMXCFS], local=True)
        lab.wait([self.node], alone=True)
        lab.run(self.node, "sh", "-c", EDIT, "sh", f"edits-{self.node}", str(self.files))

    def lapse(self, lab: Cluster) -> str | None:
        extra, _, _ = lab.ask(self.node, "started_with").get(Service.PMXCFS, AS_USUAL)
        return None if "-l" in extra else f"pmxcfs on {self.node} was restarted in cluster mode"

    def heal(self, lab: Cluster) -> None:
        lab.stop(self.node, [Service.PMXCFS])
        lab.start(self.node)


class _OverridingFault(NodeFault):
    """The base class of faults that change how a daemon is started, until they are healed."""

    __slots__ = ()

    def override(self) -> Override:
        """Return the daemon and its settings."""
        raise NotImplementedError

    def inject(self, lab: Cluster) -> None:
        override = self.override()
        lab.stop(self.node, [override.service])
        self._overrides(lab).add(override)
        lab.start(self.node, [override.service])

    def lapse(self, lab: Cluster) -> str | None:
        wanted = self.override()
        _, program, environment = lab.ask(self.node, "started_with").get(wanted.service, AS_USUAL)
        has_variables = (wanted.environment or {}).items() <= (environment or {}).items()
        if has_variables and wanted.program in (None, program):
            return None
        return f"{wanted.service} on {self.node} was restarted with other settings"

    def heal(self, lab: Cluster) -> None:
        override = self.override()
        self._overrides(lab).remove(override)
        lab.stop(self.node, [override.service])
        lab.start(self.node)

    def _overrides(self, lab: Cluster) -> Overrides:
        return Overrides(lab.layout, lab.plan.node(self.node).name)


@dataclass(frozen=True, slots=True)
class ClockSkew(_OverridingFault):
    """A node's daemon is restarted with a wrong clock. Healing restarts it with the real clock.

    The fault survives restarts of the daemon, but not a reboot.
    """

    name = "clock_skew"
    offset_s: int  # how far the clock is ahead (negative: behind); monotonic clocks stay right
    service: Daemon = "pmxcfs"

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names), chance.choice(OFFSETS_S))

    def why_impossible(self, plan: Plan) -> str | None:
        if not self.offset_s:
            return "An offset of 0 would change nothing."
        return _absent(self.service, plan) or NodeFault.why_impossible(self, plan)

    def available(self, lab: Cluster) -> str | None:
        if reason := NodeFault.available(self, lab):
            return reason
        done = lab.exec(self.node, "env", f"LD_PRELOAD={FAKETIME}", "true")
        return NO_FAKETIME if done.stderr else None

    def override(self) -> Override:
        environment = {
            "LD_PRELOAD": FAKETIME,
            "FAKETIME": f"{self.offset_s:+d}",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        return Override(Service(self.service), environment=environment)


@dataclass(frozen=True, slots=True)
class OtherBinary(_OverridingFault):
    """A node is upgraded or downgraded to another pmxcfs executable. Healing reverts that.

    The fault survives restarts of the daemon, but not a reboot.
    """

    name = "other_binary"
    program: str  # the path of the executable, as seen on the node

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        """Return a fault that makes a random node run the pmxcfs executable of another node.

        Only executables that the user has chosen explicitly (`up --binary`) are considered. Return
        None if there are none, or if all nodes run the same one.
        """
        known = sorted({node.binary for node in plan.nodes if node.binary is not None})
        if not known:
            return None
        program = chance.choice(known)
        victims = [node.name for node in plan.nodes if node.binary != program]
        return cls(chance.choice(victims), program) if victims else None

    def available(self, lab: Cluster) -> str | None:
        reason = NodeFault.available(self, lab)
        if reason is None and lab.exec(self.node, "test", "-x", self.program).exit_status != 0:
            reason = f"{self.node} cannot run {self.program}."
            if Capability.SHARED_FOLDERS in lab.provider.capabilities:
                reason += (
                    f" Copy the file to the node, or add its folder to ${MOUNTS} "
                    "before you run `up`."
                )
        return reason

    def override(self) -> Override:
        return Override(Service.PMXCFS, self.program)


@dataclass(frozen=True, slots=True)
class OldConfiguration(NodeFault):
    """A node restarts with an outdated corosync.conf, so its corosync exits.

    Healing copies the current corosync.conf from another node.
    """

    name = "old_configuration"
    needs_corosync = True
    nodes_min = 3  # the others must be quorate without the node, to accept a new configuration

    def inject(self, lab: Cluster) -> None:
        lab.stop(self.node, daemons.ALL)
        others = [name for name in lab.plan.names if name != self.node]
        lab.wait(others, busy=True)
        configuring.publish(lab.provider, configuring.next_conf(lab.provider, others[0]), others)
        # The node may briefly join before its corosync exits. Corosync on the other nodes then
        # keeps listing the node's pmxcfs as a member of the process group (CPG).
        for service in Service:  # corosync exits at once, so don't wait for it as `start` would
            daemons.launch(lab.provider, lab.plan.node(self.node).name, Override(service))

    def heal(self, lab: Cluster) -> None:
        lab.kill(self.node, daemons.ALL)
        other = next(name for name in lab.plan.names if name != self.node)
        configuring.copy(lab.provider, other, self.node)
        lab.start(self.node)
