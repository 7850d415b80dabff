"""A minimal Debian with systemd, git and make, and a clone of the last commit."""

import ast
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE, eventually

from tests.support.debian import apt_options, debian_root

REPOSITORY = Path(__file__).parents[2]
CACHE = REPOSITORY / "build" / "bare"
CLONE = "/root/pmxcfs"
PACKAGES = "systemd systemd-sysv dbus git make"
COMMAND_WITHIN_S = 1800 * PATIENCE
WITHIN_S = 60 * PATIENCE

PASSED_ON = (
    *("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"),
    *("PMXCFS_LAB_PATIENCE", "PMXCFS_MYPYC", "CFLAGS", "TEST_LIMIT_S"),
)
"""The only variables of the caller that a machine sees, apart from `PIP_SETTINGS`."""

PIP_SETTINGS = ("index-url", "trusted-host", "proxy", "timeout", "default-timeout")
"""How pip reaches its index. Local wheels and constraints would make the machine less bare."""

# Settings for Podman.
# The machine is itself a container: it may lack cgroup controllers, and the right to raise limits.
NESTED = """\
[containers]
pids_limit = 0
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
cgroups = "disabled"
[engine]
env = ["BUILDAH_ISOLATION=chroot"]
"""


class Machine:
    """A running machine. Commands and their output are appended to the file `log`.

    `engine` is the socket of a container engine on the host, for the machine to use.
    """

    def __init__(self, release, disk, log, engine=""):
        self.release = release
        self.disk = disk
        self.log = log
        self._environment = environment()
        subprocess.run(["cp", "-a", debian_root(CACHE, release, PACKAGES), disk], check=True)
        _configure(disk)
        clone = ["git", "clone", "--quiet", "--no-hardlinks", REPOSITORY, self.path(CLONE)]
        subprocess.run([*clone, "--config=advice.detachedHead=false"], check=True)
        self._boot = subprocess.Popen(
            [Path(__file__).with_name("bare_boot.sh"), disk, engine],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._init = int(self._boot.stdout.readline())

    def remove(self):
        """Power it off, and delete its disk."""
        self._boot.communicate(timeout=WITHIN_S)
        subprocess.run(["chattr", "-i", self.path("/etc/pve")], capture_output=True, check=False)
        shutil.rmtree(self.disk)

    def path(self, inside):
        """Return the host's path of a file on the machine's disk."""
        return self.disk / inside.lstrip("/")

    def attempt(self, command, cwd=CLONE):
        """Run a shell command as root; return its exit status and all its output."""
        enter = ["nsenter", f"--target={self._init}", "--all", "--root", f"--wdns={cwd}"]
        began_s = time.monotonic()
        with self.log.open("a+", errors="replace") as log:
            print(f"$ {command}", file=log, flush=True)
            start = log.tell()
            status = subprocess.call(
                [*enter, "bash", "-c", command],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                timeout=COMMAND_WITHIN_S,
            )
            log.seek(start)
            output = log.read()
            print(f"[status {status} after {time.monotonic() - began_s:.0f} s]", file=log)
        return status, output.strip()

    def run(self, command, cwd=CLONE):
        """Run a shell command that must succeed; return its output."""
        status, output = self.attempt(command, cwd)
        assert status == 0, f"`{command}` failed, see {self.log}:\n{output[-3000:]}"
        return output

    def until(self, command, cwd=CLONE):
        """Repeat a shell command until it succeeds; return its output."""

        def succeeds():
            status, output = self.attempt(command, cwd)
            assert status == 0, f"`{command}` keeps failing:\n{output}"
            return [output]  # which may be empty

        return eventually(succeeds, within_s=WITHIN_S, every_s=1)[0]


def _output(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def _pip_settings():
    lines = _output(sys.executable, "-m", "pip", "config", "list").splitlines()
    pairs = (line.split("=", 1) for line in reversed(lines))  # the environment is first, and wins
    return {key.rpartition(".")[2]: ast.literal_eval(value) for key, value in pairs}


def environment():
    """Return the variables of a bare system."""
    pip = _pip_settings()
    return {
        "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "HOME": "/root",
        "DEBIAN_FRONTEND": "noninteractive",
        **{name: os.environ[name] for name in PASSED_ON if name in os.environ},
        **{f"PIP_{key.upper().replace('-', '_')}": pip[key] for key in PIP_SETTINGS if key in pip},
    }


def _configure(disk):
    """Give a disk what an installer would: a name, an address, and the site's network settings."""
    etc = disk / "etc"
    (etc / "hostname").write_text("bare\n")
    (etc / "hosts").write_text("127.0.0.1 localhost\n10.0.2.100 bare\n")
    (etc / "resolv.conf").write_text("nameserver 10.0.2.3\n")  # slirp4netns asks the host's
    # Stands for a user who answers "Y".
    (etc / "apt/apt.conf.d/90bare").write_text(f'{apt_options()}APT::Get::Assume-Yes "true";\n')
    # These only take effect if something installs ca-certificates.
    authorities = disk / "usr/local/share/ca-certificates"
    authorities.mkdir(parents=True, exist_ok=True)
    for certificate in Path("/usr/local/share/ca-certificates").rglob("*.crt"):
        shutil.copy(certificate, authorities)
    own = _pip_settings().get("cert")
    if own and not own.startswith("/etc/ssl/certs"):
        shutil.copy(own, authorities / "pip.crt")
    # The kernel is the host's.
    for unit in ("systemd-sysctl", "systemd-binfmt", "systemd-modules-load"):
        (etc / f"systemd/system/{unit}.service").symlink_to("/dev/null")
