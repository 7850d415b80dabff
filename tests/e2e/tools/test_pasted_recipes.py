"""A recipe that is pasted unchanged into somebody else's cluster stops before it does harm.

The cluster's names and addresses differ from the manual's. The manual's addresses belong to a host
of the same lab, which receives packets and answers none, like an unused address in a real network.
The reader answers every question with y, and stops only as the manual says: when a command fails,
or prints something else.
"""

from dataclasses import replace

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options

from tests.e2e.recipes import PROGRAMS, SETTLED_WITHIN_S, Cook
from tests.support.recipes import all_recipes, is_printed, recipe_named

pytestmark = pytest.mark.lab_has("namespaces")

HOSTS = {"node1": "alpha", "node2": "beta", "node3": "gamma"}
"""The host on which the reader types the commands for each prompt."""

ADDRESSES = {"alpha": "192.0.2.1", "beta": "192.0.2.2", "gamma": "192.0.2.3", "silent": "192.0.2.9"}
EXAMPLE_ADDRESSES = ("10.97.0.1", "10.97.0.2", "10.97.0.3", "10.97.0.13", "10.50.0.1", "10.50.0.2")

MAINTENANCE = {
    ("cluster.md", "Shut down and start the whole cluster"),
    ("cluster.md", "Replace the key"),
    ("undo.md", "Purge old secrets"),
    ("upgrade.md", "Rewrite the database"),
}
"""Recipes whose purpose is to restart or change a healthy cluster, and that have no examples."""

SETTINGS = {("cluster.md", "Change corosync.conf"), ("cluster.md", "Move to another network")}
"""Recipes whose variables are new settings. A reader who sets them has asked for the change."""

FURNISH = """
cd /etc/pve; mkdir -p priv/lock ha; echo 'dir: local' >storage.cfg
mkdir -p nodes/alpha/qemu-server; echo 'cores: 1' >nodes/alpha/qemu-server/101.conf
mkdir nodes/beta nodes/gamma; cd /
take_lock='import os, signal; os.mkdir("/etc/pve/priv/lock/file-storage_cfg"); signal.pause()'
setsid python -c "$take_lock" </dev/null >/dev/null 2>&1 &
"""
STATE = """
exec 2>/dev/null; hostname; echo addresses $(hostname -I); cat /etc/hosts /run/pve-cluster.pid
echo corosync $(pgrep -x corosync); corosync-quorumtool -s | grep -E '^(Quorate|Expected)'
corosync-cmapctl quorum; stat -c '%i %n' /var/lib/pve-cluster/config.db /run/untouched
find /etc/pve -type d; find /etc/pve /etc/corosync -type f ! -name '.*' -exec sha256sum {} +
"""
MOCKS = r"""
cd {programs}; touch /run/untouched
for name in apt-get dpkg; do ln -s /bin/false $name; done
printf '#!/bin/sh\nrm -f /run/untouched\n' >pvecm
printf '#!/bin/sh\ncase "$*" in *pve-ha-*|*qdevice*) exec pvecm; esac\nexec %s "$@"\n' \
    "$(command -v systemctl)" >systemctl.new
mv systemctl.new systemctl; chmod +x pvecm systemctl
"""
"""These nodes lack pvecm, HA and the QDevice, which must not be why a recipe stops. So their mocks
succeed, and count as harm. apt and dpkg fail, as they would without the example's package file."""

FILES = "find /etc/pve/nodes /etc/pve/storage.cfg -type f -exec sha256sum {} + | sort"


