"""After a power loss at any step of dpkg, a daemon starts, and the manual's remedy works."""

import shutil

import pytest

from tests.package.c_daemon import assert_c_daemon_is_restored, assert_ours_runs
from tests.package.interruptions import images_during
from tests.package.sites import type_recipe
from tests.support.machines import RELEASED, booted, package_for
from tests.support.recipes import recipes_in

pytestmark = pytest.mark.needs("root", "fuse")

INSTALL, REMOVE = "dpkg -i /root/pmxcfs.deb", "dpkg --remove pmxcfs"
[REMEDY] = recipes_in("install.md", "after an interruption")


def check_boot_and_remedy(images):
    assert images
    for step, image in images.items():
        print(f"power loss after step {step}")
        with booted(image) as [machine]:
            machine.until("systemctl is-active pve-cluster")
            assert machine.unit("NRestarts") == "0"
            machine.run("grep -q stand-in /usr/bin/pmxcfs || touch /etc/pve/probe")
            type_recipe(REMEDY, [machine])
            assert_ours_runs(machine)
            machine.run(REMOVE)
            assert_c_daemon_is_restored(machine)


# A reinstallation runs the maintainer scripts of an upgrade, without a build of the last release.
@pytest.mark.parametrize(
    "action",
    ["install", pytest.param("reinstall", marks=pytest.mark.tier("ci")), "upgrade", "remove"],
)
def test_a_daemon_starts_after_a_power_loss(c_image, release, action, pytestconfig, tmp_path):
    # By default, only stop when dpkg has installed, replaced or removed half of our modules.
    only = None if pytestconfig.getoption("--each-step") else "launch.py"
    with booted(c_image) as [machine]:
        if action == "upgrade":
            earlier = package_for(release, RELEASED[-1], is_compiled=False)
            shutil.copy(earlier, machine.disk / "root/earlier.deb")
            machine.run("dpkg -i /root/earlier.deb")
        elif action in ("reinstall", "remove"):
            machine.run(INSTALL)
        images = images_during(machine, REMOVE if action == "remove" else INSTALL, tmp_path, only)
    check_boot_and_remedy(images)


def test_killing_dpkg_between_the_two_daemons_does_not_stop_the_rollback(c_node):
    c_node.run(INSTALL)
    drop_in = c_node.disk / "run/systemd/system/pve-cluster.service.d/kill.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("[Service]\nExecStopPost=-sh -c 'kill -KILL -$$(cat /run/dpkg.pid)'\n")
    killed = c_node.try_to(f"setsid --wait sh -c 'echo $$ >/run/dpkg.pid; exec {REMOVE}'")
    assert killed.returncode != 0
    c_node.until("systemctl is-active pve-cluster")
    c_node.run(REMOVE)
    assert_c_daemon_is_restored(c_node)


def test_an_upgrade_that_was_only_unpacked_can_be_removed(c_node):
    c_node.run(f"{INSTALL} && dpkg --unpack /root/pmxcfs.deb && systemctl restart pve-cluster")
    assert c_node.run("cat /proc/$(cat /run/pve-cluster.pid)/comm") == "pmxcfs"
    c_node.run(REMOVE)
    assert_c_daemon_is_restored(c_node)
