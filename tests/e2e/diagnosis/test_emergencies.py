"""Staged emergencies: the first finding of `explain` is the cause, and its advice is harmless.

The daemons' own failures are in test_diagnosis.py, and those under Proxmox's own HA in tests/pve.
"""

import json
import os
import re
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from random import Random

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.stalls import DiskStall, RootFreeze
from pmxcfs_lab.lock_clients import LockClients
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import on_all

from pmxcfs.core.advice import Recipe
from tests.e2e.diagnosis.emergencies import EMERGENCIES
from tests.e2e.diagnosis.ha_machines import HaMachines, image
from tests.e2e.diagnosis.judge import judge, record
from tests.e2e.diagnosis.pasting import (
    as_on_proxmox,
    follow_named_recipes,
    paste_all_advice,
    timed_renewals,
)
from tests.e2e.recipes import Cook
from tests.support.recipes import is_printed, recipe_named

pytestmark = pytest.mark.lab_has("namespaces")

WITHIN_S = 60 * PATIENCE
IN_CI = ("wrong-key", "corosync-conf-deleted")
ASIDE = "mkdir -p /root/forced && mv /var/lib/pve-cluster/config.db* /root/forced/"

SECOND_FAULTS = {
    "corosync-stopped": "systemctl stop corosync",
    "daemon-stopped": "systemctl stop pve-cluster",
    "daemon-hangs": "kill -STOP $(cat /run/pve-cluster.pid)",
    "unmounted": "umount -l /etc/pve",
    "interface-down": "ip link set eth0 down",
    "wrong-key": "corosync-keygen; systemctl restart corosync",
}
PAIRS = Random(os.environ.get("SEED", "1")).sample(
    [(name, second) for name in EMERGENCIES for second in SECOND_FAULTS],
    int(os.environ.get("PAIRS", "10")),
)


@pytest.fixture
def start(make_lab):
    labs = []

    def start(links=1, *, has_ha=False, knows_names=False, **settings):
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
        as_on_proxmox(lab, cook, knows_names=knows_names)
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


def follow(cook, recipe, *, has_ha=False):
    """Type a recipe of the manual."""
    for step in recipe_named(*recipe.value).steps:
        if has_ha and recipe is Recipe.END_LOCAL_MODE and " start " in step.command:
            cook.run(step.node, ASIDE)
        if has_ha or "pve-ha" not in step.command:
            # A node that has just rejoined is read-only for a moment.
            line = f"EDITOR='cp /run/hosts'; {step.command}"
            eventually(partial(assert_runs, cook, step.node, line), within_s=WITHIN_S, every_s=2)


def assert_runs(cook, node, line):
    cook.run(node, line)


def assert_alerts(lab, node, alerts):
    assert judge(lab)[1][node] >= alerts


def handle(lab, cook, name, *, has_ha=False, is_timed=False, emergency=None):
    """Stage an emergency, check the findings, paste all advice, and follow the recipes."""
    emergency = emergency or EMERGENCIES[name]
    with nullcontext() if has_ha else LockClients(lab) as clients:
        for script in (*emergency.scripts, (has_ha and emergency.under_ha) or "true"):
            cook.run("node3", script)
        findings = {}
        for node, text in emergency.findings.items():
            findings[node] = first_finding(cook, node, text, WITHIN_S * emergency.patience)
            record(lab, node, name, findings[node]["code"])
        print(json.dumps(findings, indent=1))
        node, finding = next(iter(findings.items()))
        assert emergency.detail in "\n".join(finding["details"])
        if emergency.alerts:
            # On a busy host, one scrape can lack corosync's statistics.
            eventually(partial(assert_alerts, lab, node, emergency.alerts), within_s=WITHIN_S)
        paste_all_advice(lab, cook, None if emergency.is_remembered else clients)
    if emergency.recipes and emergency.recipes[0]:
        offered = finding["choices"] or [finding["recipe"]]
        assert emergency.recipes[0].value in [(each["page"], each["title"]) for each in offered]
    # Under HA, the text of a recipe has steps of its own, which only `follow` knows.
    bystanders = () if emergency.is_remembered else ("node1", "node2")
    with timed_renewals(lab, cook, bystanders if is_timed else ()):
        nodes, is_strict = lab.plan.names, is_timed and not emergency.is_remembered
        done = (
            []
            if has_ha
            else follow_named_recipes(
                cook, nodes, bystanders=bystanders, are_checks_required=is_strict
            )
        )
        for recipe in emergency.recipes:
            if recipe and recipe not in done:
                follow(cook, recipe, has_ha=has_ha)
    cook.run("node3", emergency.repair or "true")


