"""The cluster recipes of docs/recovery.md, on hosts that run the package under systemd."""

import pytest

from tests.package.sites import are_well
from tests.support.recipes import recipe_named, recipes_in, with_any_plan

pytestmark = pytest.mark.needs("root", "fuse")

RECIPES = {each.title: each for each in recipes_in("recovery.md", "in a cluster")}
DATABASE = "/var/lib/pve-cluster/config.db"


def test_a_cluster_recovers_from_a_damaged_database_and_returns_to_a_snapshot(site):
    first, _, third = machines = site.cluster_of(3)
    first.run("echo 'dir: local' >/etc/pve/storage.cfg")
    first.run(f"pmxcfs-db snapshot {DATABASE} /root/before.db")
    first.run("printf '\\tdisable\\n' >>/etc/pve/storage.cfg")

    third.run(f"systemctl stop pve-cluster && head -c 8192 /dev/urandom >{DATABASE}")
    assert third.try_to("systemctl start pve-cluster").returncode != 0
    assert (third.unit("ExecMainStatus"), third.unit("ActiveState")) == ("65", "failed")
    site.type(RECIPES["In a cluster: take the others' copy"])
    assert third.run("cat /etc/pve/storage.cfg") == "dir: local\n\tdisable"

    site.type(with_any_plan(recipe_named("restore.md", "Roll the whole cluster back")))
    are_well(*machines)
    for machine in machines:
        assert machine.run("cat /etc/pve/storage.cfg") == "dir: local"


def test_the_timer_makes_a_backup_from_which_the_host_is_restored(site):
    node = site.add(1)
    node.run("echo kept >/etc/pve/greeting")
    site.type(recipe_named("backup.md", "Back up"))
    node.run("systemctl is-active pmxcfs-backup.timer && rm /mnt/backup/*")
    node.run("systemctl start pmxcfs-backup && cp /mnt/backup/* /root/backup.tar.gz")
    node.run("rm /etc/pve/greeting")
    site.type(with_any_plan(recipe_named("restore.md", "Restore a single host")))
    assert node.run("cat /etc/pve/greeting") == "kept"
    node.run("systemctl set-environment PATHS=/etc/pve && systemctl enable --now pmxcfs-watch@any")
    node.run("dpkg -r pmxcfs && dpkg -i /root/pmxcfs.deb")
    node.run("systemctl is-active pmxcfs-backup.timer && systemctl is-active pmxcfs-watch@any")
    node.run("systemctl stop pmxcfs-backup.timer")
    assert "the timer is stopped" in node.run("! pmxcfs-ctl status")
    node.run("pmxcfs-ctl backup --disable && ! systemctl is-active pmxcfs-backup.timer")


def test_explain_reports_a_power_failure_but_not_a_reboot(site):
    node = site.add(1)
    node.run("mkdir -p /var/log/journal && journalctl --flush")
    node.lab.reboot(node.name)
    node.until("pmxcfs-ctl status")
    assert "without a shutdown" not in node.run("journalctl --sync; pmxcfs-ctl explain")
    node.lab.power_off(node.name)
    node.lab.boot(node.name)
    node.until("pmxcfs-ctl explain | grep 'without a shutdown: its own log shows no cause'")
