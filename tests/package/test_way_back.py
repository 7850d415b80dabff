"""A removal or downgrade only goes on if the next daemon finds everything. Otherwise ours stays."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.package.c_daemon import (
    assert_c_daemon_is_restored,
    assert_ours_runs,
    pack_the_c_daemon,
)
from tests.package.state_disk import DATA, SmallDisk, StallingDisk, stored_files
from tests.support.machines import RELEASED, booted, package_for

pytestmark = pytest.mark.needs("root", "fuse")

APT = "apt-get -q -y --allow-downgrades --no-install-recommends"
REMOVE, DOWNGRADE = f"{APT} remove pmxcfs", f"{APT} install /root/earlier.deb"
WRITE = (
    "mkdir -p /etc/pve/ha; "
    "for i in 1 2 3 4 5; do seq $i 4000 >/etc/pve/f$i && sync /etc/pve/f$i || exit; done"
)
COMPARE = "for i in 1 2 3 4 5; do seq $i 4000 | cmp - /etc/pve/f$i || exit; done"
LARGE = "seq 140000"  # config.db has to grow for it
STATUS = "/etc/pve/ha/manager_status"  # unlike a save, it is acknowledged before its commit
SAVE = f"dd of={STATUS} bs=1M iflag=fullblock"
LOCK = "import sqlite3, sys, time; c = sqlite3.connect(sys.argv[1]); c.execute('BEGIN IMMEDIATE')"


@pytest.fixture(scope="session")
def installed(c_image):
    """The image of a host on which our package has replaced pve-cluster."""
    with booted(c_image) as [machine]:
        machine.run("dpkg -i /root/pmxcfs.deb && systemctl stop pve-cluster")
        machine.stop()
        yield machine.lab.image_of(machine.name)


@pytest.fixture
def host(installed):
    with booted(installed) as [machine]:
        yield machine


@pytest.fixture
def disk(host, tmp_path):
    disk = StallingDisk(host, tmp_path / "disk")
    yield disk
    disk.resume()


def add_earlier(machine, release, revision=RELEASED[-1]):
    earlier = package_for(release, revision, is_compiled=False)
    shutil.copy(earlier, machine.disk / "root/earlier.deb")


def at_next_stop(machine, script):
    """Run a script once, just before the daemon gets its signal. systemd gives up on it sooner."""
    (machine.disk / "run/fault").write_text(f"rm /run/fault\n{script}\ntouch /run/has-failed\n")
    drop_in = machine.disk / "run/systemd/system/pve-cluster.service.d/fault.conf"
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text("[Service]\nExecStop=-+sh /run/fault\nKillMode=mixed\nTimeoutStopSec=5\n")
    machine.run("systemctl daemon-reload")


def refusal_of(machine, command):
    """Run a command that must fail and leave the package installed; return its output."""
    version = machine.run("dpkg-query -W pmxcfs")
    said = machine.run(f"! {command} 2>&1")
    assert machine.run("dpkg-query -W pmxcfs") == version
    assert machine.run("dpkg-query -W -f '${db:Status-Status}' pmxcfs") == "installed"
    assert machine.unit("Type") == "notify"
    assert "WAS STOPPED" in said
    return said


def assert_is_stored(host):
    assert stored_files(host)["f5"].split()[-1] == b"4000"


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(REMOVE, id="removal"),
        pytest.param(DOWNGRADE, id="downgrade"),
    ],
)
def test_on_a_full_disk_apt_stops_and_the_daemon_runs_on(host, release, command):
    disk = SmallDisk(host)
    if command == DOWNGRADE:
        add_earlier(host, release)
    running = host.unit("MainPID")
    disk.fill()
    host.run(WRITE)
    assert "Free at least" in refusal_of(host, command)
    assert host.unit("MainPID") == running
    assert_ours_runs(host)
    disk.make_room()
    host.until("pmxcfs-ctl status --json | grep '\"behind_because\": null'")
    host.run(REMOVE)
    assert_c_daemon_is_restored(host)
    assert_is_stored(host)


def test_on_a_stalled_disk_removal_and_downgrade_stop_and_the_daemon_runs_on(host, disk, release):
    add_earlier(host, release)
    host.run(WRITE)
    running = host.unit("MainPID")
    disk.stall()
    for command in (REMOVE, DOWNGRADE):
        assert "has not responded" in refusal_of(host, command)
        assert host.unit("MainPID") == running
        assert_ours_runs(host)
    disk.resume()
    host.run(f"{DOWNGRADE} && {COMPARE}")
    assert host.unit("MainPID") != running
    host.until(f"! ls {DATA}/*probe* && ! ls -d /usr/lib/pmxcfs.*")


def test_removal_goes_on_if_the_stall_ends_during_the_check(host, disk):
    host.run(WRITE)
    disk.stall()
    with ThreadPoolExecutor() as threads:
        removal = threads.submit(host.run, REMOVE)
        host.until("grep -qs '^mktemp' /proc/[0-9]*/comm")
        disk.resume()
    removal.result()
    assert_c_daemon_is_restored(host)
    assert_is_stored(host)


@pytest.mark.parametrize("stall_s", [1, 57, 75], ids=["stopping", "killed", "given_up"])
@pytest.mark.parametrize("action", ["remove", RELEASED[-1]])
def test_a_stall_that_begins_with_the_stop_loses_nothing(host, disk, release, action, stall_s):
    """The stall ends before systemd kills the daemon, after that, or after it has given up."""
    if action != "remove":
        add_earlier(host, release, action)
    host.run(WRITE)
    wait = "touch /run/stopping; until [ -e /run/stalled ]; do sleep 0.05; done"
    at_next_stop(host, f"{wait}; echo acknowledged >{STATUS}")
    with ThreadPoolExecutor() as threads:
        change = threads.submit(host.run, REMOVE if action == "remove" else DOWNGRADE)
        try:
            host.run("until [ -e /run/stopping ]; do sleep 0.05; done")
            disk.stall()
            host.run("touch /run/stalled; until [ -e /run/has-failed ]; do sleep 0.05; done")
            time.sleep(stall_s)
        finally:
            disk.resume()
    change.result()
    host.until("systemctl is-active pve-cluster")
    assert stored_files(host)["manager_status"] == b"acknowledged\n"
    assert_is_stored(host)
    if action == "remove":
        assert_c_daemon_is_restored(host)


def test_our_daemon_returns_if_the_disk_fills_up_during_its_stop(host):
    SmallDisk(host)
    host.run(WRITE)
    at_next_stop(host, f"{SmallDisk.FILL}; {LARGE} | {SAVE}; {SmallDisk.FILL}")
    assert "config.db lacks the last changes" in refusal_of(host, REMOVE)
    host.run(f"{COMPARE} && {LARGE} | cmp - {STATUS}")
    assert "WAS STOPPED" in host.run(f"systemctl stop pve-cluster && ! {REMOVE} 2>&1")
    host.run(COMPARE)


def test_removal_stops_while_another_program_locks_the_database(host):
    program = f"{LOCK}; open('/run/locked', 'w'); time.sleep(1000)"
    python = "/usr/lib/pmxcfs/bin/python"
    host.run(WRITE)
    host.run(f'systemd-run -q -u locker {python} -c "{program}" {DATA}/config.db')
    host.until("test -e /run/locked")
    host.run(f"echo unstored >{STATUS}")
    refusal_of(host, REMOVE)
    host.run(f"{COMPARE} && systemctl stop locker")


def test_an_upgrade_that_was_only_unpacked_is_not_removed_on_a_full_disk(host):
    disk = SmallDisk(host)
    host.run("dpkg --unpack /root/pmxcfs.deb")
    running = host.unit("MainPID")
    disk.fill()
    host.run(WRITE)
    assert "THE REMOVAL WAS STOPPED" in host.run("! dpkg --remove pmxcfs 2>&1")
    assert host.unit("MainPID") == running
    host.run(f"systemctl restart pve-cluster && {COMPARE}")
    disk.make_room()
    host.until("touch /etc/pve/probe")
    host.run("dpkg --remove pmxcfs")
    assert_c_daemon_is_restored(host)
    assert_is_stored(host)


@pytest.mark.needs("reference")
def test_the_c_daemon_serves_what_was_written_on_a_full_disk(host):
    host.run(f"dpkg -i {pack_the_c_daemon(host)}")
    disk = SmallDisk(host)
    disk.fill()
    host.run(WRITE)
    host.try_to(REMOVE)
    host.run(COMPARE)
    disk.make_room()
    host.until(REMOVE)
    assert host.run("readlink /proc/$(cat /run/pve-cluster.pid)/exe") == "/root/reference"
    host.run(COMPARE)


def test_an_upgrade_waits_for_a_slow_but_orderly_stop(host):
    """A locked database delays the stop for longer than the new daemon may take to start."""
    is_stopping = "os.system('systemctl is-active pve-cluster | grep -q deactivating') == 0"
    program = (
        f"{LOCK}; open('/run/locked', 'w'); import os\n"
        f"while not {is_stopping}: time.sleep(0.5)\n"
        "time.sleep(36)"
    )
    python = "/usr/lib/pmxcfs/bin/python"
    host.run(WRITE)
    host.run(f'systemd-run -q -u locker {python} -c "{program}" {DATA}/config.db')
    host.until("test -e /run/locked")
    host.run(f"echo unstored >{STATUS}")
    said = host.run("dpkg-reconfigure pmxcfs 2>&1")
    assert "now serves /etc/pve" in said, said
    assert "KILL" not in host.run("journalctl -b -u pve-cluster")
    host.run(f"{COMPARE} && ! systemctl is-active locker")
    assert_ours_runs(host)
