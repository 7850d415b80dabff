"""The members that `Lab` had in earlier releases. Each one warns, and calls its successor."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path

from pmxcfs_lab.cluster import configuring, daemons, observing
from pmxcfs_lab.cluster.overrides import Override
from pmxcfs_lab.cluster.status import NodeStatus
from pmxcfs_lab.deprecation import deprecated
from pmxcfs_lab.host.record import read_record
from pmxcfs_lab.network.links import Quality, Rule
from pmxcfs_lab.plan import Options, Plan, make_plan, reference
from pmxcfs_lab.provider import Capability, Completed, Provider, Service

ENDED_WITHIN_S = {"SIGTERM": daemons.STOPPED_WITHIN_S, "SIGKILL": daemons.KILLED_WITHIN_S}


class FormerMembers(ABC):
    """The base class of `Lab`."""

    @property
    @abstractmethod
    def provider(self) -> Provider: ...

    # Until 0.2.0

    @property
    @deprecated("layout.active_faults")
    def active_faults(self) -> Path:
        return self.provider.layout.active_faults

    @property
    @deprecated("provider.capabilities")
    def capabilities(self) -> frozenset[Capability]:
        return self.provider.capabilities

    @property
    @deprecated("provider.nodes_max")
    def nodes_max(self) -> int:
        return self.provider.nodes_max

    @property
    @deprecated("interpreter")
    def python(self) -> str:
        return self.provider.python

    @property
    @deprecated("plan.network")
    def network(self) -> str:
        return self._addressed_plan().network

    @property
    @deprecated("plan.offset")
    def offset(self) -> int:
        return self._addressed_plan().offset

    @deprecated("attach_argv")
    def enter_argv(self, node: str, argv: Sequence[str]) -> list[str]:
        return self.provider.enter_argv(self._addressed_plan().resolve(reference(node)), argv)

    @deprecated("provider.exec_in_network")
    def exec_in_network(self, node: str, script: str, timeout_s: float) -> Completed:
        return self.provider.exec_in_network(
            self._addressed_plan().resolve(reference(node)), script, timeout_s
        )

    @deprecated("check")
    def missing(self, options: Options) -> Iterable[tuple[str, str]]:
        return self.provider_for(options).missing(options)

    @deprecated("provider.make_nodes")
    def make_nodes(self, plan: Plan, guard_fd: int) -> None:
        self.provider_for(plan.options).make_nodes(plan, guard_fd)

    @deprecated("provider.remove_node")
    def remove_node(self, node: str) -> None:
        self.provider.remove_node(self._addressed_plan().resolve(reference(node)))

    @deprecated("provider.remove_nodes")
    def remove_nodes(self) -> None:
        self.provider.remove_nodes()

    @deprecated("pmxcfs_lab.cluster.daemons.unusual_services")
    def unusual_services(self, node: str) -> list[Service]:
        return daemons.unusual_services(
            self.provider, self._addressed_plan().resolve(reference(node))
        )

    @deprecated("start")
    def wait_for_corosync(self, node: str) -> None:
        observing.wait_for_corosync(self.provider, self._addressed_plan().resolve(reference(node)))

    # Until 0.1.0

    @deprecated("quick_statuses")
    def glances(
        self, nodes: Sequence[str] | None = None, *, with_tree: bool = False
    ) -> list[NodeStatus]:
        return observing.quick_statuses(self.provider, nodes, with_tree=with_tree)

    @deprecated("links().shape")
    def shape(self, key: str, rules: Sequence[Rule]) -> None:
        self.provider.links().shape(key, rules)

    @deprecated("links().lacks")
    def lacks_quality(self, quality: Quality) -> str | None:
        return self.provider.links().lacks(quality)

    @deprecated("pmxcfs_lab.cluster.daemons.launch")
    def start_unattended(self, node: str, service: Service) -> None:
        daemons.launch(self.provider, node, Override(service))

    @deprecated("pmxcfs_lab.cluster.configuring.copy")
    def copy_configuration(self, from_: str, to: str) -> None:
        configuring.copy(self.provider, from_, to)

    @deprecated("pmxcfs_lab.cluster.configuring.publish")
    def publish_configuration(self, nodes: Sequence[str]) -> None:
        configuring.publish(self.provider, configuring.next_conf(self.provider, nodes[0]), nodes)

    @abstractmethod
    def provider_for(self, options: Options) -> Provider: ...

    def _addressed_plan(self) -> Plan:
        layout = self.provider.layout
        if record := read_record(layout.record):
            return record.plan
        with self.provider.assign_addresses(make_plan(layout.lab, 1)) as plan:
            return plan