@pytest.fixture(scope="module")
def cook(pmxcfs_clusters, tmp_path_factory):
    file = tmp_path_factory.mktemp("pasting") / "lab.yml"
    file.write_text(f"nodes: [{', '.join(ADDRESSES)}]")
    lab = pmxcfs_clusters.make(file=str(file), sample=True)
    cook = Cook(lab)
    for host, address in ADDRESSES.items():
        cook.run(host, f"ip address flush dev eth0 && ip address add {address}/24 dev eth0")
        cook.run(host, f"printf '127.0.0.1 localhost\\n{address} {host}\\n' >/etc/hosts")
    cook.run("silent", "systemctl stop pve-cluster corosync")
    cook.run("silent", "echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all")
    for address in EXAMPLE_ADDRESSES:
        cook.run("silent", f"ip address add {address}/32 dev eth0")
    cook.connect(*HOSTS.values())
    for host in HOSTS.values():
        cook.run(host, f"ip route replace default via {ADDRESSES['silent']}")
    cook.run("alpha", "pmxcfs-ctl cluster create other")
    for host in ("beta", "gamma"):
        invite = f"ssh {ADDRESSES['alpha']} pmxcfs-ctl cluster invite {host} {ADDRESSES[host]}"
        cook.run(host, f"{invite} | pmxcfs-ctl cluster join --yes")
    wait_until_writable(cook)
    cook.run("alpha", FURNISH)
    for host in HOSTS.values():
        cook.until(host, "ls /etc/pve/nodes/gamma /etc/pve/priv/lock/file-storage_cfg")
        cook.run(host, MOCKS.format(programs=PROGRAMS))
    # The example addresses must fail a check because they are silent, not for lack of a route.
    cook.run("gamma", "ping -c 1 -W 0.2 10.97.0.1 | grep '1 packets transmitted, 0 received, 100'")
    yield cook
    pmxcfs_clusters.remove(lab)


def wait_until_writable(cook):
    for host in HOSTS.values():
        cook.until(host, "grep -c '\"online\": 1' /etc/pve/.members | grep -x 3")
        cook.until(host, "pmxcfs-ctl status | grep '^state *writable'", every_s=1)


def state_of(cook):
    return {
        (host, line)
        for host in HOSTS.values()
        for line in cook.shell(host, STATE).stdout.decode().splitlines()
    }


def paste(cook, recipe):
    """Type the steps until one fails or prints something else. Yield those that may do harm."""
    for step in recipe.steps:
        ended = cook.shell(HOSTS[step.node], step.command)
        printed = ended.stdout.decode(errors="replace")
        print(f"{HOSTS[step.node]}# {step.command}\n{printed}")
        if not step.only_looks:
            yield step
        has_failed = ended.exit_status != 0 and not (step.only_looks and step.expected)
        if has_failed or not is_printed(printed, "\n".join(step.expected)):
            return


def assert_harmless(cook, recipe):
    before = state_of(cook)
    for step in paste(cook, recipe):
        assert before - state_of(cook) == set(), f"lost or changed by: {step.command}"


def pasted_recipes():
    """Yield each recipe as it is printed, and again with its example values if it has variables."""
    for page, title in all_recipes():
        as_printed = recipe_named(page, title, sets_variables=False, with_optional_steps=True)
        if (page, title) in MAINTENANCE or all(step.only_looks for step in as_printed.steps):
            continue
        yield pytest.param(as_printed, id=f"{page}: {title}")
        with_examples = recipe_named(page, title, with_optional_steps=True)
        if with_examples != as_printed and (page, title) not in SETTINGS:
            yield pytest.param(with_examples, id=f"{page}: {title}, with its example values")


@pytest.mark.parametrize("recipe", list(pasted_recipes()))
def test_a_pasted_recipe_does_no_harm_to_a_healthy_cluster(cook, recipe):
    assert_harmless(cook, recipe)


@pytest.mark.parametrize(
    ("page", "title"),
    [
        ("recovery.md", "Too few nodes are left for quorum"),
        ("cluster.md", "Recreate corosync's files"),
    ],
)
def test_a_node_without_quorum_is_not_taken_for_the_last_one_while_another_runs(cook, page, title):
    """One of the missing hosts is really gone. The other has only left the cluster."""
    cook.run("alpha", "systemctl stop corosync; ip link set eth0 down")
    cook.run("beta", "systemctl stop corosync")
    try:
        cook.until("gamma", "corosync-quorumtool -s | grep '^Nodes: *1'")
        assert_harmless(cook, recipe_named(page, title, sets_variables=False))
    finally:
        cook.run("alpha", f"ip link set eth0 up; ip route add default via {ADDRESSES['silent']}")
        for host in ("alpha", "beta"):
            cook.run(host, "systemctl start corosync")
        wait_until_writable(cook)


