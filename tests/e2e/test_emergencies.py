"""Staged emergencies: the first finding of `explain` is the cause, and its commands end it.

The daemons' own failures are in test_diagnosis.py, and those under Proxmox's own HA in tests/pve.
"""

import json
import re
from dataclasses import dataclass, field, replace
from functools import partial

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.stalls import DiskStall, RootFreeze
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import on_all

from .diagnosis import judge
from .ha_machines import HaMachines, image
from .recipes import Cook

pytestmark = pytest.mark.lab_has("namespaces")

WITHIN_S = 60 * PATIENCE
MEND = "nft delete table inet broken"
WRITE = "(head -c 50000 /dev/zero >/etc/pve/large) >/dev/null 2>&1 &"
KEEP_WRITING = "while sleep .3; do head -c 9000 /dev/zero >/etc/pve/f; done >/dev/null 2>&1 &"
ONLY_LOOKS = ("ping ", "journalctl ")
ON_PROXMOX = "install /dev/null /usr/local/bin/pvecm"
TAKE_OVER = """
cd /etc/pve; until mkdir -p nodes/node3/lxc; do sleep 1; done
for lock in priv/lock/ha_agent_node[12]_lock; do rmdir $lock; mkdir $lock; done
mv nodes/node1/lxc/100.conf nodes/node3/lxc; for i in $(seq 500); do echo $i >notes; done
"""
"""Takes the others' locks and guests, as HA does on a lone node, in a tree that wins."""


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


def edit_conf(script):
    """Return a script that changes corosync.conf by hand, as Proxmox's manual describes."""
    sed = f"sed -z '{script}; s/config_version: /&1/' corosync.conf >corosync.conf.new"
    return f"cd /etc/pve; {sed}; mv corosync.conf.new corosync.conf"


