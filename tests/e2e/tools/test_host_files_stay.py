"""The restore of a whole host writes no host file, since old ones may not fit new hardware."""

import pytest
from pmxcfs_lab.plan import Options

from tests.e2e.recipes import Cook

pytestmark = [pytest.mark.tier("quick"), pytest.mark.lab_has("namespaces")]

CHANGED = "/etc/fstab /etc/network/interfaces /etc/default/grub /etc/hosts"
REMOVED = "/etc/crypttab /etc/modprobe.d/vfio.conf"


@pytest.mark.needs("host-root")
def test_a_restored_host_keeps_its_own_fstab_network_and_boot_options(make_lab):
    lab = make_lab(1, options=Options(sample=True))
    cook = Cook(lab)

    def run(script):
        return cook.run("node1", f"set -e; {script}")

    run("mkdir -p /etc/network /etc/default /etc/modprobe.d /etc/pve/nodes/node1")
    run(f"for path in {CHANGED} {REMOVED}; do echo '# old hardware' >>$path; done")
    run("hostname >/etc/hostname; echo 'keyboard: fr' >/etc/pve/datacenter.cfg")
    run("pmxcfs-ctl backup .; mv pmxcfs-*.tar.gz backup.tar.gz")
    assert b"old hardware" in run("tar -xOf backup.tar.gz etc/fstab")
    run("systemctl stop pve-cluster; rm -rf /var/lib/pve-cluster/*")
    run(f"rm {REMOVED}; for path in {CHANGED}; do echo '# new hardware' >>$path; done")
    before = run(f"grep '' {CHANGED}")

    run("pmxcfs-ctl restore --yes backup.tar.gz")

    assert run("cat /etc/pve/datacenter.cfg") == b"keyboard: fr\n"
    assert run(f"grep '' {CHANGED}") == before
    assert run(f"ls {REMOVED} 2>/dev/null || true") == b""
    lab.down()