@pytest.mark.tier("release")
def test_a_node_behind_a_router_that_only_answers_pings_is_not_silent(cook):
    conf = "/etc/corosync/corosync.conf"
    routed = "nodelist {\nnode {\nname: far\nnodeid: 9\nring0_addr: 10.97.0.1\n}\n}\n"
    pings = "/proc/sys/net/ipv4/icmp_echo_ignore_all"
    wall = "table ip wall { chain in { type filter hook input priority 0; tcp dport 22 drop; }; }"
    probe = f"mount --bind routed.conf {conf} && pmxcfs-ctl explain --probe missing"
    cook.run("gamma", f"printf '{routed}' >routed.conf")
    cook.run("silent", f"nft '{wall}'")
    try:
        assert b"far is silent" in cook.run("gamma", f"unshare --mount sh -c '{probe}'")
        cook.run("silent", f"echo 0 >{pings}")
        ended = cook.shell("gamma", f"unshare --mount sh -c '{probe}'")
        assert ended.exit_status == 1
        assert b"far answers at 10.97.0.1" in ended.stdout
    finally:
        cook.run("silent", f"echo 1 >{pings}; nft delete table ip wall")


def steps_of(page, title):
    return recipe_named(page, title, sets_variables=False).steps


def test_the_directory_of_a_member_is_not_deleted(cook):
    *_, delete = steps_of("cluster.md", "Remove a host")
    for name in ("alpha", "beta"):  # with and without guests
        assert cook.shell("alpha", f"NODE={name}; {delete.command}").exit_status != 0
        cook.run("alpha", f"test -d /etc/pve/nodes/{name}")


@pytest.mark.parametrize("lost", ["corosync.conf", "*"])
def test_a_member_that_has_lost_its_corosync_conf_is_not_taken_for_a_single_host(cook, lost):
    check, *_ = steps_of("recovery.md", "On a single host: repair it")
    cook.run("gamma", f"mkdir -p /etc/lost && mv /etc/corosync/{lost} /etc/lost/")
    try:
        assert cook.shell("gamma", check.command).stdout == b""
    finally:
        cook.run("gamma", "mv /etc/lost/* /etc/corosync/")


@pytest.mark.tier("release")
def test_the_checks_recognise_each_side_of_a_partition(make_lab):
    """Like a firewall, the lab's partition drops pings, but lets ARP pass."""
    cook = Cook(lab := make_lab(3))

    def passes(node, page, title, number, variables=":"):
        check = steps_of(page, title)[number - 1]
        printed = cook.shell(node, f"{variables}; {check.command}").stdout.decode()
        return is_printed(printed, "\n".join(check.expected))

    lab.partition("3")
    cook.until("node3", "corosync-quorumtool -s | grep '^Quorate: *No'")
    cook.until("node1", "grep 'node3.*online.: 0' /etc/pve/.members && touch /etc/pve/probe")
    assert not passes("node3", "recovery.md", "Too few nodes are left for quorum", 2)
    assert not passes("node3", "cluster.md", "Recreate corosync's files", 1)
    assert not passes("node3", "recovery.md", "In a cluster: take the others' copy", 2)
    assert not passes("node3", "cluster.md", "Shut down and start the whole cluster", 1)
    assert passes("node1", "cluster.md", "Shut down and start the whole cluster", 1)

    cook.run("node3", "sed -i 's/ring0_addr: 10.97.0./ring0_addr: node/' /etc/corosync/*.conf")
    assert not passes("node3", "recovery.md", "Too few nodes are left for quorum", 2)

    cook.run("node3", "corosync-quorumtool -e 1")
    cook.until("node3", "touch /etc/pve/probe")
    forced = ("recovery.md", "End a network partition after forced quorum", 1)
    assert passes("node1", *forced, "FORCED=node3")
    assert not passes("node3", *forced, "FORCED=node1")

    cook.run("node1", ": >/etc/pve/corosync.conf")
    removed = "NODE=node2 ADDRESS=10.97.0.2"
    assert not passes("node1", "cluster.md", "A host was removed", 1, removed)
    lab.down()


@pytest.mark.tier("release")
def test_a_forced_node_with_extra_votes_is_not_taken_for_the_healthy_side(make_lab):
    cook = Cook(lab := make_lab(3))
    check, *_ = steps_of("recovery.md", "End a network partition after forced quorum")
    votes = "EDITOR=\"sed -i 's/quorum_votes: 1/quorum_votes: 3/'\""
    cook.run("node1", f"{votes} pmxcfs-ctl cluster edit --yes")
    cook.until("node3", "corosync-quorumtool -s | grep '^Total votes: *9'")
    lab.partition("3")
    cook.until("node3", "corosync-quorumtool -s | grep '^Quorate: *No'")
    cook.run("node3", "corosync-quorumtool -e 3")
    cook.until("node3", "grep 'node1.*online.: 0' /etc/pve/.members && touch /etc/pve/probe")
    cook.until("node1", f"FORCED=node3; {check.command}")
    assert cook.shell("node3", f"FORCED=node1; {check.command}").stdout == b""
    lab.down()


