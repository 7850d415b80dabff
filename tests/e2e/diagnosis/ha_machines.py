"""Machines set up like HA hosts: a watchdog, the lock client, ssh, and logs in the journal.

The lock client runs as `pve-ha-lrm`. Nothing recovers guests: `pve-ha-crm` is an empty unit.
"""

import os
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.provider import on_all

from tests.e2e.nodes import REPOSITORY

WITHIN_S = 90 * PATIENCE
UNITS = {
    "pve-ha-lrm": f"ExecStart=python3 -P {REPOSITORY}/tests/e2e/diagnosis/lock_service.py\n"
    f"Environment=PYTHONPATH={REPOSITORY}/lab\nTimeoutStopSec=infinity",
    "pve-ha-crm": "ExecStart=true\nRemainAfterExit=yes",
}
PREPARE = """
cd /etc/pve; mkdir -p ha priv/lock nodes/node1 nodes/node2 nodes/node3
echo 'ct: 100' >ha/resources.cfg
sed 's/to_syslog: no/to_syslog: yes/; s/to_logfile: yes/to_logfile: no/' corosync.conf |
    pmxcfs-ctl cluster edit --yes --file -
"""


@cache
def image():
    """Build an image of this checkout with firewall tools, unless FIREWALL_IMAGE names one."""
    if name := os.environ.get("FIREWALL_IMAGE"):
        return name
    command = [Path(sys.executable).with_name("pmxcfs-lab"), "image", "firewalls"]
    packages = ("nftables", "iptables", "iputils-ping")
    subprocess.run([*command, *(f"--package={each}" for each in packages)], check=True)
    return "firewalls"


class HaMachines:
    """Starts HA on the machines of a lab, and runs shell commands on them."""

    def __init__(self, lab):
        self.lab = lab
        self.run("node1", PREPARE)
        on_all(lab.plan.names, self._start)
        self.assert_survive(*lab.plan.names)

    def _start(self, node):
        for name, lines in UNITS.items():
            unit = f"[Unit]\nAfter=pve-cluster.service corosync.service\n[Service]\n{lines}\n"
            self.lab.write(node, f"/etc/systemd/system/{name}.service", unit.encode())
        self.lab.write(node, "/root/.ssh/lab", Path(self.lab.access(node).key_file).read_bytes())
        settings = b"IdentityFile ~/.ssh/lab\nStrictHostKeyChecking accept-new\nLogLevel error\n"
        self.lab.write(node, "/root/.ssh/config", settings)
        self.run(node, "chmod 600 /root/.ssh/*; systemctl start pve-ha-crm pve-ha-lrm")

    def shell(self, node, command):
        return self.lab.exec(node, "sh", "-c", f"exec 2>&1; {command}", timeout_s=WITHIN_S)

    def run(self, node, command):
        ended = self.shell(node, command)
        assert ended.exit_status == 0, ended.stdout.decode()
        return ended.stdout

    def assert_survive(self, *nodes):
        """Wait until these nodes have renewed their locks once more, without having been reset."""
        since = self.run(nodes[0], "date +@%s.%6N").decode().strip()
        renewed = f'journalctl -u pve-ha-lrm --since {since} | grep \'"renew".*"ok"\''

        def is_decided(node):
            assert node in self.lab.fenced() or self.run(node, renewed)

        for node in nodes:
            eventually(partial(is_decided, node), within_s=WITHIN_S, every_s=2)
        assert not self.lab.fenced().keys() & nodes
