"""Staged emergencies: the first finding of `explain` is the cause, and its commands end it.

The daemons' own failures are in test_diagnosis.py, and those under HA in tests/pve.
"""

import json
from dataclasses import dataclass, field

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.plan import Options

from .diagnosis import judge
from .recipes import Cook

pytestmark = pytest.mark.lab_has("namespaces")

WITHIN_S = 60 * PATIENCE
MEND = "nft delete table inet broken"
WRITE = "(head -c 50000 /dev/zero >/etc/pve/large) >/dev/null 2>&1 &"
KEEP_WRITING = "while sleep .3; do head -c 9000 /dev/zero >/etc/pve/f; done >/dev/null 2>&1 &"
ONLY_LOOKS = ("ping ", "journalctl ")
ON_PROXMOX = "touch /run/bin/pvecm; chmod +x /run/bin/pvecm"


def drop(packets):
    chain = "add chain inet broken in { type filter hook input priority 0; }"
    return f"nft 'add table inet broken; {chain}; add rule inet broken in {packets} drop'"


def repeat(packets, is_noticed):
    """Return a script that drops packets four times, each time until corosync has noticed."""
    once = (
        f"{drop(packets)}; until {is_noticed}; do sleep 0.2; done; sleep 1; "
        f"{MEND}; while {is_noticed}; do sleep 0.2; done; sleep 1"
    )
    return [once] * 4


@dataclass
class Emergency:
    """Scripts that break node3, and a part of the first finding on some nodes.

    The commands of the first node's finding are run. Of those with a condition in a comment, only
    the ones with `condition` are. `repair` stands for work that no command does, as on a cable.
    """

    scripts: list[str]
    findings: dict[str, str]
    condition: str = "always"
    repair: str = ""
    links: int = 1
    alerts: set[str] = field(default_factory=set)
    is_remembered: bool = False


EMERGENCIES = {
    "one-link-dead": Emergency(
        [drop("iifname eth1"), "ip route add blackhole 10.98.0.0/25"],
        {"node1": "link 1 to node3 has been down since", "node3": "link 1 to node1 and node2"},
        repair=f"{MEND}; ip route flush type blackhole",
        links=2,
        alerts={"PmxcfsLinkDown"},
    ),
    "wrong-key": Emergency(
        ["corosync-keygen; systemctl restart corosync"],
        {"node3": "different keys", "node1": "cannot decrypt the packets of node3"},
    ),
    "interface-down": Emergency(["ip link set eth0 down"], {"node3": "the interface eth0"}),
    "port-blocked": Emergency(
        [drop("udp dport 5405")],
        {
            "node3": "a firewall rule on this host",
            "node1": "link 0 to node3 works in one direction",
        },
    ),
    "large-frames-dropped": Emergency(
        [drop("meta length > 1200"), f"ssh node1 '{WRITE}'"],
        {"node1": "MTU", "node3": "MTU"},
        repair=MEND,
        is_remembered=True,
    ),
    "packet-loss": Emergency(
        [
            drop("meta length > 600 numgen random mod 5 0"),
            f"ssh node1 '{KEEP_WRITING}'",
        ],
        {"node1": "loses packets"},
        repair=MEND,
    ),
    "node-drops-out": Emergency(
        repeat("ip protocol udp", "! corosync-quorumtool -s | grep -q 'Quorate: *Yes'"),
        {"node1": "lost contact with node3 4 times", "node3": "network is unstable"},
        is_remembered=True,
    ),
    "link-flaps": Emergency(
        repeat("iifname eth1", "corosync-cfgtool -s | grep -q disconnected"),
        {"node1": "link 1 to node3 went down 4 times"},
        links=2,
        is_remembered=True,
    ),
    "wrong-address-in-hosts": Emergency(
        [
            "cp /etc/hosts /run; sed 's/3 node3/33 node3/' /run/hosts >/etc/hosts",
            "systemctl restart pve-cluster",
        ],
        {"node3": "node3 in /etc/hosts"},
    ),
    "forced-quorum": Emergency(
        [
            drop("ip protocol udp"),
            "until corosync-quorumtool -s | grep 'Quorate: *No'; do sleep 1; done",
            "corosync-quorumtool -e 1",
        ],
        {"node3": "quorum is forced"},
        condition="other nodes are running",
        repair=MEND,
    ),
    "corosync-conf-deleted": Emergency(
        ["rm /etc/pve/corosync.conf; systemctl restart pve-cluster"],
        {"node3": "runs standalone", "node1": "no corosync.conf in /etc/pve"},
        condition="the node belongs",
    ),
    "local-mode": Emergency(
        ["systemctl stop pve-cluster; pmxcfs -l </dev/null >/dev/null 2>&1"],
        {"node3": "local mode"},
    ),
    "removed-host-boots": Emergency(
        [
            "systemctl stop corosync; ssh node1 pmxcfs-ctl cluster remove node3 --yes",
            f"systemctl start corosync; {ON_PROXMOX}",
        ],
        {"node3": "no quorum"},  # corosync does not know why, but a printed command tells
        condition="this host was removed",
    ),
}
IN_CI = ("one-link-dead", "wrong-key", "corosync-conf-deleted")


