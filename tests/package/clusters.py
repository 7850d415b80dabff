"""Forms a cluster of three bare machines, with any daemon."""

from contextlib import contextmanager

from tests.support.machines import booted

INSTALL = "apt-get -q -y --no-install-recommends"
NAMES = ("node1", "node2", "node3")
ADDRESSES = ("10.97.0.1", "10.97.0.2", "10.97.0.3")
CONF = """\
totem {{
  version: 2
  cluster_name: wired
  config_version: 1
  transport: knet
  ip_version: ipv4
  crypto_cipher: none
  crypto_hash: none
}}
nodelist {{
{nodes}}}
quorum {{
  provider: corosync_votequorum
}}
logging {{
  to_syslog: yes
}}
"""
NODE = """\
  node {{
    name: {name}
    nodeid: {number}
    quorum_votes: 1
    ring0_addr: {address}
  }}
"""


@contextmanager
def running(bare, installation_on):
    """Start three machines as a cluster, with what a command installs on each."""
    with booted(bare, len(NAMES)) as machines:
        for machine in machines:
            configure(machine)
        for machine in machines:
            machine.run(installation_on(machine))
            machine.run("systemctl restart corosync")
        for machine in machines:
            machine.until(all_are_online)
        yield machines


all_are_online = (
    "grep -q '\"quorate\": 1' /etc/pve/.members && "
    "[ $(grep -c '\"online\": 1' /etc/pve/.members) = 3 ]"
)


def configure(machine):
    """Install corosync, with the configuration of the three."""
    nodes = "".join(
        NODE.format(name=name, number=number, address=address)
        for number, (name, address) in enumerate(zip(NAMES, ADDRESSES, strict=True), start=1)
    )
    (machine.disk / "etc/corosync").mkdir()
    (machine.disk / "etc/corosync/corosync.conf").write_text(CONF.format(nodes=nodes))
    (machine.disk / "etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";')
    machine.run(f"{INSTALL} -o Dpkg::Options::=--force-confold install corosync")
