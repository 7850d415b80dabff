"""Fresh Debian machines in namespaces, with systemd as process 1 and without pmxcfs."""

import os
import secrets
import shutil
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import Options, make_plan

from tests.support.debian import debian_root

REPOSITORY = Path(__file__).parents[2]
BUILT = REPOSITORY / "build" / "deb"
WITHIN_S = 60 * PATIENCE
RELEASED = (
    "2d0d517",
    "001d7fa",
    "9075d37",
    "176eca4",
    "692f45e",
    "3f7023e",
    "f05c515",
    "ffbc299",
    "867155f",
    "344a9e0",
    "8408e43",
    "9f718ea",
)
"""The commits of earlier releases, oldest first."""
FETCHED = (
    "corosync corosync-qdevice corosync-qnetd fish iproute2 iputils-ping openssh-client "
    "cron git openssh-server postfix restic sqlite3 strace zsh"
)
"""Further packages that are downloaded in advance, because the machines have no network."""


class Machine:
    """A bare machine of a lab, for shell commands."""

    def __init__(self, lab, name):
        self.lab = lab
        self.name = name

    @property
    def disk(self):
        """Its root directory, while it runs."""
        return self.lab.root_of(self.name)

    def start(self):
        """Boot again, and wait until systemd has started all it has to start."""
        self.lab.boot(self.name)

    def stop(self):
        """Power the machine off abruptly."""
        self.lab.power_off(self.name)

    def try_to(self, command):
        """Run a shell command as root."""
        argv = ["env", "DEBIAN_FRONTEND=noninteractive", "sh", "-c", command]
        done = self.lab.exec(self.name, *argv, timeout_s=600)  # a busy machine is no fault
        said = (text.decode() for text in (done.stdout, done.stderr))
        return subprocess.CompletedProcess(command, done.exit_status, *said)

    def run(self, command):
        """Run a shell command that must succeed; return what it prints."""
        ended = self.try_to(command)
        assert ended.returncode == 0, f"{command}: {ended.returncode}\n{ended.stdout}{ended.stderr}"
        return ended.stdout.strip()

    def until(self, command):
        """Run a shell command until it succeeds; return how long that took."""
        began_s = time.monotonic()
        try:
            eventually(lambda: self.run(command) is not None, within_s=WITHIN_S, every_s=0.1)
        except AssertionError as failure:
            failure.add_note(self._journal())
            raise
        return time.monotonic() - began_s

    def unit(self, name):
        """Return a property of pve-cluster.service."""
        return self.run(f"systemctl show --value -p {name} pve-cluster.service")

    def _journal(self):
        return self.try_to("journalctl -n 30 --no-pager").stdout


@contextmanager
def booted(image, count=1):
    """Boot machines from an image, and yield them. node1 has the address 10.97.0.1, and so on."""
    lab = open_lab(f"machines-{secrets.token_hex(4)}", print)
    try:
        lab.up(make_plan(lab.name, count, options=Options(image=image, bare=True)), is_owned=True)
        yield [Machine(lab, name) for name in lab.plan.names]
    finally:
        lab.down()


def package_for(release, revision="", *, is_compiled=True):
    """Build the package from a commit, and return its path. `pytest -s` shows the progress.

    Args:
        release: of Debian.
        revision: an earlier commit, which has build scripts of its own.
        is_compiled: False saves minutes: it builds an earlier release without mypyc, or, if that
            cannot do without, unoptimised.
    """
    sources, environment = REPOSITORY, dict(os.environ)
    if revision:
        sources = BUILT / revision / "sources"
        environment["OUT"] = str(BUILT / revision)
        environment.pop("TMPDIR", None)  # their scripts pass it on to a chroot that lacks it
        if not is_compiled:
            environment |= {"OUT": str(BUILT / revision / "uncompiled"), "PMXCFS_MYPYC": ""}
            environment["DPKG_DEB_COMPRESSOR_LEVEL"] = "0"
            environment |= {"CFLAGS": "-O0 -g0", "PIP_NO_CACHE_DIR": "1"}  # mainly for pyfuse3
        _share_build_roots(Path(environment["OUT"]))
        if not sources.exists():
            clone = ["git", "clone", "--quiet", "--shared", "--no-checkout", REPOSITORY, sources]
            subprocess.run(clone, check=True)
            subprocess.run(["git", "-C", sources, "checkout", "--quiet", revision], check=True)
    ended = subprocess.run(
        [sources / "packaging" / "build-deb.sh", release],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
        timeout=3600,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout[-2000:]
    return Path(ended.stdout.split()[-1])


def _share_build_roots(folder):
    """Offer our chroots' archives to another build. Their names have a hash of their packages."""
    folder.mkdir(parents=True, exist_ok=True)
    for archive in BUILT.glob("*-build-*.tar"):
        with suppress(FileExistsError):
            (folder / archive.name).hardlink_to(archive)


def tools_beside(package):
    """Return the path of the pmxcfs-tools that was built together with a package."""
    return package.with_name(package.name.replace("pmxcfs_", "pmxcfs-tools_", 1))


def bare_image(release, package, layer):
    """Return an image of a bare Debian with the package in /root, using an empty directory."""
    (layer / "root").mkdir(mode=0o700)
    shutil.copy(package, layer / "root" / "pmxcfs.deb")
    # dpkg syncs each of the package's thousands of files, but these machines lose no unsynced data.
    (layer / "etc/dpkg/dpkg.cfg.d").mkdir(parents=True)
    (layer / "etc/dpkg/dpkg.cfg.d/unsafe-io").write_text("force-unsafe-io\n")
    return f"{layer}:{_base(release, package)}"


def _base(release, package):
    """Return the root directory of a bare Debian. Dependencies are downloaded, not installed."""
    needs = subprocess.run(
        ["dpkg-deb", "-f", package, "Pre-Depends", "Depends"], capture_output=True, check=True
    ).stdout
    fetch = (
        'cp "$PACKAGE" "$1/root/pmxcfs.deb"; '
        'chroot "$1" apt-get -q -y --no-install-recommends --download-only install '
        f"/root/pmxcfs.deb {FETCHED}"
    )
    return debian_root(
        BUILT / "bare",
        release,
        "systemd systemd-sysv dbus",
        *("--skip=cleanup/apt", f"--customize-hook={fetch}"),
        variables={"PACKAGE": str(package)},
        key=needs,
    )
