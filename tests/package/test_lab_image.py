"""The package on the lab's image, which has a copy of this Python environment's daemon."""

import secrets
import shutil

import pytest
from pmxcfs_lab.providers.machines.images import building, store

pytestmark = pytest.mark.needs("root", "fuse")


def test_the_package_upgrades_the_copy_without_a_mirror(release, package, pmxcfs_clusters):
    name = f"test-{secrets.token_hex(4)}"
    store.build(name, building.Recipe(release), print)
    try:
        lab = pmxcfs_clusters.make(1, image=name)
        lab.write("node1", "/etc/pve/kept", b"kept")
        before = lab.services("node1")["pmxcfs"]["pid"]
        shutil.copy(package, lab.root_of("node1") / "root/pmxcfs.deb")
        said = lab.run("node1", "apt-get", "-y", "install", "/root/pmxcfs.deb", timeout_s=600)
        assert b"1 upgraded, 0 newly installed" in said
        assert lab.services("node1")["pmxcfs"]["pid"] not in (None, before)
        lab.reboot("node1")
        assert lab.run("node1", "cat", "/etc/pve/kept") == b"kept"
    finally:
        pmxcfs_clusters.remove_all()
        store.remove(name, print)
