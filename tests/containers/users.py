"""Ordinary users who type commands."""

import os
import re
import secrets
import shlex
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE

from tests.support.bare import REPOSITORY, environment
from tests.support.pages import typed
from tests.support.repetition import require_conclusive

SOCKET = Path("/var/run/docker.sock")
UID = 54321
WITHIN_S = 300 * PATIENCE

MIRROR_SETTINGS = ("Acquire::Check-Valid-Until", "Acquire::Check-Date")
"""The containers use the host's mirror as the host does."""

EXERCISES = ("Lose quorum", "Rejoin", "Recover a database")
PROMISE = re.compile(r"# .*(hello|Permission denied|node3 is read-only|config.db is damaged)")


def docker(*words):
    return subprocess.run(["docker", *words], capture_output=True, text=True, timeout=WITHIN_S)


def exists(container):
    return docker("container", "inspect", container).returncode == 0


def follow(user, commands):
    """Type commands of the manual, and check what their comments promise."""
    for command in commands:
        if promise := PROMISE.search(command):
            status, output = user.attempt(command)
            assert promise[1] in " ".join(output.split())
            assert (status == 0) == (promise[1] == "hello")
        else:
            user.run(command)


def do_exercises(user):
    for title in EXERCISES:
        for block in typed("docs/lab.md", title):
            follow(user, [f"PATH=$PWD:$PATH; {command}" for command in block])


class User:
    def run(self, command):
        """Run a shell command that must succeed; return its output."""
        status, output = self.attempt(command)
        require_conclusive(subprocess.CompletedProcess(command, status, output))
        assert status == 0, f"`{command}` failed:\n{output[-3000:]}"
        return output


class HostUser(User):
    def __init__(self, home, folder, image, container):
        self.folder = folder
        self.variables = {
            "HOME": str(home),
            "PATH": f"{home}/bin:/usr/local/bin:{os.defpath}",
            "PMXCFS_LAB_PATIENCE": str(PATIENCE),
            "PMXCFS_LAB_CONTAINER": "yes",
            "PMXCFS_LAB_CONTAINER_IMAGE": image,
            "PMXCFS_LAB_CONTAINER_NAME": container,
        }

    def start(self, command):
        """Start a shell command in a process group of its own."""
        return subprocess.Popen(
            ["env", "--default-signal", "sh", "-ec", command],
            cwd=self.folder,
            env=self.variables,
            user=UID,
            group=UID,
            extra_groups=[SOCKET.stat().st_gid],
            start_new_session=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def attempt(self, command):
        process = self.start(command)
        output, _ = process.communicate(timeout=WITHIN_S)
        return process.returncode, output.strip()


class ContainerUser(User):
    """Types in a running container. Commands and their output are printed."""

    def __init__(self, container, folder, login="root"):
        self.container = container
        self.folder = folder
        self._login = login

    def attempt(self, command):
        enter = ["docker", "exec", "-u", self._login, "-w", self.folder, self.container]
        done = subprocess.run(
            [*enter, "sh", "-ec", f"exec 2>&1; {command.replace('URL', '/srv/origin')}"],
            capture_output=True,
            text=True,
            timeout=12 * WITHIN_S,
        )
        print(f"$ {command}\n{done.stdout}{done.stderr}")
        return done.returncode, done.stdout.strip()


class MachineUser(User):
    def __init__(self, machine, variables="", login="user"):
        self.machine = machine
        self.folder = "/var/tmp" if login == "root" else f"/home/{login}"
        self._login = login
        self._variables = variables

    def attempt(self, command):
        command = shlex.quote(command.replace("URL", "/srv/origin"))
        login = f"runuser -u {self._login} -- env {self._variables}"
        return self.machine.attempt(f"{login} sh -ec {command}", self.folder)


@contextmanager
def plain_container(release, *options):
    """Yield root in a minimal Debian with git and make. The host's network has the mirrors."""
    image = subprocess.check_output([REPOSITORY / "lab/base-image.sh", release], text=True).strip()
    name = f"pmxcfs-test-{secrets.token_hex(4)}"
    left_out = ("HOME", "PMXCFS_LAB_PATIENCE")
    variables = [f"-e{key}={value}" for key, value in environment().items() if key not in left_out]
    try:
        run = ["run", "--detach", "--name", name, "--network=host", *variables, *options]
        docker(*run, image, "sleep", "infinity").check_returncode()
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run(["git", "clone", "-q", REPOSITORY, f"{folder}/origin"], check=True)
            docker("cp", f"{folder}/origin", f"{name}:/srv").check_returncode()
        root = ContainerUser(name, "/root")
        settings = subprocess.check_output(["apt-config", "dump", *MIRROR_SETTINGS], text=True)
        root.run(f"echo {shlex.quote(settings)} >/etc/apt/apt.conf.d/90mirror")
        root.run("apt-get -qq update && apt-get -qqy --no-install-recommends install git make")
        yield root
    finally:
        docker("rm", "--force", name)


def in_clone(user):
    user.run(typed("README.md", "Try it")[0][0])
    user.folder += "/pmxcfs"
    return user


def processes(user):
    """Return the living processes besides the first. That one reaps no others."""
    rows = map(str.split, docker("top", user.container, "-o", "pid,stat,args").stdout.splitlines())
    living = [" ".join(args) for _, state, *args in rows if not state.startswith(("Z", "STAT"))]
    living.remove("sleep infinity")
    return living
