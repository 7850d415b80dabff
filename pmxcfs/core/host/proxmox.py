"""Finds the version of Proxmox's package pve-cluster, and says whether it is a supported one.

Each upgrade of that package restarts the service, so the daemon only asks at startup.

Source: docs/compatibility.md, "Supported versions".
"""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from pmxcfs.core.advice import Advice, Recipe
from pmxcfs.core.log import get_logger

log = get_logger("main")

DPKG_DIR = Path("/var/lib/dpkg")
CLUSTER_MODULE = Path("/usr/share/perl5/PVE/Cluster.pm")

SUPPORTED = (((8, 0, 0), (8, 1, 3)), ((9, 0, 7), (9, 1, 17)))
"""The oldest and the newest supported version of each major release."""

NEWER_RELEASE = "apt-cache policy pmxcfs"
"""The check that shows whether a newer release can be installed."""


def installed_version() -> str | None:
    """Return the version of pve-cluster, or None if it is not installed. This call blocks."""
    if not (DPKG_DIR / "info/pve-cluster.list").exists():
        return None
    query = ["dpkg-query", f"--admindir={DPKG_DIR}", "-W", "-f=${db:Status-Status} ${Version}"]
    try:
        answer = subprocess.run([*query, "pve-cluster"], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return "of unknown version"
    status, _, version = answer.stdout.partition(" ")
    return None if status in ("config-files", "not-installed") else version


def expects_cluster_id() -> bool:
    """Whether the installed Proxmox VE reads the file ``cluster-id``. This call blocks."""
    try:
        return b"cluster-id" in CLUSTER_MODULE.read_bytes()
    except OSError:
        return False


def is_release_8(version: str | None) -> bool:
    """Whether a version of pve-cluster belongs to Proxmox VE 8."""
    return version is not None and _numbers_of(version)[:1] == (8,)


def check_version(version: str | None) -> Iterator[Advice]:
    """Yield a warning if this release was not tested with a version of pve-cluster."""
    if version is None or any(low <= _numbers_of(version) <= high for low, high in SUPPORTED):
        return
    ranges = (" to ".join(".".join(map(str, end)) for end in ends) for ends in SUPPORTED)
    yield Advice(
        "untested-proxmox",
        f"this release of pmxcfs was not tested with pve-cluster {version}",
        (
            f"it supports pve-cluster {' and '.join(ranges)}",
            "check that the web interface and its graphs work on this node",
        ),
        (NEWER_RELEASE,),
        recipe=Recipe.UPGRADE,
    )


def log_installed_version() -> str | None:
    """Return the installed version, and log a warning if it is untested. This call blocks."""
    version = installed_version()
    for advice in check_version(version):
        log.warning(f"{advice.sentence}: run pmxcfs-ctl explain")
    return version


def _numbers_of(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
