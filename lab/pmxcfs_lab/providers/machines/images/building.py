"""Builds an image: a Debian root directory with systemd, sshd, corosync and pmxcfs."""

import os
import platform
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.node import host
from pmxcfs_lab.node.paths import SYSTEM_PATH
from pmxcfs_lab.provider import ProgressCallback
from pmxcfs_lab.providers.machines.images import apt_sources, own_package

DEBIAN_ROOT = Path(__file__).parents[3] / "debian-root.sh"

RELEASES = ("bookworm", "trixie")

PACKAGES = (
    *("systemd", "systemd-sysv", "dbus", "openssh-server", "iproute2", "procps"),
    *("corosync", "corosync-qdevice", "corosync-qnetd"),
    *("python3", "python3-apt", "sudo", "openssl"),  # for Ansible
    "librrd8",  # the only library of the regular package that nothing else here needs
    *("libfaketime", "fuse3"),  # for clock skew and disk faults
)

INSTALL_MODE = "/proxmox_install_mode"
"""A marker file that tells Proxmox VE's packages that they are being installed in a chroot."""

FINISH = f"""
rm -f /etc/corosync/corosync.conf {INSTALL_MODE}
: >/etc/resolv.conf
systemctl disable corosync-qdevice corosync-qnetd
systemctl mask apt-daily.timer apt-daily-upgrade.timer e2scrub_reap.service getty.target
"""
"""The script that finishes an image: it removes leftovers, and disables unwanted systemd units.

The lab starts the quorum device itself. The masked units need the internet, a disk or a console,
none of which a machine has.
"""

IN_NEW_NAMESPACES = (
    "unshare",
    "--mount",
    "--uts",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
)
"""A command prefix that isolates a build step, so that it leaves no mount or process behind."""

LOCAL_FILES = "/usr/share/mmdebstrap/hooks/file-mirror-automount"
"""The mmdebstrap hook that lets apt read `file:` sources and package files of the host."""

APT_NAME = re.compile(r"[a-z0-9][a-z0-9+.:=~/-]*")
STEP = re.compile(r"I: ((?:running apt-get update|downloading|extracting|installing|cleaning).*)")
ERROR_LINE = re.compile(r"E: |Err:|dpkg: |.* Depends: |\w*Error: ")
ERROR_LINES_MAX = 8


@dataclass(frozen=True, slots=True)
class Recipe:
    """The specification of an image: its Debian release, and extra apt sources and packages."""

    release: str | None = None  # default: the host's release, or else the newest supported one
    sources: tuple[str, ...] = ()  # sources.list lines, or paths of .list and .sources files
    packages: tuple[str, ...] = ()  # apt package names, or paths of .deb files

    def __post_init__(self) -> None:
        if self.release not in (None, *RELEASES):
            raise LabError(f'The release must be {" or ".join(RELEASES)}, not "{self.release}".')
        for source in self.sources:
            apt_sources.read(source)
        for package in self.packages:
            if package.lower().endswith(".deb") and not Path(package).is_file():
                raise LabError(f"There is no file {package}.")
            if not package.lower().endswith(".deb") and APT_NAME.fullmatch(package) is None:
                raise LabError(f'"{package}" is neither the name of a package nor a .deb file.')


def build(folder: Path, recipe: Recipe, log: Path, say: ProgressCallback) -> None:
    """Build an image in a new folder.

    If none of the recipe's packages provides pmxcfs, the pmxcfs of the current Python environment
    is installed.
    """
    log.write_text("")
    with tempfile.TemporaryDirectory(prefix="pmxcfs-lab-") as scratch:
        Path(scratch).chmod(0o755)  # apt reads as the user _apt
        _run(_root_command(folder, recipe, Path(scratch)), log, say)
    if not os.path.lexists(folder / "usr/bin/pmxcfs"):
        say("installing pmxcfs into the image, from this Python environment")
        _run(["chroot", str(folder), "sh", "-ec", own_package.stage(folder)], log, say)
    _run(["chroot", str(folder), "sh", "-ec", FINISH], log, say)


def describe(folder: Path) -> str:
    """Return a short description of a built image: its pmxcfs package and build time."""
    status = folder / "var/lib/dpkg/status"
    pattern = r"^Package: (pmxcfs|pve-cluster)\n(?:.+\n)*?Version: (.+)"
    daemons = ", ".join(map(" ".join, re.findall(pattern, status.read_text(), re.MULTILINE)))
    return f"{daemons}, built {time.strftime('%F %R', time.localtime(status.stat().st_ctime))}"


def _root_command(folder: Path, recipe: Recipe, scratch: Path) -> list[str]:
    """Return the command that builds the image specified by `recipe`.

    Local files that the recipe names are copied to the folder `scratch`.
    """
    sources = scratch / "sources"
    sources.mkdir()
    for number, source in enumerate(recipe.sources):
        suffix, text = apt_sources.read(source)
        (sources / f"lab-{number}{suffix}").write_text(text, encoding="utf-8")
    packages = [*own_package.dependencies()]
    for number, package in enumerate(recipe.packages):
        is_file = package.lower().endswith(".deb")
        packages.append(
            str(shutil.copy(package, scratch / f"{number}.deb")) if is_file else package
        )
    add_sources = f'cp -r {shlex.quote(str(sources))}/. "$1/etc/apt/sources.list.d"'
    return [
        *("bash", str(DEBIAN_ROOT), recipe.release or _default_release(), str(folder)),
        *(" ".join(PACKAGES), "--mode=root", "--format=directory"),
        *(f"--setup-hook={add_sources}", f'--setup-hook=touch "$1{INSTALL_MODE}"'),
        f"--hook-dir={LOCAL_FILES}",
        *(f"--include={package}" for package in packages),
    ]


def _default_release() -> str:
    with suppress(OSError):
        if (release := platform.freedesktop_os_release().get("VERSION_CODENAME")) in RELEASES:
            return str(release)
    return RELEASES[-1]


def _run(argv: Sequence[str], log: Path, say: ProgressCallback) -> None:
    """Run a build step and report its progress. On failure, raise LabError with apt's errors."""
    environment = {**os.environ, "PATH": SYSTEM_PATH, "LC_ALL": "C.UTF-8"}
    environment.pop("TMPDIR", None)  # the image has no such folder
    lines = []
    with (
        log.open("a", buffering=1) as file,
        subprocess.Popen(
            [*host.without_capabilities("sys_boot", "net_admin"), *IN_NEW_NAMESPACES, *argv],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            umask=0o022,
            text=True,
            errors="replace",
        ) as process,
    ):
        try:
            for line in process.stdout or ():
                file.write(line)
                lines.append(line.rstrip())
                if step := STEP.match(line):
                    say(step[1].rstrip("."))
        except BaseException:
            process.kill()
            raise
    if process.returncode != 0:
        errors = list(dict.fromkeys(filter(ERROR_LINE.match, lines)))
        said = errors[:ERROR_LINES_MAX] or lines[-ERROR_LINES_MAX:]
        message = "\n".join(["The image could not be built:", *said])
        raise LabError(message, f"The full output is in {log}.")
