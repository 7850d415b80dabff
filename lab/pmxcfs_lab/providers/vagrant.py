"""Nodes that are virtual machines of lab/Vagrantfile.

vagrant makes them, and they answer over ssh.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.node import agent
from pmxcfs_lab.plan import NodePlan, Options, Plan
from pmxcfs_lab.provider import ANSWER_WITHIN_S, LOGS, Completed, Say, on_all
from pmxcfs_lab.providers.docker import FOLDER, FROM_A_CHECKOUT
from pmxcfs_lab.record import Layout

READY_WITHIN_S = 60.0
LAST_LINES = 5

TOOLS = {"vagrant": "vagrant", "ssh": "openssh-client", "rsync": "rsync"}
"""Program -> Debian's package."""

HYPERVISORS = ("VBoxManage", "libvirtd", "virtqemud")
"""Programs of VirtualBox and libvirt, of which one is needed."""

PACKAGES = "/srv/pmxcfs/lab"
"""Where lab/Vagrantfile puts our packages."""

PUT = 'mkdir -p "$(dirname "$1")" && cat >"$1" && chmod 755 "$1"'
START_AGENT = """
systemctl is-active --quiet pmxcfs-lab-node && exit
exec systemd-run --quiet --collect --unit=pmxcfs-lab-node --property=KillMode=mixed \\
    --setenv=PYTHONPATH="$PYTHONPATH" "$@" -m pmxcfs_lab.node.agent
"""
KEPT_OPEN = """
Host *
  ControlMaster auto
  ControlPath {folder}/ssh-%n
  ControlPersist 60
  BatchMode yes
  LogLevel ERROR
"""
"""Put before vagrant's ssh-config: a new connection takes seconds."""

BY_SSH = (b"ssh: ", b"Connection ", b"Timeout, server", b"kex_exchange", b"client_loop", b"mux_")
SSH_FAILED = 255
"""The exit status of ssh if it could not run the command."""

AS_IN_A_SHELL = '"$@"; exit $?'
"""Returns 128 + N if signal N ends the command, which ssh and sudo would hide."""