@dataclass
class Emergency:
    """Scripts that break node3, and a part of the first finding on some nodes.

    The commands of the first node's finding are run. Of those with a condition in a comment, only
    those matching `condition` are. `repair` stands for work that no command does, as on a cable.
    With `under_ha`, it is also staged on machines with HA, where that script runs last.
    """

    scripts: list[str]
    findings: dict[str, str]
    condition: str = "always"
    detail: str = ""
    repair: str = ""
    links: int = 1
    alerts: set[str] = field(default_factory=set)
    is_remembered: bool = False
    under_ha: str | None = None
    within_s: float = WITHIN_S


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
        under_ha="",
    ),
    "interface-down": Emergency(["ip link set eth0 down"], {"node3": "the interface eth0"}),
    "port-blocked": Emergency(
        [drop("udp dport 5405")],
        {
            "node3": "a firewall rule on this host",
            "node1": "link 0 to node3 works in one direction",
        },
    ),
    "port-blocked-by-iptables": Emergency(
        [
            "iptables -A INPUT -p udp -m multiport --dports 53,5404:5412 "
            "-m comment --comment 'a b' -j REJECT"
        ],
        {"node3": "a firewall rule on this host"},
    ),
    "peers-banned": Emergency(
        ["iptables -A INPUT -s 10.97.0.1,10.97.0.2 -j DROP"], {"node3": "a firewall rule on this"}
    ),
    "default-policy-drops": Emergency(
        ["iptables -A INPUT -p tcp -j ACCEPT; iptables -P INPUT DROP"],
        {"node3": "a firewall rule on this host drops corosync's packets on link 0 to node1 and"},
    ),
    "corosync-conf-outdated": Emergency(
        [
            "systemctl stop corosync",
            f'ssh node1 "{edit_conf("")}"',
            "systemctl start corosync || true",
        ],
        {"node3": "another node has a newer corosync.conf"},
        condition="version is higher",
    ),
    "wrong-netmask": Emergency(
        ["ip address flush dev eth1; ip address add 10.98.0.3/32 dev eth1"],
        {"node3": "the netmask is wrong"},
        condition="one network",
        links=2,
    ),
    "stray-routes": Emergency(
        ["ip route add 10.98.0.1 via 10.97.0.99; ip route add blackhole 10.98.0.2"],
        {"node3": 'link 1 to node1 and node2: the route "10.98.0.1 via 10.97.0.99 dev eth0"'},
        condition="mistake",
        links=2,
    ),
    "duplicate-address": Emergency(
        ["ip address add 10.98.0.2/24 dev eth1"],
        {"node3": "address 10.98.0.2 is also on this host's eth1"},
        links=2,
    ),
    "rate-limit": Emergency(
        [
            "tc qdisc add dev eth0 root tbf rate 64kbit burst 4k latency 800ms",
            f"true; {KEEP_WRITING}",
        ],
        {"node3": "a rate limit (tc tbf) chokes eth0"},
        condition="mistake",
        is_remembered=True,
    ),
    "host-conf-is-newer": Emergency(
        ["sed -i 's/config_version: /&1/' /etc/corosync/corosync.conf; systemctl restart corosync"],
        {"node3": "this host has a newer corosync.conf"},
    ),
    "mtu-differs": Emergency(
        [f'ssh node1 "{drop("iifname eth1 meta length > 1200")}"', "systemctl restart corosync"],
        {"node3": "link 1 to node1 drops large frames"},
        repair=f"ssh node1 {MEND}",
        within_s=5 * WITHIN_S,  # with encryption, path MTU discovery is slow to give up
        links=2,
    ),
    "large-frames-dropped": Emergency(
        [drop("meta length > 1200"), f"ssh node1 '{WRITE}'"],
        {"node1": "MTU", "node3": "MTU"},
        detail="eth0 (link 0) has MTU 1500 here",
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
        under_ha="",
        is_remembered=True,
    ),
    "wrong-address-in-hosts": Emergency(
        [
            "cp /etc/hosts /run; sed 's/3 node3/33 node3/' /run/hosts >/etc/hosts",
            "systemctl restart pve-cluster",
        ],
        {"node3": "node3 in /etc/hosts"},
        under_ha="",
    ),
    "forced-quorum": Emergency(
        [
            drop("ip protocol udp"),
            "until corosync-quorumtool -s | grep 'Quorate: *No'; do sleep 1; done",
            "corosync-quorumtool -e 1",
        ],
        {"node3": "quorum is forced"},
        condition="other nodes",
        under_ha=TAKE_OVER,
        repair=MEND,
    ),
    "corosync-conf-deleted": Emergency(
        ["rm /etc/pve/corosync.conf; systemctl restart pve-cluster"],
        {"node3": "runs standalone", "node1": "no corosync.conf in /etc/pve"},
        condition="the node belongs|have quorum",
        under_ha=TAKE_OVER,
    ),
    "local-mode": Emergency(
        ["systemctl stop pve-cluster; pmxcfs -l </dev/null >/dev/null 2>&1"],
        {"node3": "local mode"},
        condition="have quorum",
        under_ha=TAKE_OVER,
    ),
    "removed-host-boots": Emergency(
        [
            "systemctl stop pve-ha-lrm || true",
            "systemctl stop corosync; ssh node1 pmxcfs-ctl cluster remove node3 --yes",
            f"systemctl start corosync; {ON_PROXMOX}",
        ],
        {"node3": "this host was removed from the cluster"},
        under_ha="systemctl start pve-ha-lrm",
        condition="this host was removed",
    ),
    "address-of-a-link-changed": Emergency(
        ["ip address flush dev eth1; ip address add 10.98.0.33/24 dev eth1"],
        {"node3": "lists 10.98.0.3 for this node, but no interface"},
        condition="to restore",
        links=2,
        under_ha="",
    ),
    "typo-in-an-address": Emergency(
        [edit_conf("s/10.97.0.3/10.97.0.33/")],
        dict.fromkeys(("node1", "node3"), "address of node3 from 10.97.0.3 to 10.97.0.33"),
        condition="mistake",
    ),
    "running-node-removed": Emergency(
        [edit_conf("s/node {[^}]*node3[^}]*}//")],
        {"node3": "has been removed"},
        condition="mistake",
        under_ha="",
    ),
    "corosync-directory-emptied": Emergency(
        ["systemctl stop corosync; rm -r /etc/corosync/*"],
        {"node3": "/etc/corosync/corosync.conf is missing"},
        condition="still exists",
    ),
    "host-renamed": Emergency(
        [
            "cp /etc/hosts /run; sed s/node3/pve3/g /run/hosts >/etc/hosts",
            "hostname pve3; systemctl restart pve-cluster",
        ],
        {"node3": "this host is called pve3"},
        under_ha="",
    ),
    "guest-of-ha-removed": Emergency(
        ["cd /etc/pve; mkdir ha; echo 'ct: 100' >ha/resources.cfg; rm -r nodes/node1"],
        {"node3": "the configuration of guest 100 is missing"},
    ),
    "running-guest-moved": Emergency(
        [
            "cd /etc/pve/nodes/node1; mkdir qemu-server /run/qemu-server; : >qemu-server/101.conf",
            "qemu-system-x86_64 -S -machine none -display none -daemonize "
            "-pidfile /run/qemu-server/101.pid",
        ],
        {"node3": "guest 101 runs on this node, but its configuration is on node1"},
        condition="does not run there",
    ),
}
IN_CI = ("one-link-dead", "wrong-key", "corosync-conf-deleted")