@pytest.fixture
def start(make_lab):
    labs = []

    def start(links):
        labs.append(lab := make_lab(3, options=Options(crypto=True, links=links)))
        cook = Cook(lab)
        cook.connect(*lab.plan.names)
        for node in lab.plan.names:
            cook.run(node, "while corosync-cfgtool -s | grep -q disconnected; do sleep 0.2; done")
        cook.run("node1", "mkdir -p /etc/pve/nodes/node1/lxc; : >/etc/pve/nodes/node1/lxc/100.conf")
        return lab, cook

    yield start
    for lab in labs:
        lab.down()


def first_finding(cook, node, text):
    def find():
        ended = cook.shell(node, "pmxcfs-ctl explain --json")
        assert ended.exit_status == 1, ended.stdout.decode()
        said = json.loads(ended.stdout)
        finding = [*said["causes"], *said["concerns"]][0]
        assert text in finding["sentence"], ended.stdout.decode()
        assert "stray-guests" not in [each["code"] for each in said["notices"]]
        return finding

    return eventually(find, within_s=WITHIN_S, every_s=1)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name in IN_CI else pytest.mark.thorough)
        for name in EMERGENCIES
    ],
)
def test_the_first_finding_is_the_cause_and_its_commands_lead_to_health(start, name):
    emergency = EMERGENCIES[name]
    lab, cook = start(emergency.links)
    for script in emergency.scripts:
        cook.run("node3", script)
    findings = {node: first_finding(cook, node, text) for node, text in emergency.findings.items()}
    print(json.dumps(findings, indent=1))
    node, finding = next(iter(findings.items()))
    if emergency.alerts:
        assert judge(lab)[1][node] >= emergency.alerts
    for command in finding["commands"]:
        comment = command.partition("   # ")[2]
        if (not comment or emergency.condition in comment) and not command.startswith(ONLY_LOOKS):
            print(cook.shell(node, f"EDITOR='cp /run/hosts'; {command}").stdout.decode())
    cook.run("node3", emergency.repair or "true")
    check = (
        "pmxcfs-ctl status | grep 'state  *writable'"
        if emergency.is_remembered
        else "pmxcfs-ctl status"
    )
    for node in lab.plan.names:
        eventually(lambda node=node: cook.run(node, check), within_s=WITHIN_S, every_s=1)


@pytest.mark.thorough
def test_rolling_restarts_leave_no_warning(start):
    lab, cook = start(links=2)
    for node in lab.plan.names * 4:
        cook.run(node, "systemctl restart corosync pve-cluster")
        lab.wait()
    for node in lab.plan.names:
        assert cook.run(node, "pmxcfs-ctl explain").decode() == f"{node} is writable.\n"
    screen = cook.run("node1", "pmxcfs-ctl status").decode()
    print(screen)
    assert (screen.count("link 0 up"), screen.count("link 1 up")) == (2, 2)
    assert "dropout" not in screen