def wait_for_health(lab, cook, *, is_remembered=False, within_s=WITHIN_S):
    check = "pmxcfs-ctl status" + " | grep 'state  *writable'" * is_remembered
    for node in lab.plan.names:
        cook.until(node, check, within_s=within_s, every_s=2)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name in IN_CI else pytest.mark.tier("release"))
        for name in EMERGENCIES
    ],
)
def test_the_first_finding_is_the_cause_and_its_advice_does_no_harm(start, name):
    emergency = EMERGENCIES[name]
    lab, cook = start(emergency.links, knows_names=emergency.knows_names)
    handle(lab, cook, name, is_timed=name not in IN_CI)
    within_s = WITHIN_S * emergency.patience
    wait_for_health(lab, cook, is_remembered=emergency.is_remembered, within_s=within_s)


@pytest.mark.tier("release")
@pytest.mark.parametrize("name", [name for name in IN_CI if EMERGENCIES[name].recipes])
def test_the_recipes_that_ci_follows_delay_no_renewal(start, name):
    """CI's machine is too busy to time them."""
    handle(*start(EMERGENCIES[name].links), name, is_timed=True)


@pytest.mark.tier("release")
def test_the_judge_notices_a_step_that_stalls_the_healthy_nodes(start):
    lab, cook = start()
    stall = "pid=$(cat /run/pve-cluster.pid); kill -STOP $pid; sleep 11; kill -CONT $pid"
    with pytest.raises(AssertionError, match="node1"), timed_renewals(lab, cook, ["node1"]):
        cook.run("node1", stall)


@pytest.mark.tier("release")
def test_the_checks_of_recipes_that_do_not_apply_stop_them(start):
    _, cook = start()

    def passes(recipe):
        ends = ((step, cook.shell(step.node, step.command)) for step in recipe.checks)
        return all(
            end.exit_status == 0 and is_printed(end.stdout.decode(), "\n".join(step.expected))
            for step, end in ends
        )

    cook.run("node3", "cd /etc/pve/nodes; mkdir -p node4 node3/lxc; : >node3/lxc/300.conf")
    assert not passes(recipe_named("cluster.md", "Remove a host"))
    for recipe in (
        *(Recipe.REPAIR_DATABASE, Recipe.FETCH_GUEST, Recipe.MAJORITY_DEAD, Recipe.RENAME_HOST),
        *(Recipe.END_FORCED_QUORUM, Recipe.END_LOCAL_MODE, Recipe.NEW_ADDRESS),
        *(Recipe.EDIT_HOST_CONF, Recipe.NEW_COROSYNC_FILES, Recipe.REMOVED_HOST),
    ):
        assert not passes(recipe_named(*recipe.value)), recipe
    assert passes(recipe_named(*Recipe.NO_STABLE_RING.value))
    assert passes(recipe_named(*Recipe.RESTORE_CONF.value))
    cook.run("node2", *EMERGENCIES["host-conf-is-newer"].scripts)
    first_finding(cook, "node3", "corosync on node2 runs with")
    assert not passes(recipe_named(*Recipe.RESTORE_CONF.value))

    for node in ("node1", "node2"):
        cook.run(node, "systemctl stop pve-cluster corosync")
    first_finding(cook, "node3", "no quorum")
    for recipe in (
        *(Recipe.MAJORITY_DEAD, Recipe.END_FORCED_QUORUM, Recipe.TAKE_OTHERS_COPY),
        *(Recipe.COPY_COROSYNC_FILES, Recipe.REPLACE_KEY),
    ):
        assert not passes(recipe_named(*recipe.value)), recipe
    for node in ("node1", "node2"):
        cook.run(node, "ip link set eth0 down")
    cook.run("node3", "systemctl stop corosync; rm /etc/corosync/authkey")
    for recipe in (Recipe.NEW_COROSYNC_FILES, Recipe.MAJORITY_DEAD):
        cook.carry_out(recipe_named(*recipe.value))