@pytest.fixture
def start(make_lab):
    labs = []

    def start(links=1, *, has_ha=False, **settings):
        options = Options(crypto=True, links=links)
        if has_ha:
            options = replace(options, image=image(), token_ms=3000, **settings)
        labs.append(lab := make_lab(3, options=options))
        cook = HaMachines(lab) if has_ha else Cook(lab)
        if not has_ha:
            cook.connect(*lab.plan.names)
        for node in lab.plan.names:
            cook.run(node, "while corosync-cfgtool -s | grep -q disconnected; do sleep 0.2; done")
        cook.run("node1", "mkdir -p /etc/pve/nodes/node1/lxc; : >/etc/pve/nodes/node1/lxc/100.conf")
        return lab, cook

    yield start
    for lab in labs:
        lab.down()


def first_finding(cook, node, text, within_s=WITHIN_S):
    def find():
        ended = cook.shell(node, "pmxcfs-ctl explain --json")
        assert ended.exit_status == 1, ended.stdout.decode()
        said = json.loads(ended.stdout)
        finding = [*said["causes"], *said["concerns"]][0]
        assert text in finding["sentence"], ended.stdout.decode()
        assert "stray-guests" not in [each["code"] for each in said["notices"]]
        return finding

    return eventually(find, within_s=within_s, every_s=within_s / WITHIN_S)


def handle(lab, cook, emergency, last_script=""):
    """Stage an emergency, check the findings, and run the commands. Return those that were run."""
    for script in (*emergency.scripts, last_script or "true"):
        cook.run("node3", script)
    findings = {
        node: first_finding(cook, node, text, emergency.within_s)
        for node, text in emergency.findings.items()
    }
    print(json.dumps(findings, indent=1))
    node, finding = next(iter(findings.items()))
    assert emergency.detail in "\n".join(finding["details"])
    if emergency.alerts:
        assert judge(lab)[1][node] >= emergency.alerts
    typed = []
    for command in finding["commands"]:
        comment = command.partition("   # ")[2]
        applies = not comment or re.search(emergency.condition, comment)
        if applies and not command.startswith(ONLY_LOOKS):
            confirmed = command.replace("ctl undo", "ctl undo --yes").replace("ssh -t", "ssh")
            print(cook.shell(node, f"EDITOR='cp /run/hosts'; {confirmed}").stdout.decode())
            typed.append(command)
    cook.run("node3", emergency.repair or "true")
    return typed


def wait_for_health(lab, cook, *, is_remembered=False, within_s=WITHIN_S):
    check = "pmxcfs-ctl status" + " | grep 'state  *writable'" * is_remembered
    for node in lab.plan.names:
        eventually(lambda node=node: cook.run(node, check), within_s=within_s, every_s=2)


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
    typed = handle(lab, cook, emergency)
    wait_for_health(lab, cook, is_remembered=emergency.is_remembered, within_s=emergency.within_s)
    if re.search("systemctl (stop|restart)|kill ", str(typed)):
        assert emergency.under_ha is not None, "advice that stops anything must be run under HA"


@pytest.mark.thorough
@pytest.mark.parametrize(
    "name", [name for name, each in EMERGENCIES.items() if each.under_ha is not None]
)
def test_under_ha_the_commands_get_no_node_fenced_and_move_no_guest(start, name):
    emergency = EMERGENCIES[name]
    lab, machines = start(emergency.links, has_ha=True)
    handle(lab, machines, emergency, emergency.under_ha)
    # A node that was cut off finds its old lock in the cluster, which lasts for two minutes.
    wait_for_health(lab, machines, is_remembered=emergency.is_remembered, within_s=3 * WITHIN_S)
    machines.assert_survive("node1", "node2")
    assert not lab.fenced()
    machines.run("node1", "ls /etc/pve/nodes/node1/lxc/100.conf")


def explained(machines, node, code):
    said = json.loads(machines.shell(node, "pmxcfs-ctl explain --json").stdout)
    return [each for each in (*said["concerns"], *said["notices"]) if each["code"] == code]


