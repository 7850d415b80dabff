"""Each emergency recipe works in its own emergency, and prints what the manual shows.

The commands are typed unchanged into bash, after the variables have been set, on machines with
systemd and ssh. Tests that need the host's programs use light nodes. test_outages.py covers the
QDevice, and names that resolve wrongly.
"""

import os
import shlex

import pytest
from pmxcfs_lab.plan import Options

from pmxcfs.core.advice import Recipe
from tests.e2e.diagnosis.emergencies import EMERGENCIES, MEND, TAKE_OVER, edit_conf
from tests.e2e.diagnosis.ha_machines import HaMachines, image
from tests.e2e.diagnosis.on_call import WRITE, OnCall, image_with_the_c_daemon
from tests.e2e.diagnosis.test_outages import use_ipv6
from tests.e2e.recipes import PROGRAMS, Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with
from tests.support.recipes import recipe_named

pytestmark = [pytest.mark.lab_has("namespaces"), pytest.mark.tier("release")]

GUEST = "/etc/pve/nodes/node1/lxc/100.conf"
REMOVE_NODE3 = edit_conf("s/node {[^}]*node3[^}]*}//")


@pytest.fixture(params=EITHER_DAEMON)
def daemon(request):
    return request.param


@pytest.fixture
def start(make_lab, tmp_path):
    labs = []

    def start(daemon, count=3):
        root = image() if daemon == "ours" else image_with_the_c_daemon(tmp_path / "layer")
        labs.append(make_lab(count, options=Options(image=root, crypto=True, token_ms=3000)))
        admin = OnCall(labs[-1])
        admin.until("node1", f"mkdir -p $(dirname {GUEST}) && echo 'hostname: a' >{GUEST}")
        return admin

    yield start
    for lab in labs:
        lab.down()


def steps_of(recipe):
    return recipe_named(*recipe.value, sets_variables=False, with_optional_steps=True).steps


def type_in(admin, steps, **variables):
    """Type each step on its node, and compare the output. Only read-only steps are repeated."""
    settings = "".join(f"export {name}={shlex.quote(text)}; " for name, text in variables.items())
    for step in steps:
        run = admin.until if step.only_looks else admin.run
        run(step.node, f"bash -c {shlex.quote(settings + step.command)}", "\n".join(step.expected))


@pytest.mark.needs("perl")
def test_an_aborted_join_is_taken_back(make_lab, daemon):
    """`pvecm addnode` is the first thing that a joining host asks the cluster to do."""
    lab = lab_with(daemon, make_lab, 1)
    cook = Cook(lab)
    perl = f"perl -I{os.environ['PVE_PERL_LIB']} -MPVE::CLI::pvecm"
    pvecm = f'#!/bin/sh\nexec {perl} -e "PVE::CLI::pvecm->run_cli_handler()" -- "$@"\n'
    cook.run("node1", f"mkdir -p {PROGRAMS} /etc/pve/priv/lock /etc/pve/nodes/node1")
    lab.write("node1", f"{PROGRAMS}/pvecm", pvecm)
    cook.run("node1", f"chmod +x {PROGRAMS}/pvecm && pvecm addnode node3 --link0 10.97.0.3")
    cook.until("node1", "pmxcfs-ctl explain | grep 'aborted join with pvecm delnode'")
    cook.carry_out(recipe_named(*Recipe.ABORTED_JOIN.value))
    cook.until("node1", "! grep node3 /etc/corosync/corosync.conf")
    cook.run("node1", "systemctl restart pve-cluster corosync")
    cook.until("node1", WRITE)
    lab.down()


def test_a_forced_partition_ends_without_a_fence_or_a_moved_guest(start, daemon):
    admin = start(daemon)
    ha = HaMachines(admin.lab)
    for script in (*EMERGENCIES["forced-quorum"].scripts, TAKE_OVER):
        admin.run("node3", script)
    admin.finding("node3", "quorum is forced")
    *while_apart, start_ha = steps_of(Recipe.END_FORCED_QUORUM)
    type_in(admin, while_apart, FORCED="node3")
    admin.run("node3", MEND)
    for node in admin.nodes:
        admin.until(node, "pmxcfs-ctl status | grep ^state", "state writable")
    type_in(admin, [start_ha])
    ha.assert_survive("node1", "node2")
    assert not admin.lab.fenced()
    admin.run("node3", f"cat {GUEST}", "hostname: a")
    admin.run("node3", "pmxcfs-db extract /root/forced/config.db /root/old notes")
    admin.run("node3", "cat /root/old/notes", "500")


def test_local_mode_ends_under_ha_without_a_fence_or_a_moved_guest(start, daemon):
    admin = start(daemon)
    ha = HaMachines(admin.lab)
    admin.run("node3", "systemctl stop pve-ha-lrm pve-ha-crm")
    for script in (*EMERGENCIES["local-mode"].scripts, TAKE_OVER):
        admin.run("node3", script)
    *until_stopped, move_database, start_services = steps_of(Recipe.END_LOCAL_MODE)
    type_in(admin, until_stopped)

    for member in ("", "10.97.0.3"):  # the reader has not set it, or has named this node
        ended = admin.attempt("node3", f"MEMBER={member}; {move_database.command}")
        assert b"moved" not in ended.stdout
        admin.run("node3", "test -e /var/lib/pve-cluster/config.db")

    type_in(admin, [move_database, start_services], MEMBER="10.97.0.1")
    admin.until("node3", WRITE)
    ha.assert_survive("node1", "node2")
    assert not admin.lab.fenced()
    admin.run("node3", f"cat {GUEST}", "hostname: a")
    admin.run("node3", "pmxcfs-db extract /root/apart/config.db /root/old notes")
    admin.run("node3", "cat /root/old/notes", "500")


