"""Real clients of Proxmox's API on nodes that run our package: the projects in examples/.

PVE_IMAGE names an image with Proxmox VE, and PVE_COLLECTION a checkout of community.proxmox.
"""

import os
import shutil
import subprocess
import sys

import pytest
from pmxcfs_lab.providers.machines.images import store

from tests.support.machines import REPOSITORY, booted, package_for

pytestmark = pytest.mark.needs("root", "fuse", "pve-image")


@pytest.fixture(scope="module")
def image():
    """The image with our package installed over the C daemon, as an administrator does it."""
    with booted(store.find(os.environ["PVE_IMAGE"], print)) as [machine]:
        release = machine.run(". /etc/os-release && echo $VERSION_CODENAME")
        shutil.copy(package_for(release), machine.disk / "root/pmxcfs.deb")
        machine.run("dpkg --force-unsafe-io -i /root/pmxcfs.deb")
        machine.until("pmxcfs-ctl status | grep writable")  # only our daemon answers this
        machine.stop()
        yield machine.lab.image_of(machine.name)


def run_example(name, folder, *options):
    """Run a copy of an example as a project of its own."""
    project = shutil.copytree(REPOSITORY / "examples" / name, folder / name)
    evidence = f"--pmxcfs-evidence={REPOSITORY}/build/evidence"
    command = [sys.executable, "-m", "pytest", "-v", "-s", evidence, *options]
    assert subprocess.run(command, cwd=project, check=False).returncode == 0


def test_proxmoxer_is_refused_by_the_minority_and_served_by_the_majority(image, tmp_path):
    run_example("proxmox-api", tmp_path, f"--pmxcfs-image={image}")


@pytest.mark.needs("pve-collection")
def test_integration_targets_of_community_proxmox_pass_unchanged(image, tmp_path):
    collection = os.path.realpath(os.environ["PVE_COLLECTION"])
    options = (f"--pmxcfs-image={image}", f"--collection={collection}")
    run_example("community-proxmox", tmp_path, *options)