def story_of_the_fence(lab, machines):
    """Wait until node3's fence is announced and has happened. Return what it says afterwards."""

    def is_announced():
        assert explained(machines, "node1", "ha-lock-late")

    def is_fenced():
        assert list(lab.fenced()) == ["node3"]

    eventually(is_announced, within_s=3 * WITHIN_S, every_s=3)
    assert not lab.fenced()
    eventually(is_fenced, within_s=WITHIN_S, every_s=1)
    lab.heal()
    lab.wait(busy=True)
    (reset,) = explained(machines, "node3", "reset")
    print(json.dumps(reset, indent=1))
    machines.assert_survive("node1", "node2")
    return reset


@pytest.mark.thorough
@pytest.mark.parametrize("fault", [DiskStall, RootFreeze])
def test_a_fence_after_a_disk_stall_is_blamed_on_the_disk(start, fault):
    """With a frozen root, the node's own journal ends before the stall."""
    disks = {"disk": fault is DiskStall, "root_disk": fault is RootFreeze}
    lab, machines = start(has_ha=True, daemon=("--disk-timeout", "80"), **disks)
    fault("node3").inject(lab)
    reset = story_of_the_fence(lab, machines)
    assert reset["sentence"].endswith(
        "before that, the disk stalled, then the database could not be written, then the HA lock "
        "was not renewed"
    )
    assert re.search("seen by node1: node3 has not renewed.*reaches it", str(reset["details"]))


@pytest.mark.thorough
def test_a_fence_is_announced_and_explained_but_a_clean_reboot_is_not(start):
    lab, machines = start(has_ha=True)
    lab.partition("3")
    reset = story_of_the_fence(lab, machines)
    for event in ("a link went down", "quorum was lost", "the HA lock was not renewed"):
        assert event in reset["sentence"]
    assert re.search("seen by node1: .*does not reach it", str(reset["details"]))
    lab.reboot("node3")
    lab.wait(busy=True)
    assert not explained(machines, "node3", "reset")


@pytest.mark.thorough
def test_if_two_nodes_only_reach_the_third_its_advice_saves_the_majority(start):
    _, machines = start(has_ha=True)
    machines.run("node1", "ip route add blackhole 10.97.0.2")
    finding = first_finding(machines, "node3", "reaches only some of the others")
    print(finding)
    machines.run("node3", stop := finding["commands"][-1])
    machines.assert_survive("node3", "node2" if "node1" in stop else "node1")


@pytest.mark.thorough
def test_an_unmount_is_told_from_a_stop(make_lab):
    lab = make_lab(1, options=Options(image=image()))
    for command, reason in (
        ("umount -l /etc/pve", b"unmounted"),
        ("systemctl stop pve-cluster", b"was stopped"),
    ):
        wait = "until systemctl is-active pve-cluster | grep inactive; do sleep 0.2; done"
        lab.run("node1", "sh", "-ec", f"systemctl start pve-cluster; {command}; {wait}")
        assert reason in lab.exec("node1", "pmxcfs-ctl", "explain").stdout


@pytest.mark.thorough
def test_an_edit_that_restarts_corosync_is_refused_until_ha_is_stopped(start):
    lab, machines = start(has_ha=True)
    edit = "sed 's/secauth: on/secauth: off/; s/knet$/udpu/' /etc/pve/corosync.conf | "
    edit += "pmxcfs-ctl cluster edit --yes --file -"
    refusal = machines.shell("node1", edit)
    assert refusal.exit_status == 1
    assert b"HA is active on node1, node2 and node3" in refusal.stdout
    machines.run("node1", "grep 'transport: knet' /etc/pve/corosync.conf")
    *stopping, starting = re.findall("'(systemctl .*?)'", refusal.stdout.decode())
    for command in stopping:
        on_all(lab.plan.names, partial(machines.run, command=command))
    for command in re.findall(".*systemctl restart.*", machines.run("node1", edit).decode()):
        machines.run("node1", command)
    on_all(lab.plan.names, partial(machines.run, command=starting))
    machines.assert_survive(*lab.plan.names)
    wait_for_health(lab, machines)


@pytest.mark.thorough
def test_undo_restores_a_deleted_corosync_conf_on_a_node_that_has_restarted(start):
    lab, cook = start()
    cook.run("node3", *EMERGENCIES["corosync-conf-deleted"].scripts)
    first_finding(cook, "node3", "runs standalone")
    cook.run("node3", "pmxcfs-ctl undo --yes /etc/pve/corosync.conf")
    for command in first_finding(cook, "node3", "runs standalone")["commands"]:
        if "no longer" not in command:
            cook.run("node3", command)
    wait_for_health(lab, cook)
    lab.trees_are_equal()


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
