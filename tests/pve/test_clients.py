"""Real clients of Proxmox's API on nodes that run our package, including those in examples/.

PVE_IMAGE names an image with Proxmox VE, and PVE_COLLECTION a checkout of community.proxmox.
"""

import errno
import os
import secrets
import shutil
import socket
import subprocess
import sys

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.providers.machines import booting
from pmxcfs_lab.providers.machines.images import store
from proxmoxer import ProxmoxAPI

from tests.support.machines import REPOSITORY, WITHIN_S, Machine, booted, package_for

pytestmark = [
    pytest.mark.needs("root", "fuse", "pve-image"),
    pytest.mark.filterwarnings("ignore:Unverified HTTPS request"),
]

MAKE_STANDALONE = """
set -e
systemctl stop pveproxy pve-cluster corosync
rm -rf /etc/corosync/* /var/lib/corosync/* /var/lib/pve-cluster/*
systemctl restart pve-cluster pvedaemon pveproxy
"""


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


@pytest.fixture
def lab():
    with open_lab(f"api-{secrets.token_hex(4)}", print) as opened:
        yield opened


def log_in(lab, node):
    access = lab.access(node)
    login = {"user": access.api_user, "password": access.password}
    return ProxmoxAPI(access.host, port=access.api_port, verify_ssl=False, timeout=60, **login)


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


def test_up_and_the_forwarded_port_follow_the_state_of_pveproxy(image, lab, monkeypatch):
    lab.up(make_plan(lab.name, 1, options=Options(image=image)), is_owned=True)
    assert log_in(lab, "node1").pools.get() == []

    lab.run("node1", "systemctl", "kill", "--signal=STOP", "pveproxy")
    with monkeypatch.context() as patch:
        patch.setattr(booting, "BOOTED_WITHIN_S", booting.ANSWER_WITHIN_S)
        with pytest.raises(LabError, match="API listens on port 8006, but does not answer"):
            lab.up(lab.plan)
    lab.run("node1", "systemctl", "kill", "--signal=CONT", "pveproxy")

    def refuses():
        access = lab.access("node1")
        with socket.socket() as connection:
            assert connection.connect_ex((access.host, access.api_port)) == errno.ECONNREFUSED

    Machine(lab, "node1").run("systemctl stop pveproxy")
    eventually(refuses, within_s=WITHIN_S)
    lab.run("node1", "systemctl", "start", "--no-block", "pveproxy")
    lab.up(lab.plan)
    assert log_in(lab, "node1").pools.get() == []


def test_a_node_joins_the_labs_cluster_through_the_api(image, lab):
    lab.up(make_plan(lab.name, 2, options=Options(image=image)), is_owned=True)
    member, joiner = log_in(lab, "node1"), Machine(lab, "node2")
    joiner.run(MAKE_STANDALONE)
    Machine(lab, "node1").until("pvecm expected 1")
    lab.wait(["node1"])
    member.cluster.config.nodes("node2").delete()
    member.pools.post(poolid="before")

    [peer] = member.cluster.config.join.get()["nodelist"]
    task = log_in(lab, "node2").cluster.config.join.post(
        hostname=peer["pve_addr"], fingerprint=peer["pve_fp"], password=lab.access("node1").password
    )
    # The join replaces the node's keys, so the session cannot follow the task.
    log = f"/var/log/pve/tasks/*/{task}"
    joiner.until(f"grep ^TASK {log}")
    assert joiner.run(f"cat {log}").endswith("TASK OK")

    lab.up(lab.plan)
    # The join only begins their reload, and until it ends, old workers use the old CSRF secret.
    joiner.run("systemctl restart pvedaemon pveproxy")
    log_in(lab, "node2").pools.post(poolid="after")
    lab.wait()
    assert {pool["poolid"] for pool in member.pools.get()} == {"before", "after"}
