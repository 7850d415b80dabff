"""The lab in a container. ``make container-test`` provides the engine and a base image."""

import secrets
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.containers.users import SOCKET, UID, HostUser, MachineUser, docker
from tests.support.bare import CACHE, CLONE, REPOSITORY, Machine


@pytest.fixture(scope="session")
def image():
    return subprocess.check_output([REPOSITORY / "lab/build-image.sh", "lab"], text=True).strip()


@pytest.fixture
def name():
    """A name for a container, which is removed afterwards."""
    name = f"pmxcfs-test-{secrets.token_hex(4)}"
    yield name
    docker("rm", "--force", name)


@pytest.fixture
def user(image, name):
    """An ordinary user of the engine's own host, in a folder with an awkward name."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as top:
        home = Path(top)
        shutil.copytree(REPOSITORY / "lab/container", home / "clone/lab/container")
        for file in ("where.sh", "arguments.sh", "arguments.txt"):
            shutil.copy(REPOSITORY / "lab" / file, home / "clone/lab")
        shutil.copy(REPOSITORY / "pmxcfs-lab", home / "clone")
        (home / "bin").mkdir()
        (home / "bin/pmxcfs-lab").symlink_to("../clone/pmxcfs-lab")
        (home / "my project, 1").mkdir()
        subprocess.run(["chown", "-R", f"{UID}:{UID}", home], check=True)
        yield HostUser(home, home / "my project, 1", image, name)


@pytest.fixture
def boot(request, tmp_path):
    """Return a function that boots a machine with git, make, and an ordinary user."""

    def boot(release="bookworm", **options):
        log = CACHE / "log" / f"{request.node.name}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        log.write_text("")
        machine = Machine(release, tmp_path / "disk", log, **options)
        request.addfinalizer(machine.remove)
        machine.until("systemctl is-system-running --wait | grep -e running -e degraded")
        machine.run(f"useradd -m user && cp -r {CLONE} /srv/origin && chown -R user: /srv/origin")
        return machine

    return boot


@pytest.fixture
def release():
    """The release of Debian. A test's own parameter replaces it."""
    return "bookworm"


@pytest.fixture
def docker_user(boot, release, image, name):
    """A member of the group docker on such a machine. The engine has another file system."""
    machine = boot(release, engine=SOCKET)
    shutil.copy(shutil.which("docker"), machine.path("/usr/bin"))
    machine.run(f"groupadd --non-unique --gid {SOCKET.stat().st_gid} --users user docker")
    return MachineUser(machine, f"PMXCFS_LAB_CONTAINER_NAME={name}")
