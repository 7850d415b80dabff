"""Prepares the files, ports and cgroup that the host needs to boot a node from an image."""

import json
import os
import shlex
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from pmxcfs_lab import cgroups, machines
from pmxcfs_lab.corosync_conf import hosts
from pmxcfs_lab.node import boot, host
from pmxcfs_lab.plan import Options, Plan
from pmxcfs_lab.provider import BINDS, ProgressCallback
from pmxcfs_lab.record import STATE_ROOT, Layout
from pmxcfs_lab.root_disk import RootDisk


def missing(image: str, options: Options) -> Iterator[tuple[str, str]]:
    """Yield a pair (missing prerequisite, how to get it) for each obstacle to booting `image`.

    The lab's `options` determine which programs the image needs. For example, a lab with a quorum
    device needs corosync-qnetd.
    """
    if cgroups.root() is None:
        yield "cgroup2", "mount the cgroup2 file system on /sys/fs/cgroup"
    state = STATE_ROOT if STATE_ROOT.exists() else STATE_ROOT.parent
    if subprocess.check_output(["stat", "--file-system", "--format=%T", state]) == b"overlayfs\n":
        yield (
            "a file system other than overlayfs for its data",
            f"start the container with `--volume {STATE_ROOT}`",
        )
    if "," in image or "/" in image.split(":"):
        yield (
            "an image folder that overlayfs can mount",
            "choose a folder other than /, with no comma in its path",
        )
        return
    needs = {"lib/systemd/systemd": "systemd"}
    if not options.bare:
        needs |= {"sbin/corosync": "corosync", "bin/pmxcfs": "pmxcfs or pve-cluster"}
    if options.qdevice:
        needs |= {"sbin/corosync-qdevice": "corosync-qdevice"}
        needs |= {"bin/corosync-qnetd": "corosync-qnetd"}
    prefixes = [Path(layer, usr) for layer in image.split(":") for usr in ("usr", "usr/local", "")]
    for path, package in needs.items():
        if not any(os.path.lexists(prefix / path) for prefix in prefixes):
            yield (
                f"an image with /usr/{path}",
                f"choose an image in which {package} is installed",
            )


def prepare(
    layout: Layout, plan: Plan, node: str, shared: Sequence[str], listeners: dict[str, int]
) -> boot.BootParameters:
    """Create the password, ssh key and folders for booting a node; return its boot parameters.

    `shared` lists the host folders to mount in the node. `listeners` maps each forwarded TCP port
    of the node to the descriptor of a listening socket on the host.
    """
    machines.make_secrets(layout.secrets)
    cgroups.remove(layout, node)  # a cgroup with systemd's controllers cannot be entered
    state = layout.node_state(node)
    state.chmod(0o700)  # its overlay may have setuid programs
    is_new = not (state / f"upper{boot.LAB_KEY}").exists()
    # Don't mount over /var/log: the image's packages have folders there.
    own = ["agent"] if plan.options.bare else [name for name in BINDS if name != "log"]
    if plan.options.root_disk:
        folders, own = {name: BINDS[name] for name in own if name != "agent"}, ["agent"]
        is_new = RootDisk(layout, node).create(str(plan.options.image), folders)
    binds = {str(state / name): BINDS[name] for name in own} | {path: path for path in shared}
    for folder in host.key_folders() if shared else ():
        if any(folder.is_relative_to(path) for path in shared):
            keys = state / f"ssh-{folder.parent.name}"
            keys.mkdir(mode=0o700, exist_ok=True)
            binds[str(keys)] = str(folder)
    binds |= {each.binary: each.binary for each in plan.nodes if each.binary}
    return boot.BootParameters(
        image=str(plan.options.image),
        has_root_disk=plan.options.root_disk,
        state=str(state),
        cgroup=str(cgroups.folder(layout, node)),
        secrets=str(layout.secrets) if is_new else None,
        files=_first_boot_files(plan, node) if is_new else {},
        binds=binds,
        listeners=listeners,
        addresses={f"eth{link}": plan.address(node, link) for link in range(plan.options.links)},
        target="default.target" if plan.options.bare else "basic.target",
    )


def listen(layout: Layout, node: str, stack: ExitStack, say: ProgressCallback) -> dict[str, int]:
    """Open listening sockets on the host for a machine's forwarded ssh and API ports.

    Returns the sockets' descriptors, keyed by the port number on the machine.

    The port numbers of the previous boot are reused if they are free.
    """
    path = layout.ports(node)
    before = json.loads(path.read_text()) if path.exists() else {}
    sockets = {}
    for port in (str(machines.SSH), str(machines.API)):
        try:
            listener = socket.create_server((machines.HOST, before.get(port, 0)))
        except OSError:
            say(
                f"{node}: host port {before.get(port)} is in use, so another port is forwarded; "
                f"to see the new port, run `pmxcfs-lab access {node}`"
            )
            listener = socket.create_server((machines.HOST, 0))
        sockets[port] = stack.enter_context(listener)
    new = path.with_suffix(".new")
    new.write_text(json.dumps({port: one.getsockname()[1] for port, one in sockets.items()}))
    new.rename(path)
    return {port: one.fileno() for port, one in sockets.items()}


def _first_boot_files(plan: Plan, node: str) -> dict[str, str]:
    files = {
        "/etc/hostname": f"{node}\n",
        "/etc/hosts": hosts(plan),
        "/etc/machine-id": f"{os.urandom(16).hex()}\n",
        "/etc/fstab": "",  # the disks that the image lists do not exist here
    }
    if plan.options.daemon:
        files["/etc/default/pmxcfs"] = f'DAEMON_OPTS="{shlex.join(plan.options.daemon)}"\n'
    return files
