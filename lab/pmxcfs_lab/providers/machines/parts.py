"""Prepares the files, ports and cgroup that the host needs to boot a node from an image."""

import os
import secrets
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host import cgroups, root_disk
from pmxcfs_lab.host.listen_address import LOOPBACK
from pmxcfs_lab.host.ports import host_ports
from pmxcfs_lab.host.record import STATE_ROOT, Layout
from pmxcfs_lab.host.root_disk import RootDisk
from pmxcfs_lab.node import boot, host
from pmxcfs_lab.node.corosync_conf import hosts
from pmxcfs_lab.node.paths import BINDS
from pmxcfs_lab.node.units import option_files
from pmxcfs_lab.plan import PORT_NAMES, Options, Plan
from pmxcfs_lab.provider import Access

SSH, API = PORT_NAMES["ssh"], PORT_NAMES["api"]

MOUNT_OVERLAY = 'mount -t overlay -o "lowerdir=$1,upperdir=upper,workdir=work" overlay root'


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
    of the node to the descriptor of a bound socket on the host.
    """
    _make_secrets(layout.secrets)
    cgroups.remove(layout, node)  # a cgroup with systemd's controllers cannot be entered
    state = layout.node_state(node)
    state.chmod(0o700)  # its overlay may have setuid programs
    is_new = not (state / f"upper{boot.LAB_KEY}").exists()
    # Don't mount over /var/log: the image's packages have folders there.
    own = ["agent"] if plan.options.bare else [name for name in BINDS if name != "log"]
    if plan.options.root_disk:
        folders = {name: BINDS[name] for name in own if name != "agent"}
        own = ["agent"]
        is_new = RootDisk(layout, node).create(str(plan.options.image), folders)
    binds = {str(state / name): BINDS[name] for name in own} | {path: path for path in shared}
    if shared:
        for folder in host.key_folders():
            if any(folder.is_relative_to(path) for path in shared):
                keys = state / f"ssh-{folder.parent.name}"
                keys.mkdir(mode=0o700, exist_ok=True)
                binds[str(keys)] = str(folder)
    binds |= {each.binary: each.binary for each in plan.nodes if each.binary}
    return boot.BootParameters(
        image=str(plan.options.image),
        mount_root=root_disk.MOUNT if plan.options.root_disk else MOUNT_OVERLAY,
        state=str(state),
        cgroup=str(cgroups.folder(layout, node)),
        secrets=str(layout.secrets) if is_new else None,
        files=_first_boot_files(plan, node) if is_new else {},
        binds=binds,
        listeners=listeners,
        addresses={f"eth{link}": plan.address(node, link) for link in range(plan.options.links)},
        gateway=plan.gateway,
        target="default.target" if plan.options.bare else "basic.target",
    )


def access(layout: Layout, node: str) -> Access:
    """Return a machine's forwarded ports, and root's credentials."""
    if not layout.ports(node).exists():
        raise LabError(f"{node} has never booted.", "Start it with `pmxcfs-lab up`.")
    ports = host_ports(layout, node)
    ssh_port, api_port = ports[SSH], ports[API]
    password = (layout.secrets / "password").read_text()
    key = layout.secrets / "key"
    return Access(
        LOOPBACK, ssh_port, api_port, password, str(key), f"https://{LOOPBACK}:{api_port}"
    )


def _make_secrets(folder: Path) -> None:
    """Create a folder with a new root password and ssh key, unless it exists."""
    if not folder.exists():
        folder.mkdir(mode=0o700)
        (folder / "password").write_text(secrets.token_hex(16))
        subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", folder / "key"], check=True)


def _first_boot_files(plan: Plan, node: str) -> dict[str, str]:
    return {
        "/etc/hostname": f"{node}\n",
        "/etc/hosts": hosts(plan),
        "/etc/machine-id": f"{os.urandom(16).hex()}\n",
        "/etc/resolv.conf": "",  # each lookup would wait for the image's servers
        "/etc/fstab": "",  # the disks that the image lists do not exist here
        **option_files((*plan.options.daemon_arguments, *plan.node(node).daemon)),
    }
