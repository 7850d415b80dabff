"""What differs when the lab's host is a container or a nested kernel."""

import ctypes
import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import SETTLED_WITHIN_S
from pmxcfs_lab.node import control
from pmxcfs_lab.plan import IN_NESTED_KERNEL, Plan

IN_IMAGE = bool(os.environ.get("PMXCFS_LAB_IN_IMAGE"))
IS_NATIVE = not (IN_IMAGE or IN_NESTED_KERNEL)

PLACE = "nested kernel" if IN_NESTED_KERNEL else "container"
ONLY_LIGHT_NODES = (
    f"The lab runs in a {PLACE}, which only supports light nodes (nodes without systemd)."
)

KEEPER_SOCKET = Path("/run/lab-keeper.sock")

CAPABILITIES = {
    "SYS_ADMIN": (21, "the right to create namespaces"),
    "NET_ADMIN": (12, "the right to configure its network"),
    "SYS_CHROOT": (18, "the right to enter its nodes"),
}
"""The Linux capabilities that engines do not grant by default: their numbers, and their use."""


def require_native(what: str) -> None:
    """Raise LabError in the lab's image or nested kernel."""
    if not IS_NATIVE:
        raise LabError(
            ONLY_LIGHT_NODES,
            f"For {what}, run the lab natively, as root on Debian. On a derivative such as "
            "Ubuntu, also set PMXCFS_LAB_PLACE=host.",
        )


def require_published(plan: Plan) -> None:
    """Raise LabError if the container only publishes some ports, and a node needs another."""
    published = os.environ.get("PMXCFS_LAB_PUBLISHED", "").split()
    if not published:
        return
    for node in plan.nodes:
        for port, outer in node.ports:
            if str(outer) not in published:
                raise LabError(
                    f"Port {port} of {node.name} would be unreachable: the lab's container only "
                    f"publishes {', '.join(published)}.",
                    "Give it a fixed port that is in $PMXCFS_LAB_PUBLISH before the first `up`.",
                )


def ask_keeper(verb: str, **arguments: object) -> Any:  # noqa: ANN401  # any JSON value
    """Send a request from the nested kernel to its process on the host."""
    return control.request(KEEPER_SOCKET, "The host", {"verb": verb, **arguments}, SETTLED_WITHIN_S)


def port_on_host(port: int) -> int:
    """Return this port, or any for 0, if it is free on the outer host. Raise OSError if not."""
    answer = ask_keeper("try_port", port=port)
    if "errno" in answer:
        raise OSError(answer["errno"], os.strerror(answer["errno"]))
    return int(answer["port"])


def missing_privileges() -> Iterator[tuple[str, str]]:
    """Yield what the container lacks, as `Provider.missing` does."""
    for what, option in _missing_options():
        yield what, f"start the container with `{option}`"


def lacks_privileges_even_for_root() -> bool:
    """Return whether sudo would not help, as in a container with an engine's defaults."""
    possible = _capability_set("CapBnd")
    return any(not possible >> bit & 1 for bit, _ in CAPABILITIES.values())


def _capability_set(name: str) -> int:
    return int(Path("/proc/self/status").read_text().partition(f"{name}:")[2].split()[0], 16)


def _missing_options() -> Iterator[tuple[str, str]]:
    if os.geteuid() != 0:
        if IN_IMAGE:
            yield "root", "--user 0"
        return
    granted = _capability_set("CapEff")
    lacking = [name for name, (bit, _) in CAPABILITIES.items() if not granted >> bit & 1]
    for name in lacking:
        yield CAPABILITIES[name][1], f"--cap-add {name}"
    if IN_IMAGE and "SYS_ADMIN" not in lacking and is_pivot_root_refused():
        yield "pivot_root, for the daemon's sandbox", "--security-opt seccomp=unconfined"
    with suppress(OSError):  # the kernel has no security module
        profile = Path("/proc/self/attr/current").read_text()
        if profile.startswith(("docker-default", "containers-default")):
            yield "the right to mount", "--security-opt apparmor=unconfined"
        if ":container_t:" in profile:
            yield "the right to mount", "--security-opt label=disable"


def is_pivot_root_refused() -> bool:
    """Return whether the daemon has to run without its sandbox."""
    ctypes.CDLL(None, use_errno=True).pivot_root(b"", b"")  # ENOENT if it is allowed
    return ctypes.get_errno() in (errno.EPERM, errno.ENOSYS)
