"""The steps that `explain` and the manual give for Proxmox VE work with the real pvecm.

The tests run in sequence: each begins with the state that the previous one has left. The hosts have
no API, so `pvecm add` gets the option `--use_ssh`.
"""

import json
import sys

import pytest
from pmxcfs_lab.eventually import eventually

from pmxcfs.core.advice import Recipe
from tests.pve.hosts import address_of, running_hosts
from tests.support.machines import WITHIN_S
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.needs("root", "fuse", "perl")

HOST_CONF = "/etc/corosync/corosync.conf"
ADD = f"systemctl stop corosync; pvecm add {address_of(1)} --use_ssh"


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with running_hosts(tmp_path_factory.mktemp("layer"), [True] * 3) as hosts:
        for host in hosts[:2]:
            host.run(f"cp /root/sample.conf {HOST_CONF} && systemctl start corosync")
        for host in hosts:
            host.run("systemctl start pve-cluster && pvecm updatecerts")
        yield hosts


def follow(host, cause, *commands):
    """Wait until the first finding names the cause, and run its fix or these commands."""

    def find():
        said = json.loads(host.try_to("pmxcfs-ctl explain --json").stdout)
        findings = [each for kind in ("causes", "concerns", "notices") for each in said[kind]]
        assert findings
        assert cause in findings[0]["sentence"], findings
        return findings[0]

    print(finding := eventually(find, within_s=WITHIN_S, every_s=2))
    for command in commands or [finding["fix"]]:
        host.run(command)


def assert_healthy(*cluster):
    for host in cluster:
        host.until("pmxcfs-ctl explain")
    text = cluster[-1].run("tee /etc/pve/greeting </proc/sys/kernel/random/uuid")
    for host in cluster:
        host.until(f"grep {text} /etc/pve/greeting")


def test_hosts_with_debians_sample_form_a_cluster(hosts):
    follow(hosts[0], "sample configuration", "pvecm create demo")
    hosts[0].until("pvecm status | grep 'Quorate: *Yes'")
    follow(hosts[1], "sample configuration", ADD)
    assert_healthy(*hosts[:2])


def test_the_last_of_two_hosts_becomes_writable(hosts):
    first, second, _ = hosts
    second.run("systemctl stop corosync")
    follow(first, "no quorum", "pvecm expected 1")
    first.until("date >/etc/pve/alone")
    follow(second, "corosync is not running")
    assert_healthy(first, second)


def test_an_unused_invitation_is_revoked(hosts):
    node = f"name: node9\\nnodeid: 9\\nquorum_votes: 0\\ninvited: yes\\nring0_addr: {address_of(9)}"
    edit = f"sed '/^nodelist/,/^}}/s/^}}/node {{\\n{node}\\n}}\\n}}/' {HOST_CONF}"
    hosts[0].run(f"{edit} | pmxcfs-ctl cluster edit --yes --file -")
    follow(hosts[0], "node9 was invited", "pvecm delnode node9")
    hosts[1].until(f"! grep node9 {HOST_CONF}")
    assert_healthy(*hosts[:2])


def test_a_host_that_was_given_a_copy_of_corosync_conf_joins(hosts):
    hosts[2].run(f"scp node1:{HOST_CONF} /root && ! cp /root/corosync.conf /etc/pve")
    follow(hosts[2], "of another cluster was refused", ADD)
    assert_healthy(*hosts)


@pytest.mark.parametrize("was_running", [True, False])
def test_a_deleted_host_is_separated_without_ha_and_can_join_again(hosts, was_running):
    first, second, leaver = hosts
    leaver.run("mkdir -p /etc/pve/ha && touch /etc/pve/ha/resources.cfg")
    if not was_running:
        leaver.run("systemctl stop corosync")
    first.run("pvecm delnode node3")
    if not was_running:
        leaver.run("systemctl restart pve-cluster corosync")
    on_a_member, on_the_leaver, *steps = recipe_named("cluster.md", "A host was removed").steps
    first.until(on_a_member.command)
    leaver.run(on_the_leaver.command)
    cause = "removed" if was_running else "no quorum"
    follow(leaver, cause, f"{steps[0].command} || true", *(each.command for each in steps[1:]))
    assert_healthy(leaver)
    assert_healthy(first, second)
    leaver.run("test ! -e /etc/pve/ha/resources.cfg")
    leaver.run(f"pvecm add {address_of(1)} --use_ssh")
    assert_healthy(*hosts)
    leaver.run("test -e /etc/pve/ha/resources.cfg")


@pytest.mark.parametrize(
    "is_ours", [True, pytest.param(False, marks=pytest.mark.needs("reference"))]
)
def test_an_aborted_join_is_taken_back(tmp_path, is_ours):
    """`pvecm addnode` is what a joining host has the cluster do first."""
    with running_hosts(tmp_path, [is_ours]) as (host,):
        host.run(f"ln -sf {sys.prefix}/bin/pmxcfs-ctl /usr/bin")
        host.run("systemctl start pve-cluster && pvecm updatecerts && pvecm create demo")
        for first_try in ("systemctl restart pve-cluster corosync", "pvecm expected 1"):
            assert_healthy(host)
            host.run(f"pvecm addnode node3 --link0 {address_of(3)}")
            host.until("pvecm status | grep 'Quorate: *No'")
            host.run(first_try)
            host.until("pmxcfs-ctl explain | grep 'aborted join with pvecm delnode'")
            print(host.try_to("pmxcfs-ctl explain").stdout)
            for step in recipe_named(*Recipe.ABORTED_JOIN.value).steps:
                if step.only_looks:
                    host.until(f"{step.command} | grep -F '{step.expected[0]}'")
                else:
                    host.run(step.command)
        host.run("systemctl restart pve-cluster corosync")
        assert_healthy(host)