@pytest.mark.tier("release")
@pytest.mark.parametrize(("name", "second"), PAIRS)
def test_the_advice_for_two_faults_at_once_does_no_harm(start, name, second):
    """The second fault is on node2 or node3. SEED and PAIRS choose other pairs, or more."""
    emergency = EMERGENCIES[name]
    lab, cook = start(emergency.links, knows_names=emergency.knows_names)
    with LockClients(lab) as clients:
        for script in emergency.scripts:
            cook.run("node3", script)
        victim = Random(name + second).choice(["node2", "node3"])
        cook.shell(victim, SECOND_FAULTS[second])
        for _ in range(2):  # the first round may uncover the other fault
            paste_all_advice(lab, cook, None if emergency.is_remembered else clients)
    bystanders = [] if emergency.is_remembered else sorted({"node1", "node2"} - {victim})
    with timed_renewals(lab, cook, bystanders):
        follow_named_recipes(cook, lab.plan.names, bystanders=bystanders)


@pytest.mark.parametrize("count", [3, pytest.param(4, marks=pytest.mark.tier("release"))])
def test_the_survivors_of_two_dead_hosts_become_writable_and_keep_their_guests(make_lab, count):
    lab = make_lab(count)
    cook = Cook(lab)
    cook.run("node3", "mkdir -p /etc/pve/nodes/node3/lxc; : >/etc/pve/nodes/node3/lxc/100.conf")
    for node in ("node1", "node2"):
        cook.run(node, "systemctl stop pve-cluster corosync")
    finding = first_finding(cook, "node3", "no quorum")
    recipe = recipe_named(*Recipe.MAJORITY_DEAD.value)
    for step in recipe.steps[len(recipe.checks) :]:  # these hosts would still answer a ping
        cook.until(step.node, step.command, within_s=WITHIN_S, every_s=2)
    cook.until("node3", "touch /etc/pve/alone", within_s=WITHIN_S)
    first_finding(cook, "node3", "quorum is forced")
    assert follow_named_recipes(cook, ["node3"], bystanders=["node3"]) == []
    assert [each["title"] for each in finding["choices"]] == [Recipe.MAJORITY_DEAD.value[1]]
    lab.down()


@pytest.mark.tier("release")
@pytest.mark.parametrize(
    "name", [name for name, each in EMERGENCIES.items() if each.under_ha is not None]
)
def test_under_ha_the_commands_get_no_node_fenced_and_move_no_guest(start, name):
    emergency = EMERGENCIES[name]
    lab, machines = start(emergency.links, has_ha=True)
    handle(lab, machines, name, has_ha=True)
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
    lab.reconnect()
    lab.wait(busy=True)
    (reset,) = explained(machines, "node3", "reset")
    record(lab, "node3", "fenced", "reset")
    machines.assert_survive("node1", "node2")
    return reset


@pytest.mark.tier("release")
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


@pytest.mark.tier("release")
def test_a_fence_is_announced_and_explained_but_a_clean_reboot_is_not(start):
    lab, machines = start(has_ha=True)
    lab.partition("3", wait=False)
    reset = story_of_the_fence(lab, machines)
    for event in ("a link went down", "quorum was lost", "the HA lock was not renewed"):
        assert event in reset["sentence"]
    assert re.search("seen by node1: .*does not reach it", str(reset["details"]))
    lab.reboot("node3")
    lab.wait(busy=True)
    assert not explained(machines, "node3", "reset")


@pytest.mark.tier("release")
def test_if_two_nodes_only_reach_the_third_its_advice_saves_the_majority(start):
    _, machines = start(has_ha=True)
    machines.run("node1", "ip route add blackhole 10.97.0.2")
    finding = first_finding(machines, "node3", "keeps forming the same membership")
    left_out = finding["sentence"].split()[-1]
    _, step = recipe_named(**finding["recipe"]).steps
    machines.run(left_out, step.command)
    machines.assert_survive("node3", "node2" if left_out == "node1" else "node1")


