"""The provider of machines."""

import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import QUICK_POLL_S, wait_while
from pmxcfs_lab.host import cgroups, ports, processes
from pmxcfs_lab.host.record import IS_ROOT, lab_lock
from pmxcfs_lab.host.root_disk import RootDisk
from pmxcfs_lab.node import boot
from pmxcfs_lab.node.paths import MACHINE_PYTHON, SYSTEM_PATH
from pmxcfs_lab.plan import NodePlan, Options, Plan
from pmxcfs_lab.provider import Access, Capability, Power
from pmxcfs_lab.providers.machines import booting, keeper, parts
from pmxcfs_lab.providers.machines.booting import BOOTED_WITHIN_S
from pmxcfs_lab.providers.machines.images import store
from pmxcfs_lab.providers.namespaces import Namespaces, missing_device

ROOT_DISK_PROGRAMS = {"mke2fs": "e2fsprogs", "fsfreeze": "util-linux", "losetup": "mount"}

COPY_LOGS = {
    "pmxcfs.log": ("journalctl", "-q", "--unit=pve-cluster"),
    "corosync.log": ("journalctl", "-q", "--unit=corosync"),
    "corosync/corosync.log": ("cat", "/var/log/corosync/corosync.log"),
}
"""Maps each log file on the host to the command that prints its content on a machine."""


class Machines(Namespaces, Power):
    """Nodes whose process 1 is `node.boot`, and then the systemd of their image."""

    python = MACHINE_PYTHON
    capabilities = Namespaces.capabilities | {
        Capability.IMAGES,
        Capability.POWER,
        Capability.ROOT_DISKS,
        Capability.SSH,
        Capability.WATCHDOG,
    }
    installs_our_daemon = False

    # Keeping CAP_SYS_BOOT is safe: in a PID namespace, reboot(2) only terminates that namespace.
    _dropped_at_start = ()  # `node.boot` drops CAP_MKNOD once it has filled /dev
    _dropped_on_entry = ("mknod",)
    _start_command = "boot {node}"

    def missing(self, options: Options) -> Iterator[tuple[str, str]]:
        if not IS_ROOT:
            yield "root privileges to boot nodes from an image", "run this with sudo"
            return
        yield from super().missing(options)
        yield from parts.missing(str(options.image), options)
        if options.root_disk:
            yield from missing_device("loop devices", "/dev/loop-control", "loop")

    def finish_booting(self, nodes: Sequence[str]) -> None:
        booting.finish(self, nodes)

    def failed_services(self, node: str) -> list[str]:
        return booting.failed_services(self, node)

    def logs(self, node: str) -> Mapping[str, Path]:
        """Copy a machine's logs to the host. If it is off, the earlier copies are returned."""
        folder = self.layout.node_state(node) / "log"
        (folder / "corosync").mkdir(parents=True, exist_ok=True)
        with suppress(LabError):
            for name, argv in COPY_LOGS.items():
                (folder / name).write_bytes(self.exec(node, *argv).stdout)
        return super().logs(node)

    def find_image(self, text: str) -> str:
        return store.find(text, self.say)

    def access(self, node: str) -> Access:
        return parts.access(self.layout, node)

    def power(self) -> Power:
        return self

    def power_off(self, node: str) -> None:
        self._kill(node)

    def power_on(self, node: str) -> None:
        plan = self.plan
        self._make(plan, [plan.node(node)])

    def reboot(self, node: str) -> None:
        keepers = keeper.pid_files(self.layout.run, node)
        before = self._pid(node)
        self.run(node, "systemctl", "--no-block", "reboot")

        def reason() -> str | None:
            return "the node has not restarted yet" if any(map(processes.pid_of, keepers)) else None

        wait_while(reason, 2 * BOOTED_WITHIN_S, f"{node} did not reboot")
        if processes.pid_of(self.layout.process(node)) in (None, before):
            raise LabError(f"{node} did not boot again: {self._init_log_tail(node)}")

    def image_of(self, node: str) -> str:
        options = self.plan.options
        if options.root_disk:
            raise LabError("A machine with a root disk cannot serve as an image.")
        return f"{self.layout.node_state(node) / 'upper'}:{options.image}"

    def _programs(self, options: Options) -> Mapping[str, str]:
        return {"ssh-keygen": "openssh-client"} | (ROOT_DISK_PROGRAMS if options.root_disk else {})

    def _make(self, plan: Plan, nodes: Sequence[NodePlan]) -> list[str]:
        with ExitStack() as locks:
            for node in nodes:  # it may be rebooting right now
                locks.enter_context(lab_lock(self.layout.run / node.name, BOOTED_WITHIN_S))
            created = super()._make(plan, nodes)
            for name in created:
                has_booted = ("systemctl", "is-active", "basic.target")
                self._wait_for(name, BOOTED_WITHIN_S, 10 * QUICK_POLL_S, *has_booted)
        return created

    def _spawn(self, plan: Plan, node: str, python: Sequence[str], log: Path) -> None:
        layout = self.layout
        with ExitStack() as stack:
            listeners = ports.bind(layout, node, plan.forwarded(node), stack, self.say)
            parameters = parts.prepare(layout, plan, node, self._shared(), listeners)
            argv = [*python, boot.__name__, json.dumps(asdict(parameters))]
            within = [sys.executable, "-Pm", keeper.__name__, layout.lab, node, str(layout.run)]
            processes.spawn(argv, layout.process(node), log, within, list(listeners.values()))

    def _environment(self) -> list[str]:
        terminal = os.environ.get("TERM", "dumb")
        return ["-i", f"PATH={SYSTEM_PATH}", "HOME=/root", "LC_ALL=C.UTF-8", f"TERM={terminal}"]

    def _kill(self, name: str) -> None:
        for record in keeper.pid_files(self.layout.run, name):  # they could restart the node
            processes.kill_and_wait(record, as_group=True)
            record.unlink(missing_ok=True)
        release = RootDisk(self.layout, name).release
        if not processes.kill_and_wait(self.layout.process(name), unblock=release):
            release()
        self.layout.process(name).unlink(missing_ok=True)
        cgroups.remove(self.layout, name)
