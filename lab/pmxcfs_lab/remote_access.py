"""Remote access to the nodes: a login shell, and an inventory for Ansible.

Nodes created with `up --image` are reached through their ssh server. For all other nodes, Ansible
runs this module in place of the ssh program, so it needs no connection plugin:

    python -m pmxcfs_lab.remote_access LAB OPTIONS... NODE CMD
"""

import json
import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import IN_NESTED_KERNEL
from pmxcfs_lab.provider import Capability

GROUP = "pmxcfs"

SSH_OPTIONS = (
    *("-o", "UserKnownHostsFile=/dev/null", "-o", "StrictHostKeyChecking=no"),
    *("-o", "IdentitiesOnly=yes", "-o", "LogLevel=ERROR"),
)
"""ssh options that skip host key checks, since later labs reuse the local ports with new keys."""

LAUNCHER_CHECKOUT = os.environ.get("PMXCFS_LAB_CHECKOUT")
"""Set if the user, and so Ansible, is outside of the container or nested kernel of the lab."""

UNREACHABLE = 255
"""The exit status by which ssh reports its own failure."""


def require_running(lab: Lab, node: str) -> None:
    """Raise LabError for a stopped container or VM, whose error would pass for a command's."""
    if Capability.NAMESPACES not in lab.provider.capabilities:  # there, `attach_argv` checks
        try:
            lab.services(node)
        except LabError:
            if lab.plan.node(node).name not in lab.running():
                raise LabError(
                    f"{node} is not running.", "Start it with `pmxcfs-lab up`."
                ) from None


def become(lab: Lab, node: str, command: Sequence[str]) -> None:
    """Replace this process with a command on a node."""
    argv = lab.attach_argv(node, command)
    require_running(lab, node)
    os.execvp(argv[0], argv)


def shell_argv(lab: Lab, node: str, command: Sequence[str]) -> list[str]:
    """Return the host command that runs `command` in a shell on a node.

    If `command` is empty, the host command opens a login shell.
    """
    if Capability.SSH not in lab.provider.capabilities:
        require_running(lab, node)
        script = " ".join(command) or 'exec "$(command -v bash || echo sh)"'
        return lab.attach_argv(node, ["sh", "-c", f"cd; {script}"])
    lab.attach_argv(node, [])  # raises LabError if the machine is off
    if lab.exec(node, "test", "-x", "/usr/sbin/sshd").exit_status != 0:
        advice = "Add openssh-server to the image, or use `pmxcfs-lab exec`."
        raise LabError(f"{node} has no ssh server.", advice)
    access = lab.access(node)
    options = ["-F", "/dev/null", *SSH_OPTIONS, "-i", access.key_file, "-p", str(access.ssh_port)]
    return ["ssh", *options, "--", f"root@{access.host}", *command]


def inventory(lab: Lab) -> str:
    """Return an inventory for Ansible as JSON, which is also YAML."""
    plan = lab.plan
    variables = _with_ssh if Capability.SSH in lab.provider.capabilities else _without_ssh
    hosts = {
        node: {"pmxcfs_address": plan.address(node), **variables(lab, node)} for node in plan.names
    }
    shared = {"ansible_connection": "ssh", "ansible_user": "root", "ansible_pipelining": True}
    return json.dumps({GROUP: {"hosts": hosts, "vars": shared}}, indent=2)


def _with_ssh(lab: Lab, node: str) -> dict[str, object]:
    access = lab.access(node)
    return {
        "ansible_host": access.host,
        "ansible_port": access.ssh_port,
        "ansible_ssh_private_key_file": access.key_file,
        "ansible_ssh_common_args": shlex.join(SSH_OPTIONS),
        "ansible_host_key_checking": False,
        "ansible_python_interpreter": "/usr/bin/python3",
        "pmxcfs_lab": asdict(access),
    }


def _ssh_program(lab: Lab) -> Path:
    if LAUNCHER_CHECKOUT:
        return Path(LAUNCHER_CHECKOUT, "lab/container/ssh.sh")
    program = lab.folder / "ssh"
    if not program.exists():
        words = shlex.join([sys.executable, "-P", "-m", __spec__.name, lab.name])
        program.write_text(f'#!/bin/sh\nexec {words} "$@"\n')
        program.chmod(0o755)
    return program


def _without_ssh(lab: Lab, _node: str) -> dict[str, object]:
    place = "nested-kernel" if IN_NESTED_KERNEL else "container"
    launcher_options = f"-o Lab={lab.name} -o Place={place}"
    return {
        "ansible_ssh_executable": str(_ssh_program(lab)),
        "ansible_ssh_transfer_method": "piped",
        "ansible_ssh_args": launcher_options if LAUNCHER_CHECKOUT else "",  # no connection sharing
        "ansible_python_interpreter": lab.interpreter,
        "ansible_remote_tmp": "/run/ansible/tmp",  # the default is in /root, which is the host's
        "ansible_async_dir": "/run/ansible/async",
    }


def main() -> None:
    """Run a command on a node as a substitute for ssh, when called by Ansible.

    The last two command-line arguments are the node and the command.
    """
    name, *_, node, command = sys.argv[1:]
    try:
        argv = shell_argv(open_lab(name, print), node, [command])
    except LabError as error:
        print(error, error.hint, file=sys.stderr)
        raise SystemExit(UNREACHABLE) from None
    os.execvp(argv[0], argv)


if __name__ == "__main__":
    main()