@pytest.mark.parametrize("was_running", [True, False])
def test_a_removed_host_becomes_standalone(start, daemon, was_running):
    admin = start(daemon)
    ha = HaMachines(admin.lab)
    admin.run("node3", "systemctl stop pve-ha-lrm pve-ha-crm")
    if not was_running:
        admin.run("node3", "systemctl stop pve-cluster corosync")
    admin.run("node1", REMOVE_NODE3)
    admin.until("node2", "! grep node3 /etc/corosync/corosync.conf")
    if not was_running:
        admin.run("node3", "systemctl start pve-cluster corosync")
    admin.until("node3", f"! {{ {WRITE}; }}")
    type_in(admin, steps_of(Recipe.REMOVED_HOST), NODE="node3", ADDRESS="10.97.0.3")
    admin.until("node3", WRITE)
    admin.run("node3", "! grep nodelist /etc/pve/.members && test ! -e /etc/pve/ha")
    admin.run("node3", "cat /root/ha.removed/resources.cfg", "ct: 100")
    ha.assert_survive("node1", "node2")
    admin.run("node1", "cat /etc/pve/ha/resources.cfg", "ct: 100")


def test_a_guests_configuration_moves_to_the_node_that_runs_it(make_lab, daemon):
    """Nodes without an image can run the host's QEMU."""
    lab = lab_with(daemon, make_lab, 3)
    cook = Cook(lab)
    cook.run("node1", "mkdir -p /etc/pve/nodes/node1")
    cook.until("node3", "test -d /etc/pve/nodes/node1")
    for script in EMERGENCIES["running-guest-moved"].scripts:
        cook.run("node3", script)
    cook.until("node3", "pmxcfs-ctl explain | grep 'guest 101 runs on this node'")
    cook.carry_out(recipe_named(*Recipe.FETCH_GUEST.value))
    cook.until("node1", "test -e /etc/pve/nodes/node3/qemu-server/101.conf")
    cook.until("node3", "pmxcfs-ctl explain")
    lab.down()


@pytest.mark.parametrize("name", ["host-renamed", "wrong-address-in-hosts"])
def test_a_host_gets_its_name_and_address_back(start, daemon, name):
    admin = start(daemon)
    admin.run("node3", "cp /etc/hosts /run/hosts && cp /etc/hosts /root/hosts")
    for script in EMERGENCIES[name].scripts:
        admin.run("node3", script)
    admin.finding("node3", EMERGENCIES[name].findings["node3"])
    type_in(admin, steps_of(Recipe.RESTORE_NAME), NODE="node3", EDITOR="cp /root/hosts")
    admin.assert_healthy()
    admin.until("node1", "grep node3.*10.97.0.3.} /etc/pve/.members")


def test_a_host_moves_to_another_address(start, daemon):
    admin = start(daemon)
    admin.run("node3", "ip address flush dev eth0 && ip address add 10.97.0.13/24 dev eth0")
    admin.run("node3", "sed s/10.97.0.3/10.97.0.13/ /etc/hosts >/run/h && cat /run/h >/etc/hosts")
    admin.until("node1", """grep 'node3.*"online": 0' /etc/pve/.members""")
    type_in(admin, steps_of(Recipe.NEW_ADDRESS), MOVED="10.97.0.13", OTHER="10.97.0.2")
    admin.until("node3", WRITE)
    admin.until("node1", """grep 'node3.*"online": 1.*10.97.0.13' /etc/pve/.members""")


@pytest.mark.parametrize("name", ["typo-in-an-address", "running-node-removed"])
def test_a_change_that_corosync_has_not_loaded_is_undone(start, name):
    admin = start("ours")
    admin.run("node1", *EMERGENCIES[name].scripts)
    admin.finding("node3", EMERGENCIES[name].findings["node3"])
    type_in(admin, steps_of(Recipe.NOT_LOADED))
    admin.assert_healthy()


def test_the_recipes_that_take_addresses_work_with_ipv6(start, daemon):
    admin = start(daemon)
    use_ipv6(admin)
    admin.assert_healthy()

    type_in(admin, steps_of(Recipe.REPLACE_KEY))
    admin.run("node2", "systemctl restart corosync")  # which reads the key from the disk
    admin.until("node2", WRITE)

    admin.run("node3", "corosync-keygen; systemctl restart corosync")
    admin.until("node3", "corosync-quorumtool -s | grep 'Quorate: *No'")
    is_alone, are_others_off, *_ = steps_of(Recipe.MAJORITY_DEAD)
    type_in(admin, [is_alone])
    assert admin.attempt("node3", are_others_off.command).stdout.startswith(b"node1 answers at")
    type_in(admin, steps_of(Recipe.COPY_COROSYNC_FILES), MEMBER="fd00:97::1")
    admin.until("node3", WRITE)

    admin.lab.power_off(["node1", "node2"])
    type_in(admin, steps_of(Recipe.MAJORITY_DEAD))
    admin.until("node3", WRITE)
