"""The cluster recipes of docs/recovery.md, on hosts that run the package under systemd."""

import pytest

from tests.e2e.recipes import recipes_in
from tests.package.sites import are_well

pytestmark = pytest.mark.needs("root", "fuse")

RECIPES = {each.title: each for each in recipes_in("recovery.md", "in a cluster")}
DATABASE = "/var/lib/pve-cluster/config.db"


@pytest.mark.essential
def test_a_cluster_recovers_from_a_damaged_database_and_returns_to_a_snapshot(site):
    first, _, third = machines = site.cluster_of(3)
    first.run("echo 'dir: local' >/etc/pve/storage.cfg")
    first.run(f"pmxcfs-db snapshot {DATABASE} /root/before.db")
    first.run("echo changed >/etc/pve/storage.cfg")

    third.run(f"systemctl stop pve-cluster && head -c 8192 /dev/urandom >{DATABASE}")
    assert third.try_to("systemctl start pve-cluster").returncode != 0
    assert (third.unit("ExecMainStatus"), third.unit("ActiveState")) == ("65", "failed")
    site.type(RECIPES["In a cluster: take the others' copy"])
    assert third.run("cat /etc/pve/storage.cfg") == "changed"

    site.type(RECIPES["The whole cluster back to a snapshot"])
    are_well(*machines)
    for machine in machines:
        assert machine.run("cat /etc/pve/storage.cfg") == "dir: local"
