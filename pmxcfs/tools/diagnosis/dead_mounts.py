"""Finds services and containers that still use the dead mount of an earlier daemon.

A service or container may have its own bind mount of /etc/pve. When pmxcfs restarts, that mount
stays tied to the old FUSE connection, and every access fails with ENOTCONN.
"""

import errno
import os
import re
import shlex
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.output import printable

PROBE_S_MAX: Final = 0.5
"""The timeout for probing a mount that hangs. A dead mount fails immediately."""

_PMXCFS_TYPE_AND_SOURCE: Final = [b"fuse", b"/dev/fuse"]
"""The file system type and source of a pmxcfs mount in mountinfo, also for the C daemon."""

_CGROUP_PATTERNS: Final = (
    (r"/lxc/(\d+)\b", "container {}", "pct reboot {}"),
    (r"/lxc\.payload\.([^/]+)", "container {}", "lxc-stop --reboot --name {}"),
    (r"/docker[-/]([0-9a-f]{12})", "container {}", "docker restart {}"),
    (r"/libpod-([0-9a-f]{12})", "container {}", "podman restart {}"),
    (r"/systemd-nspawn@([^/]+)\.service", "container {}", "machinectl reboot {}"),
    (r"/machine-([^/]+)\.scope", "container {}", 'machinectl reboot "$(systemd-escape -u {})"'),
    (r"/system\.slice/(?:[^/]+\.slice/)*([^/]+\.service)", "{}", "systemctl restart {}"),
)
"""A cgroup pattern, the name of the matching service or container, and its restart command."""


def dead_mounts(mountpoint: Path) -> Iterator[Advice]:
    """Yield advice for each service or container that still has a dead mount of /etc/pve.

    A mount is dead if the pmxcfs process that served it has exited. The check does not access the
    mount of the running pmxcfs.
    """
    own_mounts = list(_fuse_mounts(Path("/proc/self")))
    is_dead = {device: False for device, path in own_mounts if path == os.fsencode(mountpoint)}
    for process in _process_of_each_namespace():
        paths = []
        for device, path in _fuse_mounts(process):
            if device not in is_dead:
                is_dead[device] = _is_dead(os.fsencode(process / "root") + path)
            if is_dead[device]:
                paths.append(printable(path))
        if paths:
            yield _advice(process, paths)


def _advice(process: Path, paths: list[str]) -> Advice:
    if process.name == "self":
        holder, commands = "this host", [f"umount --lazy {shlex.quote(path)}" for path in paths]
        commands[-1] += "   # and then mount it again"
    else:
        holder, commands = _holder_of(process)
    sentence = (
        f"{holder} still has a dead mount at {', '.join(paths)}, left from before a pmxcfs restart"
    )
    details = ('every access to that mount fails with "Transport endpoint is not connected"',)
    return Unclassified("dead-mount", sentence, details, tuple(commands))


def _holder_of(process: Path) -> tuple[str, list[str]]:
    """Name the service or container whose process holds a dead mount open.

    ``process`` is the /proc/PID directory. Return the name, and the commands that restart the
    service or container. If the process belongs to neither, name the process itself.
    """
    with suppress(OSError):
        groups = (process / "cgroup").read_text(errors="replace").splitlines()
        for pattern, name, command in _CGROUP_PATTERNS:
            for found in filter(None, (re.search(pattern, group) for group in groups)):
                return name.format(found[1]), [command.format(shlex.quote(found[1]))]
    return f"process {process.name}", [f"ps -fp {process.name}   # restart this program"]


def _process_of_each_namespace() -> Iterator[Path]:
    """Yield /proc/PID of one process per mount namespace, this program's namespace first."""
    seen = set()
    pids = sorted(int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal())
    for name in ("self", *map(str, pids)):
        try:
            namespace = Path("/proc", name, "ns/mnt").readlink()
        except OSError:  # only root can look into other users' mount namespaces
            continue
        if namespace not in seen:
            seen.add(namespace)
            yield Path("/proc", name)


def _fuse_mounts(process: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield (device, mount point) of each FUSE mount in a process's mount table that may be pmxcfs.

    These are the mounts with the type ``fuse`` and the source ``/dev/fuse``.
    """
    with suppress(OSError):
        for line in (process / "mountinfo").read_bytes().splitlines():
            place, _, kind = line.partition(b" - ")
            if kind.split(b" ")[:2] == _PMXCFS_TYPE_AND_SOURCE:
                _, _, device, _, path, *_ = place.split(b" ")
                yield device, re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), path)


def _is_dead(path: bytes) -> bool:
    """Whether accessing a mount fails with ENOTCONN. A mount that hangs does not count."""
    errors: list[int | None] = []

    def probe() -> None:
        try:
            os.statvfs(path)
        except OSError as error:
            errors.append(error.errno)

    thread = threading.Thread(target=probe, daemon=True)
    thread.start()
    thread.join(PROBE_S_MAX)
    return errors == [errno.ENOTCONN]
