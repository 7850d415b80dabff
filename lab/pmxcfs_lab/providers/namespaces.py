"""Nodes made of Linux namespaces: no container engine, only root and util-linux.

The network is one bridge a link, in a network namespace of its own: nothing of it is visible on the
host, and a container engine's packet filter cannot drop its frames. With `up --switch` every
interface is a TAP device of the lab's own switch instead.
"""

import grp
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence

from pmxcfs_lab import processes
from pmxcfs_lab.corosync_conf import hosts
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.links import SwitchControl, ethernet_address
from pmxcfs_lab.node.init import PATH
from pmxcfs_lab.plan import NODES_MAX, NodePlan, Options, Plan
from pmxcfs_lab.provider import Capability, wait_until_answered

SWITCH = "switch"
"""Name of the process that holds the bridges' network namespace, or is the lab's own switch."""

NAMESPACES = ["--mount", "--uts", "--ipc", "--net"]
READY_WITHIN_S = 20.0 * PATIENCE
COMMAND_WITHIN_S = 20.0 * PATIENCE

PROGRAMS = {
    "corosync": "corosync",
    "corosync-quorumtool": "corosync",
    "ip": "iproute2",
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "setsid": "util-linux",
    "mount": "mount",
}
QUORUM_DEVICE = {name: name for name in ("corosync-qnetd", "corosync-qdevice")}
"""Program -> Debian package."""


