"""An orderly reboot under systemd keeps the last save, however slow or busy the database is."""

import shutil

import pytest

from bench.slow_disk import SlowDisk
from tests.package.state_disk import DATA

pytestmark = [pytest.mark.needs("root", "fuse"), pytest.mark.tier("ci")]

LOCK = (
    "import sqlite3, sys, time; c = sqlite3.connect(sys.argv[1]); c.execute('BEGIN IMMEDIATE'); "
    "open('/run/locked', 'w'); time.sleep(16)"
)


def assert_a_save_survives_a_reboot(node, name):
    node.run(f"touch /run/old-boot && echo saved >/etc/pve/{name}")
    node.lab.reboot(node.name)
    node.until("test ! -e /run/old-boot && systemctl is-active pve-cluster")
    assert node.run(f"cat /etc/pve/{name}") == "saved"


def test_a_save_during_a_checkpoint_with_syncs_of_a_minute(node, tmp_path):
    shutil.copy(SlowDisk(tmp_path).environment["LD_PRELOAD"], node.disk / "root/slow.so")
    drop_in = node.disk / "run/systemd/system/pve-cluster.service.d/slow.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("[Service]\nEnvironment=LD_PRELOAD=/root/slow.so SLOW_DISK=/run/ms\n")
    node.run("echo 0 >/run/ms && systemctl daemon-reload && systemctl restart pve-cluster")
    node.run("echo 60000 >/run/new && mv /run/new /run/ms")
    node.run("dd if=/dev/urandom of=/etc/pve/large bs=1M count=1 iflag=fullblock")
    node.until("pmxcfs-ctl status --json | grep '\"silent_s\": [1-9]'")
    assert_a_save_survives_a_reboot(node, "slow")


def test_a_save_while_the_database_is_locked_for_longer_than_the_stop_timeout(node):
    run = "systemd-run -q -p DefaultDependencies=no /usr/lib/pmxcfs/bin/python"
    node.run(f'{run} -c "{LOCK}" {DATA}/config.db')
    node.until("test -e /run/locked")
    assert_a_save_survives_a_reboot(node, "locked")
