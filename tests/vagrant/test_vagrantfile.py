"""lab/Vagrantfile without the lab, as docs/lab-runtimes.md types it: `make vagrant-test`."""

import os
import subprocess
import uuid
from functools import partial
from pathlib import Path

import pytest

pytestmark = pytest.mark.needs("root", "libvirt")

CHECKOUT = Path(__file__).parents[2]
WRITE = "until echo hello | sudo tee /etc/pve/greeting >/dev/null; do sleep 1; done"


@pytest.fixture
def clone(tmp_path):
    """Return a new clone, in which nothing is built.

    No mirror is reachable here, so its box builder links the box that the real one has just built.
    """
    clone = tmp_path / "clone"
    subprocess.run(["git", "clone", "--quiet", CHECKOUT, clone], check=True)
    (clone / "lab/build-box.sh").write_text(
        f"#!/bin/sh -e\nmkdir -p '{clone}/build/box'\n"
        f"ln -s '{CHECKOUT}/build/box/pmxcfs-lab.box' '{clone}/build/box'\n"
    )
    return clone


def vagrant_in(clone, *words, **settings):
    environment = {**os.environ, "NODES": "", **settings}
    command = ["vagrant", *words]
    return subprocess.check_output(
        command, cwd=clone / "lab", env=environment, stdin=subprocess.DEVNULL, text=True
    )


def test_vagrant_up_in_a_new_clone_makes_a_cluster_and_destroy_removes_it(clone):
    vagrant = partial(vagrant_in, clone)
    try:
        vagrant("up", NODES="2")  # a second call of the builder would fail
        look = "sudo systemctl is-active corosync pve-cluster; ls -d /vagrant /srv/*/*/*"
        said = vagrant("ssh", "node1", "-c", f"timeout 600 sh -c '{WRITE}'; {look}; true")
        assert said.split() == ["active", "active", "/srv/pmxcfs/lab/pmxcfs_lab"]
        assert vagrant("ssh", "node2", "-c", "sudo cat /etc/pve/greeting").split() == ["hello"]
        show = "cut -d' ' -f2 /etc/ssh/ssh_host_*_key.pub"
        [one], [two] = (vagrant("ssh", node, "-c", show).split() for node in ("node1", "node2"))
        assert one != two
    finally:
        vagrant("destroy", "--force")
    assert "node1" not in subprocess.check_output(["virsh", "list", "--all"], text=True)


def test_machines_that_exist_are_known_without_nodes(clone):
    machine = clone / "lab/.vagrant/machines/node5/libvirt"
    machine.mkdir(parents=True)
    (machine / "id").write_text(str(uuid.uuid4()))
    assert "node5" in vagrant_in(clone, "status")
