"""Light nodes: namespaces that run corosync and pmxcfs on the host's files, without systemd."""

import grp
import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host import ports, processes
from pmxcfs_lab.node import corosync_conf, host, init
from pmxcfs_lab.node.init import PATH
from pmxcfs_lab.plan import NodePlan, Options, Plan
from pmxcfs_lab.providers.namespaces import Namespaces, in_network

COROSYNC = {"corosync": "corosync", "corosync-quorumtool": "corosync"}
QUORUM_DEVICE = {name: name for name in ("corosync-qnetd", "corosync-qdevice")}

FLUSHED_WITHIN_S = 2.0


class LightNodes(Namespaces):
    """Nodes whose process 1 is `node.init`."""

    python = sys.executable

    _dropped_at_start = _dropped_on_entry = ("sys_boot",)
    _start_command = "up"

    def missing(self, options: Options) -> Iterator[tuple[str, str]]:
        yield from super().missing(options)
        if "www-data" not in {group.gr_name for group in grp.getgrall()}:
            yield "the group www-data", "run `groupadd --system www-data`"
        if shutil.which("pmxcfs", path=PATH) is None:
            yield "the command pmxcfs", f"install the package with `{sys.executable} -m pip`"

    def logs(self, node: str) -> Mapping[str, Path]:
        with suppress(LabError):  # the agent copies pending output before it answers
            self.ask(node, "states", within_s=FLUSHED_WITHIN_S)
        return super().logs(node)

    def _make(self, plan: Plan, nodes: Sequence[NodePlan]) -> list[str]:
        created = super()._make(plan, nodes)
        for node in nodes:
            ports.start_forwarder(
                self.layout, plan, node.name, in_network(self._pid(node.name)), self.say
            )
        return created

    def _kill(self, name: str) -> None:
        ports.stop_forwarders(self.layout, name)
        super()._kill(name)

    def _programs(self, options: Options) -> Mapping[str, str]:
        return COROSYNC | (QUORUM_DEVICE if options.qdevice else {})

    def _spawn(self, plan: Plan, node: str, python: Sequence[str], log: Path) -> None:
        shared = host.shareable([os.path.realpath("/proc/self/cwd"), *self._shared()])
        arguments = [node, str(self.layout.node_state(node)), corosync_conf.hosts(plan), *shared]
        processes.spawn([*python, init.__name__, *arguments], self.layout.process(node), log)

    def _environment(self) -> list[str]:
        return [f"PATH={PATH}", "HOME=/root"]
