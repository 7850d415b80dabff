"""For every fault of the lab the diagnosis is correct, and its advice heals the cluster.

`make test-all` runs a few faults, and `make suite SUITE=diagnosis` all of them.
"""

import shlex
from dataclasses import asdict
from pathlib import Path
from random import Random

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.catalogue import CATALOGUE, draw, from_words
from pmxcfs_lab.faults.clients import HeldLock, PortFault
from pmxcfs_lab.faults.links import LinkFault
from pmxcfs_lab.faults.services import FAKETIME
from pmxcfs_lab.lock_clients import LockClients
from pmxcfs_lab.node import disk_layer
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Service
from pmxcfs_lab.repairing import repair

from tests.e2e.diagnosis.judge import follow_advice, judge, next_steps
from tests.e2e.diagnosis.pasting import as_on_proxmox, paste_all_advice
from tests.e2e.nodes import PYTHON
from tests.e2e.recipes import Cook
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.lab_has("namespaces")

WATCH_S = 5
DISK_WATCH_S = 25
"""A failing disk may only show after several writes."""

IN_CI = ("isolate node=3", "kill node=3 service=pmxcfs")
FAULTS = (
    *IN_CI,
    "hang node=3 service=corosync",
    "kill node=3 service=corosync",
    "stop node=3",
    "hang node=3",
    "halves one=1",
    "partition groups=1/2/3",
    "bridge node=2 one=1",
    "one_way_loss from_=3 to=all",
    "mute node=3",
    "link_quality loss=0.02",  # a delay needs netem, which some kernels lack
    "restart_storm node=3",
    "restart_all",
    "disk_full node=3",
    "disk_errors node=3",
    "disk_errors node=3 calls=fsync",
    "disk_slow node=3",
    "bit_flips node=3 bits=2000",
    "damaged_database node=3 how=bad_page",
    "lost_writes node=3",
    "torn_writes node=3",
    "power_off nodes=1,2,3",
    "clock_skew node=3 offset_s=3600",
    f"other_binary node=3 program={Path(PYTHON).with_name('pmxcfs')}",
    "old_configuration node=3",
    "edit_alone node=3",
    "forced_quorum groups=3",
    "stale_winner node=3 way=late_daemons",
)
NAMED = {words.split()[0] for words in FAULTS}
ON_LIGHT_NODES = {
    name
    for name, fault in CATALOGUE.items()
    if not (fault.needs_root_disk or issubclass(fault, PortFault | HeldLock))
}
"""The probe runs only on light nodes. test_emergencies.py has the diagnosis of a frozen root.

Faults that only clients meet leave the nodes healthy.
"""

HEALED_BY_HAND = ("clock_skew", "edit_alone", "forced_quorum")
"""Faults that only the operator who caused them can end. explain advises on what is left."""

UNSTEADY = (
    "bridge",
    "flap",
    "link_quality",
    "restart_storm",
    "disk_full",
    "disk_errors",
    "disk_slow",
)
"""Faults under which a writable node may stop renewing its lock, whatever is typed."""

LOAD = """\
mkdir -p /etc/pve/priv/lock; cd /etc/pve; me=$(hostname)
while [ ! -e /run/enough ]; do
    mkdir priv/lock/$me && head -c 20000 /dev/zero >$me.new && sync $me.new &&
        mv $me.new $me && rmdir priv/lock/$me || exit
    sleep 0.1  # or the real-time corosyncs would leave no CPU time to the judge
done
touch /run/ended
"""


@pytest.fixture(scope="module")
def lab(make_lab):
    return make_lab(3, options=Options(disk=True))


@pytest.fixture(scope="module")
def connected(lab):
    cook = Cook(lab)
    cook.connect(*lab.plan.names)
    return cook


@pytest.fixture
def cook(lab, connected):
    repair(lab)
    as_on_proxmox(lab, connected)
    return connected