class NamespacesLab(Lab):
    """A lab whose nodes are Linux namespaces."""

    provider = "namespaces"
    nodes_max = NODES_MAX
    capabilities = frozenset(Capability)
    python = sys.executable

    def missing(self, options: Options) -> Iterator[tuple[str, str]]:
        if os.geteuid() != 0:
            yield "root", "run this with sudo"
            return
        programs = PROGRAMS | (QUORUM_DEVICE if options.qdevice else {})
        absent = {programs[name] for name in programs if shutil.which(name, path=PATH) is None}
        if packages := sorted(absent):
            yield ", ".join(packages), f"run `apt-get install {' '.join(packages)}`"
        try:
            os.close(os.open("/dev/fuse", os.O_RDWR))
        except OSError:
            yield "FUSE", "run `modprobe fuse`, or start the container with `--device /dev/fuse`"
        if "www-data" not in {group.gr_name for group in grp.getgrall()}:
            yield "the group www-data", "run `groupadd --system --gid 33 www-data`"
        if shutil.which("pmxcfs", path=PATH) is None:
            yield "the command pmxcfs", f"install the package with `{sys.executable} -m pip`"
        attempt = ["unshare", "--fork", "--pid", *NAMESPACES, "true"]
        if shutil.which("unshare") and subprocess.run(attempt, capture_output=True).returncode:
            yield "the right to create namespaces", "start the container with `--privileged`"

    def make_nodes(self, plan: Plan, guard_fd: int) -> None:
        self._layout.run.mkdir(mode=0o755, parents=True, exist_ok=True)
        self._layout.state.mkdir(mode=0o755, parents=True, exist_ok=True)
        if not self._is_running(SWITCH):  # nodes that lost their switch have no cable any more
            self._end_all(plan.hosts)
            self._make_switch(plan.options)
        absent = [machine for machine in plan.machines if not self._is_running(machine.name)]
        for machine in absent:
            self._say(f"creating {machine.name}")
            self._spawn(plan, machine)
        for machine in absent:
            self._wait_until_ready(machine.name, READY_WITHIN_S)
            self._plug_in(plan, machine)

    def remove_nodes(self) -> None:
        names = self._layout.recorded_processes()
        self._end_all(sorted(names, key=lambda name: name == SWITCH))
        shutil.rmtree(self._layout.run, ignore_errors=True)

    def remove_node(self, node: str) -> None:
        self._end_all([node])

    def running(self) -> tuple[str, ...]:
        names = self._layout.recorded_processes()
        return tuple(name for name in names if name != SWITCH and self._is_running(name))

    def enter_argv(self, node: str, argv: Sequence[str]) -> list[str]:
        pid = self._pid(node)
        enter = ["nsenter", f"--target={pid}", f"--pid=/proc/{pid}/ns/pid_for_children"]
        enter += ["--root", f"--wd=/proc/{pid}/root"]  # we may be in a chroot
        return [*enter, *NAMESPACES, "--", "env", f"PATH={PATH}", *argv]

    def switch(self) -> SwitchControl:
        path = self._layout.run / "switch.sock"
        return SwitchControl(path) if path.exists() else super().switch()

    def _make_switch(self, options: Options) -> None:
        path, log = self._layout.run / "switch.sock", self._layout.state / "switch.log"
        path.unlink(missing_ok=True)
        program = [sys.executable, "-m", "pmxcfs_lab.switch", str(path)]
        argv = program if options.switch else ["sleep", "infinity"]
        within = ["unshare", "--net", "--mount"]
        pid = processes.spawn(argv, self._layout.process(SWITCH), log, within)
        if options.switch:
            wait_until_answered(SWITCH, SwitchControl(path).now, READY_WITHIN_S)
            return
        lines = ["link set lo up"]
        for link in range(options.links):
            bridge = "type bridge stp_state 0 forward_delay 0 mcast_snooping 0"
            lines += [f"link add link{link} {bridge}", f"link set link{link} up"]
        _ip(pid, lines)

    def _plug_in(self, plan: Plan, node: NodePlan) -> None:
        """Give a node its interfaces with their addresses."""
        pid = self._pid(node.name)
        lines = ["link set lo up"]
        for link in range(plan.options.links):
            device = f"eth{link}"
            port = f"p{pid}-{link}"  # the cable of a node that ended may still be there
            if plan.options.switch:
                numbers = {"node_id": node.node_id, "link": link}
                self.switch().ask("plug", node=node.name, interface=port, **numbers)
                _ip(self._pid(SWITCH), [f"link set {port} netns {pid} name {device}"])
                address = ethernet_address(link, node.node_id).hex(":")
                lines.append(f"link set {device} address {address}")
            else:
                cable = f"link add {port} type veth peer name {device} netns {pid}"
                _ip(self._pid(SWITCH), [cable, f"link set {port} master link{link} up"])
            lines.append(f"addr add {plan.address(node.name, link)}/24 dev {device}")
            lines.append(f"link set {device} up")
        _ip(pid, lines)

    def _spawn(self, plan: Plan, node: NodePlan) -> None:
        """Start a node's first process, which builds the node while we do other things."""
        state = self._make_folders(node.name)
        unshare = ["unshare", "--fork", "--kill-child", "--pid", *NAMESPACES, "--mount-proc"]
        settings = (f"{key}={value}" for key, value in plan.settings(node).items())
        program = [sys.executable, "-m", "pmxcfs_lab.node.init", node.name, str(state), hosts(plan)]
        argv = [*unshare, "env", *settings, *program]
        processes.spawn(argv, self._layout.process(node.name), state / "init.log")

    def _is_running(self, name: str) -> bool:
        return processes.pid_of(self._layout.process(name)) is not None

    def _pid(self, name: str) -> int:
        """Return the process that holds the namespaces of a node, or of the switch."""
        pid = processes.pid_of(self._layout.process(name))
        if pid is None:
            raise LabError(f"{name} is not running.", "`pmxcfs-lab up` starts it again.")
        return pid

    def _end_all(self, names: Iterable[str]) -> None:
        for name in names:
            processes.kill_and_wait(self._layout.process(name))
            self._layout.process(name).unlink(missing_ok=True)


def _ip(pid: int, lines: Iterable[str]) -> None:
    """Run `ip` on lines in the network namespace of a process."""
    argv = ["nsenter", f"--net=/proc/{pid}/ns/net", "ip", "-batch", "-"]
    text = "\n".join(lines) + "\n"
    done = processes.run_within(COMMAND_WITHIN_S, argv, input=text, capture_output=True)
    if done.returncode != 0:
        said = done.stderr.strip()
        raise LabError(f"The network could not be changed: {said}", f"The commands were:\n{text}")