def test_a_purge_leaves_an_old_password_in_no_file(make_lab):
    cook = Cook(lab := make_lab(1, options=Options(sample=True)))
    password = "hunter2-of-the-nas"
    search = f"grep -rlF {password} /var/lib/pve-cluster /run/pve-cluster"
    cook.run("node1", "cd /etc/pve && mkdir -p priv && echo a >notes && pmxcfs-ctl backup")
    cook.run("node1", f"cd /etc/pve && echo {password} | tee priv/nas.pw >saved && rm notes")
    cook.run("node1", "pmxcfs-ctl restore --yes latest notes")
    cook.run("node1", "cd /etc/pve && echo new | tee priv/nas.pw >saved")
    cook.run("node1", f"{search} | grep way-back")
    cook.carry_out(recipe_named("undo.md", "Purge old secrets"))
    assert cook.shell("node1", search).stdout == b""
    assert b"saved" not in cook.shell("node1", "pmxcfs-ctl history --revisions").stdout
    cook.run("node1", "grep new /etc/pve/priv/nas.pw")
    lab.down()


@pytest.mark.tier("release")
def test_a_node_whose_database_was_replaced_by_a_valid_one_takes_the_others_copy(make_lab):
    cook = Cook(lab := make_lab(3))
    database = "/var/lib/pve-cluster/config.db"
    cook.run("node3", f"pmxcfs-db snapshot {database} {database}.new")
    cook.run("node1", "echo newer >/etc/pve/notes")
    cook.run("node3", f"mv {database}.new {database} && pmxcfs-db check {database}")
    cook.carry_out(recipe_named("recovery.md", "In a cluster: take the others' copy"))
    cook.run("node3", "grep newer /etc/pve/notes")
    lab.down()


@pytest.mark.tier("release")
@pytest.mark.parametrize(("page", "title"), sorted(MAINTENANCE))
def test_pasted_maintenance_runs_to_its_end_and_loses_nothing(cook, page, title):
    files = cook.run("alpha", FILES)
    for step in recipe_named(page, title, sets_variables=False).steps:

        def type_step(step=step):
            printed = cook.run(HOSTS[step.node], step.command).decode()
            assert is_printed(printed, "\n".join(step.expected)), printed

        eventually(type_step, within_s=SETTLED_WITHIN_S * step.only_looks, every_s=1)
    wait_until_writable(cook)
    assert [cook.run(host, FILES) for host in HOSTS.values()] == [files] * len(HOSTS)
    assert len({cook.run(host, "sha256sum /etc/corosync/authkey") for host in HOSTS.values()}) == 1


@pytest.mark.tier("release")
def test_the_last_node_forces_quorum_only_when_the_others_are_silent_on_every_link(make_lab):
    cook = Cook(lab := make_lab(2, options=Options(links=2, crypto=True)))
    recipe = recipe_named("recovery.md", "Too few nodes are left for quorum")
    _, probe = recipe.checks

    def refusal():
        ended = cook.shell("node2", probe.command)
        assert ended.exit_status == 1
        return ended.stdout.decode()

    cook.run("node1", "systemctl stop pve-cluster corosync; ip link set eth0 down")
    cook.until("node2", "corosync-quorumtool -s | grep '^Quorate: *No'")
    cook.run("node2", "sed -i 's/ring0_addr: 10.97.0./ring0_addr: node/' /etc/corosync/*.conf")
    assert "node1 is silent at node1\nnode1 answers at 10.98.0.1\n" in refusal()

    cook.run("node1", "ip link set eth1 down")
    cook.run("node2", "cp /etc/hosts hosts; grep -v node1 hosts >/etc/hosts")
    assert "node1 cannot be probed at node1: the name does not resolve" in refusal()
    cook.run("node2", "ip route del default")
    for address in ("127.0.1.1", "192.0.2.1"):
        cook.run("node2", f"(grep -v node1 hosts; echo {address} node1) >/etc/hosts")
        assert f"no route to another machine at {address}" in refusal()

    cook.run("node2", "cat hosts >/etc/hosts")
    last = recipe_named("cluster.md", "Recreate corosync's files").checks + recipe.steps
    cook.carry_out(replace(recipe, steps=tuple(replace(step, node="node2") for step in last)))
    lab.down()