class VagrantLab(Lab):
    """A lab whose nodes are virtual machines; whoever runs them has the first address."""

    provider = "vagrant"
    offset = 10
    python = "/usr/lib/pmxcfs/bin/python"
    path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

    def __init__(self, layout: Layout, say: Say = lambda _: None) -> None:
        super().__init__(layout, say)
        self._known = layout.state / "vagrant"
        self._config = self._known / "ssh-config"
        # VirtualBox allows 56 to 63 without being told.
        self.network = f"192.168.{56 + zlib.crc32(layout.lab.encode()) % 8}"

    def missing(self, options: Options) -> Iterator[tuple[str, str]]:
        if os.geteuid() != 0:
            yield "root", "run this with sudo"
        if not (FOLDER / "Vagrantfile").is_file():
            yield "lab/Vagrantfile", FROM_A_CHECKOUT
        for program, package in TOOLS.items():
            if shutil.which(program) is None:
                yield program, f"run `apt-get install {package}`"
        if not any(map(shutil.which, HYPERVISORS)):
            packages = "vagrant-libvirt libvirt-daemon-system qemu-system-x86"
            yield "libvirt or VirtualBox", f"run `apt-get install {packages}`"

    def make_nodes(self, plan: Plan, guard_fd: int) -> None:
        self._layout.run.mkdir(mode=0o755, parents=True, exist_ok=True)
        self._known.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._say(
            f"vagrant is creating {', '.join(plan.names)} (new machines take tens of minutes)"
        )
        vagrant = ["vagrant", "up", "--no-color", *plan.names]
        done = subprocess.run(
            vagrant, stdout=sys.stderr, env=self._environment, pass_fds=[guard_fd]
        )
        if done.returncode != 0:
            raise LabError("vagrant up failed.", "Its last output is above.")
        machines = self._vagrant("ssh-config", *plan.names)
        self._config.write_text(KEPT_OPEN.format(folder=self._layout.run) + machines)
        on_all(plan.names, lambda name: self._introduce(plan, plan.node(name)))

    def remove_nodes(self) -> None:
        if any(self._known.glob("machines/*/*/id")):
            self._vagrant("destroy", "--force")
        shutil.rmtree(self._known, ignore_errors=True)
        shutil.rmtree(self._layout.run, ignore_errors=True)

    def running(self) -> tuple[str, ...]:
        lines = self._vagrant("status", "--machine-readable").splitlines()
        fields = [line.split(",") for line in lines]
        return tuple(sorted(field[1] for field in fields if field[2:4] == ["state", "running"]))

    def exec(self, node: str, *argv: str, stdin: bytes = b"", timeout_s: float = 60.0) -> Completed:
        done = super().exec(node, *argv, stdin=stdin, timeout_s=timeout_s)
        if done.exit_status == SSH_FAILED and done.stderr.startswith(BY_SSH):
            said = _last(done.stderr)
            raise LabError(f"{node} cannot be reached: {said}", "`up` boots it again.")
        return done

    def enter_argv(self, node: str, argv: Sequence[str]) -> list[str]:
        """See Nodes: ssh gives a terminal only to whoever has one."""
        if not self._config.is_file():
            raise LabError(f"{node} is not running.", "`up` starts it.")
        terminal = "-t" if sys.stdout.isatty() else "-T"
        environment = [f"PATH={self.path}", f"PYTHONPATH={PACKAGES}"]
        command = ["sudo", "--", "env", *environment, "sh", "-c", AS_IN_A_SHELL, "sh", *argv]
        return ["ssh", "-F", str(self._config), terminal, node, shlex.join(command)]

    def _send(self, node: str, socket: str, request: dict[str, Any], within_s: float) -> Any:  # noqa: ANN401
        path = str(agent.FOLDER / socket)
        program = (self.python, "-m", "pmxcfs_lab.control", path, json.dumps(request))
        done = self.exec(node, *program, timeout_s=within_s)
        if done.exit_status != 0:
            raise LabError(f"{node}: {_last(done.stderr)}")
        return json.loads(done.stdout)

    def logs(self, node: str) -> Mapping[str, Path]:
        """See Nodes: new copies if the machine is reachable, else the last ones."""
        state = self._layout.node_state(node)
        (state / "log" / "corosync").mkdir(mode=0o755, parents=True, exist_ok=True)
        with suppress(LabError):
            for path in LOGS.values():
                found = self.exec(node, "cat", f"/var/{path}", timeout_s=ANSWER_WITHIN_S)
                if found.exit_status == 0:
                    (state / path).write_bytes(found.stdout)
        return super().logs(node)

    @property
    def _environment(self) -> dict[str, str]:
        """What the Vagrantfile reads: it describes all machines that there can be."""
        return {
            **os.environ,
            "VAGRANT_CHECKPOINT_DISABLE": "1",
            "VAGRANT_CWD": str(FOLDER),
            "VAGRANT_DOTFILE_PATH": str(self._known),
            "NODES": str(self.nodes_max),
            "SUBNET": self.network,
            "CLUSTER": self._layout.lab,
            "AUTOSTART": "no",
        }

    def _vagrant(self, *words: str) -> str:
        """Return what vagrant says."""
        done = subprocess.run(
            ["vagrant", *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=self._environment,
        )
        if done.returncode != 0:
            lines = (done.stderr or done.stdout).strip().splitlines()
            said = "\n".join(lines[-LAST_LINES:])
            raise LabError(f"`vagrant {' '.join(words)}` failed.", said)
        return done.stdout

    def _introduce(self, plan: Plan, node: NodePlan) -> None:
        """Start a machine's agent, and give it the node's settings."""
        if node.binary is not None:
            program = Path(node.binary).read_bytes()
            self.run(node.name, "sh", "-c", PUT, "sh", node.binary, stdin=program)
        settings = [f"--setenv={name}={value}" for name, value in plan.settings(node).items()]
        self.run(node.name, "sh", "-c", START_AGENT, "sh", *settings, self.python)
        self._wait_until_ready(node.name, READY_WITHIN_S)


def _last(text: bytes) -> str:
    return (text.decode(errors="replace").strip().splitlines() or ["it printed nothing"])[-1]