@pytest.mark.tier("release")
def test_an_unmount_is_told_from_a_stop(make_lab):
    lab = make_lab(1, options=Options(image=image()))
    for command, reason in (
        ("umount -l /etc/pve", b"unmounted"),
        ("systemctl stop pve-cluster", b"was stopped"),
    ):
        wait = "until systemctl is-active pve-cluster | grep inactive; do sleep 0.2; done"
        lab.run("node1", "sh", "-ec", f"systemctl start pve-cluster; {command}; {wait}")
        assert reason in lab.exec("node1", "pmxcfs-ctl", "explain").stdout


@pytest.mark.tier("release")
def test_an_edit_that_restarts_corosync_is_refused_until_ha_is_stopped(start):
    lab, machines = start(has_ha=True)
    edit = "sed 's/secauth: on/secauth: off/; s/knet$/udpu/' /etc/pve/corosync.conf | "
    edit += "pmxcfs-ctl cluster edit --yes --file -"
    refusal = machines.shell("node1", edit)
    assert refusal.exit_status == 1
    assert b"HA is active" in refusal.stdout
    machines.run("node1", "grep 'transport: knet' /etc/pve/corosync.conf")
    steps = recipe_named(*Recipe.STOP_HA.value).steps
    for step in (each for each in steps if " stop " in each.command):
        machines.run(step.node, step.command)
    (line,) = re.findall(".*systemctl restart.*", machines.run("node1", edit).decode())
    machines.run("node1", line)
    on_all(lab.plan.names, partial(machines.run, command=steps[-1].command))
    machines.assert_survive(*lab.plan.names)
    wait_for_health(lab, machines)


@pytest.mark.tier("release")
def test_the_line_that_an_edit_prints_reaches_a_moved_host_or_restarts_nothing(start):
    lab, cook = start()
    cook.run("node3", "ip address flush dev eth0")
    lab.wait(["node1", "node2"])
    edit = "EDITOR='sed -i s/10.97.0.3$/10.97.0.13/' pmxcfs-ctl cluster edit --yes"
    (line,) = re.findall(".*systemctl restart.*", cook.run("node1", edit).decode())
    before = [cook.run(node, "pgrep -x corosync") for node in lab.plan.names]
    assert cook.shell("node1", line).exit_status != 0
    assert [cook.run(node, "pgrep -x corosync") for node in lab.plan.names] == before
    cook.run("node3", "ip address add 10.97.0.13/24 dev eth0")
    cook.run("node1", line)
    cook.until("node3", "grep 10.97.0.13 /etc/pve/corosync.conf")
    wait_for_health(lab, cook, is_remembered=True)


@pytest.mark.tier("release")
def test_undo_restores_a_deleted_corosync_conf_on_a_node_that_has_restarted(start):
    lab, cook = start()
    cook.run("node3", *EMERGENCIES["corosync-conf-deleted"].scripts)
    first_finding(cook, "node3", "runs standalone")
    cook.run("node3", "pmxcfs-ctl undo --yes /etc/pve/corosync.conf")
    follow(cook, Recipe.END_LOCAL_MODE)
    follow(cook, Recipe.RESTORE_CONF)
    wait_for_health(lab, cook)
    lab.trees_are_equal()


@pytest.mark.tier("release")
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


@pytest.mark.tier("release")
def test_a_partition_right_after_the_start_is_not_taken_for_the_start(make_lab):
    lab = make_lab(3)
    lab.partition("3", wait=False)
    lab.wait_for_quorum_loss("node3")
    said = json.loads(lab.exec("node3", "pmxcfs-ctl", "explain", "--json").stdout)
    assert "no-quorum" in [each["code"] for each in said["causes"]]


@pytest.mark.tier("release")
def test_the_fix_starts_a_masked_unit(make_lab):
    lab = make_lab(1, options=Options(image=image()))
    for unit in ("corosync", "--runtime corosync", "pve-cluster"):
        lab.run("node1", "sh", "-c", f"systemctl mask --now {unit}")
        said = json.loads(lab.exec("node1", "pmxcfs-ctl", "explain", "--json").stdout)
        finding = said.get("error") or said["causes"][0]
        assert "masked" in finding["sentence"]
        lab.run("node1", "sh", "-c", finding["fix"])
        lab.wait()