def end_outside_cause(lab, fault):
    """Repair what is not pmxcfs's or corosync's, such as a cable or a disk, and restart nothing."""
    if isinstance(fault, LinkFault) or fault.name in HEALED_BY_HAND:
        fault.heal(lab)
    elif fault.name.startswith("disk_"):
        lab.ask(fault.node, "fail", socket=disk_layer.SOCKET, **asdict(disk_layer.Failures()))


def check_fault(lab, cook, fault):
    with LockClients(lab) as clients:
        fault.inject(lab)
        try:
            rounds, alerts = judge(lab, DISK_WATCH_S if fault.name.startswith("disk_") else WATCH_S)
            paste_all_advice(lab, cook, None if fault.name in UNSTEADY else clients)
        finally:
            end_outside_cause(lab, fault)
    follow_advice(cook, lab)
    lab.wait()
    return rounds, alerts


ON_TMPFS = """
cd /var/lib && cp -a pve-cluster /run/state && mount -t tmpfs -o mode=750 quick pve-cluster
cp -a /run/state/. pve-cluster
"""
"""A busy host's disk can stall, which deserves an alarm."""


@pytest.mark.tier("release")
def test_a_healthy_cluster_under_load_raises_no_alarm(make_lab):
    lab = make_lab(3)
    cook = Cook(lab)
    for node in lab.plan.names:
        lab.stop(node, Service.PMXCFS)
        lab.run(node, "sh", "-ec", ON_TMPFS)
        lab.start(node)
    lab.wait()
    as_on_proxmox(lab, cook)
    for node in lab.plan.names:
        cook.run(node, f"setsid sh -c {shlex.quote(LOAD)} </dev/null >/run/load.log 2>&1 &")
    try:
        rounds, alerts = judge(lab, 10)
    finally:
        for node in lab.plan.names:
            cook.run(node, "touch /run/enough")
    for node in lab.plan.names:
        cook.until(node, "cat /run/load.log /run/ended", within_s=30)
        # The judge extends these seconds to 20 minutes, and with them a single resent message.
        assert alerts[node] <= {"PmxcfsRetransmissions"}
        for each in rounds[node]:
            assert (each["written"], each["after"]["exit"]) == (True, 0), each["after"]["screen"]
            assert "leaving" not in each["after"]["screen"]
    lab.down()


@pytest.mark.parametrize(
    "words",
    [
        pytest.param(each, marks=[] if each in IN_CI else pytest.mark.tier("release"))
        for each in FAULTS
    ],
    ids=lambda words: words.partition(" program")[0].replace(" ", "-"),
)
def test_diagnosis_is_correct_and_its_advice_fixes_the_fault(lab, cook, words):
    name, *fields = words.split()
    rounds, alerts = check_fault(lab, cook, from_words(name, fields))
    if words in IN_CI:
        assert [rounds[node][-1]["written"] for node in lab.plan.names] == [True, True, False]
    if name == "disk_full":
        assert rounds["node3"][-1]["after"]["exit"] == 1
        assert "PmxcfsDiskNearlyFull" in alerts["node3"]


@pytest.mark.tier("release")
@pytest.mark.parametrize("kind", sorted(ON_LIGHT_NODES - NAMED))
def test_diagnosis_is_correct_for_remaining_faults_on_five_nodes(make_lab, kind):
    lab = make_lab(5, options=Options(disk=True))
    (cook := Cook(lab)).connect(*lab.plan.names)
    as_on_proxmox(lab, cook)
    check_fault(lab, cook, draw(Random(1), lab.plan, [kind]))
    lab.down()


