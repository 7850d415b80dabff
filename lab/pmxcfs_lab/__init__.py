"""The lab: runs corosync and pmxcfs clusters on one host, and injects real faults into them.

This package exports the whole public API. A name's module is imported on first use, because pytest
loads the package in every project, and the programs on a node have only the standard library.
"""

from importlib import import_module
from typing import TYPE_CHECKING

_EXPORTS = {
    "cluster.cluster": "Cluster",
    "cluster.process": "Process",
    "cluster.status": "NodeStatus",
    "errors": "LabError LabWarning",
    "eventually": "eventually wait_until",
    "faults.applying": "Active InjectedFault",
    "faults.calls": "Call",
    "faults.catalogue": "FaultKind draw from_json from_words to_json",
    "faults.fault": "Fault NodeFault",
    "faults.timetable": "Timed begin draw_moment events fired",
    "lab": "Lab open_lab",
    "lock_clients": "LockClients",
    "plan": "Options Plan make_plan",
    "plugin.clusters": "Clusters",
    "plugin.running": "Runner",
    "provider": "Access Capability Completed Provider Service ServiceName",
    "runs.checks": "Check",
    "runs.scenario": "Chaos During Scenario",
    "runs.session": "Session",
    "runs.traffic": (
        "Asks Claims Command Guests Locks Program Reads Renewals Status Turns Updates "
        "big_files deposits"
    ),
    "testinfra_backend": "Host Hosts connect",
}
_MODULES = {name: module for module, names in _EXPORTS.items() for name in names.split()}

if TYPE_CHECKING:
    from pmxcfs_lab.cluster.cluster import Cluster as Cluster
    from pmxcfs_lab.cluster.process import Process as Process
    from pmxcfs_lab.cluster.status import NodeStatus as NodeStatus
    from pmxcfs_lab.errors import LabError as LabError
    from pmxcfs_lab.errors import LabWarning as LabWarning
    from pmxcfs_lab.eventually import eventually as eventually
    from pmxcfs_lab.eventually import wait_until as wait_until
    from pmxcfs_lab.faults.applying import Active as Active
    from pmxcfs_lab.faults.applying import InjectedFault as InjectedFault
    from pmxcfs_lab.faults.calls import Call as Call
    from pmxcfs_lab.faults.catalogue import FaultKind as FaultKind
    from pmxcfs_lab.faults.catalogue import draw as draw
    from pmxcfs_lab.faults.catalogue import from_json as from_json
    from pmxcfs_lab.faults.catalogue import from_words as from_words
    from pmxcfs_lab.faults.catalogue import to_json as to_json
    from pmxcfs_lab.faults.fault import Fault as Fault
    from pmxcfs_lab.faults.fault import NodeFault as NodeFault
    from pmxcfs_lab.faults.timetable import Timed as Timed
    from pmxcfs_lab.faults.timetable import begin as begin
    from pmxcfs_lab.faults.timetable import draw_moment as draw_moment
    from pmxcfs_lab.faults.timetable import events as events
    from pmxcfs_lab.faults.timetable import fired as fired
    from pmxcfs_lab.lab import Lab as Lab
    from pmxcfs_lab.lab import open_lab as open_lab
    from pmxcfs_lab.lock_clients import LockClients as LockClients
    from pmxcfs_lab.plan import Options as Options
    from pmxcfs_lab.plan import Plan as Plan
    from pmxcfs_lab.plan import make_plan as make_plan
    from pmxcfs_lab.plugin.clusters import Clusters as Clusters
    from pmxcfs_lab.plugin.running import Runner as Runner
    from pmxcfs_lab.provider import Access as Access
    from pmxcfs_lab.provider import Capability as Capability
    from pmxcfs_lab.provider import Completed as Completed
    from pmxcfs_lab.provider import Provider as Provider
    from pmxcfs_lab.provider import Service as Service
    from pmxcfs_lab.provider import ServiceName as ServiceName
    from pmxcfs_lab.runs.checks import Check as Check
    from pmxcfs_lab.runs.scenario import Chaos as Chaos
    from pmxcfs_lab.runs.scenario import During as During
    from pmxcfs_lab.runs.scenario import Scenario as Scenario
    from pmxcfs_lab.runs.session import Session as Session
    from pmxcfs_lab.runs.traffic import Asks as Asks
    from pmxcfs_lab.runs.traffic import Claims as Claims
    from pmxcfs_lab.runs.traffic import Command as Command
    from pmxcfs_lab.runs.traffic import Guests as Guests
    from pmxcfs_lab.runs.traffic import Locks as Locks
    from pmxcfs_lab.runs.traffic import Program as Program
    from pmxcfs_lab.runs.traffic import Reads as Reads
    from pmxcfs_lab.runs.traffic import Renewals as Renewals
    from pmxcfs_lab.runs.traffic import Status as Status
    from pmxcfs_lab.runs.traffic import Turns as Turns
    from pmxcfs_lab.runs.traffic import Updates as Updates
    from pmxcfs_lab.runs.traffic import big_files as big_files
    from pmxcfs_lab.runs.traffic import deposits as deposits
    from pmxcfs_lab.testinfra_backend import Host as Host
    from pmxcfs_lab.testinfra_backend import Hosts as Hosts
    from pmxcfs_lab.testinfra_backend import connect as connect
else:
    __all__ = sorted(_MODULES)

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *_MODULES})
