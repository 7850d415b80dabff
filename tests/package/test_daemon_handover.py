"""The package stops the daemon no earlier than necessary, and the next daemon can start."""

import pytest

from tests.package.c_daemon import pack_the_c_daemon

pytestmark = [pytest.mark.needs("root"), pytest.mark.needs("fuse")]

MAKE_EARLIER = """
dpkg-deb -R /root/pmxcfs.deb /root/earlier
sed -i 's/^Version: .*/&~earlier/' /root/earlier/DEBIAN/control
dpkg-deb -Znone -b /root/earlier /root/earlier.deb
"""


def test_the_daemon_keeps_running_while_a_downgrade_is_unpacked(node):
    before = node.unit("MainPID")
    node.run(f"set -e; {MAKE_EARLIER}")
    assert "downgrading" in node.run("dpkg --unpack /root/earlier.deb 2>&1")
    assert node.unit("MainPID") == before
    node.run("echo meanwhile >/etc/pve/file && dpkg --configure pmxcfs")
    assert node.unit("MainPID") != before
    assert node.run("cat /etc/pve/file") == "meanwhile"


@pytest.mark.needs("reference")
def test_a_program_that_keeps_writing_does_not_block_the_c_daemon(machine):
    """The C daemon does not start if the mount point has files."""
    machine.run(f"dpkg -i {pack_the_c_daemon(machine)}")
    machine.run("apt-get -q -y --no-install-recommends install /root/pmxcfs.deb")
    writer = "while sleep 0.01; do echo 1 >/etc/pve/beat; done"
    machine.run(f"systemd-run --quiet --unit=writer sh -c '{writer}'")
    machine.run("apt-get -q -y remove pmxcfs && systemctl stop writer")
    assert machine.unit("Type") == "forking"
    machine.run("mountpoint /etc/pve && systemctl stop pve-cluster && chmod 755 /etc/pve")
