"""The trial on one node, typed beside real pve-cluster 8 and 9 while Proxmox's modules use it."""

import shutil
import time
from pathlib import Path

import pytest

from tests.package.c_daemon import assert_c_daemon_is_restored, assert_ours_runs, copy_real_packages
from tests.package.clusters import INSTALL, all_are_online, running
from tests.package.sites import offer_tools, type_recipe
from tests.support.recipes import recipes_in

pytestmark = pytest.mark.needs("root", "fuse", "pve-packages")

CLIENT = "perl /root/proxmox_client.pl"


class Graphs:
    """Publishes a new value from all nodes in each phase of a test, and reads node1's graphs."""

    def __init__(self, machines, versions):
        self._machines, self._versions, self._values = machines, versions, []

    def extend_and_check(self):
        minute = 50 - 12 * len(self._values)
        self._values.append(str(minute))
        for vmid, machine in enumerate(self._machines, start=100):
            machine.until(all_are_online)
            version = self._versions[machine.name]
            machine.run(f"{CLIENT} publish {version} {vmid} {minute} {minute - 8}")
            graphs = f"{CLIENT} graphs {self._versions['node1']} {vmid} | tee /dev/stderr"
            self._machines[0].until(f"[ $({graphs} | grep -cx '{' '.join(self._values)}') = 3 ]")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param("8", "8", marks=pytest.mark.bookworm_only),
        ("9", "9"),
        pytest.param("8", "9", marks=pytest.mark.bookworm_only),
    ],
)
def test_a_trial_on_one_node_keeps_all_writes_and_graphs(bare, package, release, before, after):
    versions = {"node1": before, "node2": "8" if release == "bookworm" else "9", "node3": "9"}

    def installation_on(machine):
        shutil.copy(Path(__file__).with_name("proxmox_client.pl"), machine.disk / "root")
        packages = copy_real_packages(machine, release, versions[machine.name])
        # New RRD files refuse samples from before midnight, so it is always noon here.
        zone = f"systemctl set-environment TZ=NOON{time.gmtime().tm_hour - 12}"
        return f"{zone} && {INSTALL} install {packages}"

    check, install, verify, roll_back = recipes_in("install.md")
    with running(bare, installation_on) as machines:
        first, graphs = machines[0], Graphs(machines, versions)
        first.run(f"{INSTALL} install $(dpkg-deb -f /root/pmxcfs.deb | grep -o 'python3[.0-9]*')")
        first.run("mkdir /etc/pve/written")
        graphs.extend_and_check()
        offer_tools(first, package)
        type_recipe(check, machines)
        for machine in machines[:2]:
            machine.run(f"systemd-run -u writer -p StandardOutput=file:/root/done {CLIENT} write")
        type_recipe(install, machines)
        type_recipe(verify, machines)
        graphs.extend_and_check()
        if after != before:
            first.run(f"{INSTALL} install {copy_real_packages(first, release, after)}")
            versions["node1"] = after
            graphs.extend_and_check()
        assert_ours_runs(first)
        assert ("9.0" in first.run("ls /var/lib/rrdcached/db")) == (after == "9")
        type_recipe(roll_back, machines)
        assert_c_daemon_is_restored(first)
        graphs.extend_and_check()

        for writer in machines[:2]:
            writer.until("touch /run/enough; ! systemctl is-active writer")
        contents = (set(machine.run("cat /etc/pve/written/*").split()) for machine in machines)
        stored = set.intersection(*contents)
        for writer in machines[:2]:
            acknowledged = set(writer.run("cat /root/done").split())
            print(f"{writer.name}: {len(acknowledged)} acknowledged writes")
            assert len(acknowledged) > 20
            assert acknowledged <= stored

        first.run("systemctl stop corosync")
        first.until("/root/pmxcfs/usr/lib/pmxcfs/preflight | grep 'has no quorum'")
        assert "was left running" in first.run("dpkg -i /root/pmxcfs.deb 2>&1")