@pytest.mark.tier("release")
def test_a_full_disk_is_an_alarm_but_not_read_only_while_small_writes_succeed(make_lab):
    lab, state = make_lab(1, local=True), "/var/lib/pve-cluster"
    cook = Cook(lab)
    cook.run("node1", "systemctl stop pve-cluster")
    cook.run("node1", f"mount -t tmpfs -o size=24m,mode=750 small {state}")
    cook.run("node1", "systemctl start pve-cluster && echo one >/etc/pve/file")
    cook.shell("node1", f"cat /dev/zero >{state}/filler; head -c 9999 /dev/zero >/etc/pve/file")
    rounds, alerts = judge(lab)
    assert rounds["node1"][-1]["written"], "the write-ahead log's reserve takes it"
    assert alerts["node1"] == {"PmxcfsDiskNearlyFull"}
    use_up = "for i in $(seq 99); do head -c 1000000 /dev/zero >/etc/pve/large$i; done"
    assert cook.shell("node1", use_up).exit_status
    rounds, _ = judge(lab, 2)
    assert not rounds["node1"][-1]["written"]
    cook.run("node1", f"rm {state}/filler")
    rounds, alerts = judge(lab, 2)
    assert rounds["node1"][-1]["written"]
    assert alerts["node1"] == {"PmxcfsDiskNearlyFull"}
    lab.down()


@pytest.mark.tier("release")
def test_the_lock_of_a_killed_program_is_reported_but_no_line_removes_it(lab, cook):
    lock = "/etc/pve/priv/lock/file-storage_cfg"
    cook.run("node1", f"echo 'mkdir -p {lock}; sleep 600' >backup-job")
    pid = int(cook.run("node1", "sh backup-job </dev/null >/dev/null 2>&1 & echo $!"))
    held = f"held by node1 (backup-job, pid {pid})"
    eventually(lambda: cook.run("node1", f"pmxcfs-ctl status | grep -F '{held}'"), within_s=20)
    assert next_steps(cook, "node1") == []
    cook.run("node1", f"kill -9 {pid}")
    said = cook.shell("node1", "pmxcfs-ctl explain").stdout
    assert b"which is dead" in said
    assert b'"Free a stuck lock"' in said
    paste_all_advice(lab, cook, None)
    cook.carry_out(recipe_named("administration.md", "Free a stuck lock"))


@pytest.mark.tier("release")
def test_unmounted_node_is_read_only_until_advice_is_followed(lab, cook):
    cook.run("node3", "umount -l /etc/pve")
    rounds, _ = judge(lab)
    assert not rounds["node3"][-1]["written"]
    follow_advice(cook, lab)


@pytest.mark.tier("release")
def test_a_kept_tree_is_announced_at_login_on_every_node_until_it_is_merged(lab, cook):
    def motd(node):
        return cook.run(node, f"{PYTHON} -P -m pmxcfs.tools.status.motd").decode()

    def is_announced():
        assert "this node has changes" in motd("node3")
        assert "node3 has changes" in motd("node1")

    fault = from_words("forced_quorum", ["groups=3"])
    fault.split(lab)
    cook.run("node3", "echo lost >/etc/pve/minority")
    cook.run("node1", "for i in $(seq 20); do echo $i >/etc/pve/majority; done")
    fault.reconnect(lab)
    eventually(is_announced, within_s=30)
    assert "PmxcfsUnmergedChanges" in judge(lab)[1]["node3"]
    assert follow_advice(cook, lab) == ["pmxcfs-ctl merge"]
    assert [motd(node) for node in lab.plan.names] == ["", "", ""]


@pytest.mark.tier("release")
def test_a_corrected_clock_is_no_longer_reported_in_an_idle_cluster(lab, cook):
    faked = {"FAKETIME_TIMESTAMP_FILE": "/run/offset", "FAKETIME_NO_CACHE": "1"}
    faked |= {"LD_PRELOAD": FAKETIME, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    cook.run("node3", "echo +3600 >/run/offset")
    lab.stop("node3", [Service.PMXCFS])
    lab.start("node3", [Service.PMXCFS], environment=faked)
    lab.wait()
    eventually(lambda: cook.run("node1", "pmxcfs-ctl status | grep 'node3 is.*ahead'"), within_s=30)
    cook.run("node3", "echo +0 >/run/new && mv /run/new /run/offset")
    for node in ("node1", "node3"):
        cook.until(node, "! pmxcfs-ctl status | grep clock", within_s=30)
