"""A joining node never replaces the cluster's tree, in any order of configuration steps."""

from errno import EACCES
from random import Random

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.core.options import Options
from tests.sim.world.joining import FOUNDER, PRECIOUS, Hosts, slip

TWO, THREE = NodeId(2), NodeId(3)
STEPS = 40


@pytest.fixture
def options(tmp_path):
    return Options(node_name="n", state_dir=tmp_path, corosync_conf=tmp_path / "corosync.conf")


def test_host_that_ran_the_sample_configuration_adopts_the_cluster_tree(options):
    hosts = Hosts(2, options, sample_files=30)
    hosts.list_hosts(FOUNDER, {1, 2})
    hosts.copy_conf(FOUNDER, TWO)
    hosts.restart_daemon(TWO)  # corosync still uses the sample configuration
    hosts.write(TWO, b"too-early")
    hosts.restart_corosync(TWO)
    hosts.settle()
    for node_id in hosts.nodes:
        assert hosts.has(node_id, PRECIOUS)
        assert not hosts.has(node_id, b"worthless")


def test_new_database_is_read_only_until_its_first_sync(options):
    hosts = Hosts(2, options, sample_files=0)
    hosts.list_hosts(FOUNDER, {1, 2})
    hosts.copy_conf(FOUNDER, TWO)
    hosts.lose_database(TWO)
    assert hosts.write(TWO, b"too-early") == -EACCES
    hosts.restart_corosync(TWO)
    hosts.settle()
    assert hosts.write(TWO, b"in-time") == 0
    assert hosts.has(FOUNDER, b"in-time")


def test_two_newcomers_wait_for_the_node_with_the_files(options):
    hosts = Hosts(3, options, sample_files=0)
    hosts.list_hosts(FOUNDER, {1, 2, 3})
    hosts.stop_daemon(FOUNDER)
    for node_id in (TWO, THREE):
        hosts.copy_conf(FOUNDER, node_id)
        hosts.restart_corosync(node_id)
        hosts.lose_database(node_id)
    hosts.settle()
    assert hosts.write(TWO, b"too-early") == -EACCES
    hosts.restart_daemon(FOUNDER)
    hosts.settle()
    assert hosts.has(TWO, PRECIOUS)
    assert hosts.write(THREE, b"in-time") == 0


def test_quorate_newcomers_can_bootstrap_without_a_missing_node(options):
    hosts = Hosts(3, options, sample_files=0)
    hosts.list_hosts(FOUNDER, {1, 2, 3})
    hosts.stop_daemon(FOUNDER)
    for node_id in (TWO, THREE):
        hosts.copy_conf(FOUNDER, node_id)
        hosts.lose_database(node_id)
        hosts.restart_corosync(node_id)
    hosts.settle()
    assert hosts.write(TWO, b"too-early") == -EACCES
    hosts.nodes[TWO].running.driver.bootstrap()
    hosts.settle()
    assert hosts.write(THREE, b"in-time") == 0


def test_cluster_of_newcomers_is_writable_once_all_are_present(options):
    hosts = Hosts(3, options, sample_files=0)
    hosts.list_hosts(FOUNDER, {1, 2, 3})
    for node_id in (FOUNDER, TWO, THREE):
        hosts.copy_conf(FOUNDER, node_id)
        hosts.restart_corosync(node_id)
        hosts.lose_database(node_id)
    hosts.settle()
    assert hosts.write(TWO, b"first") == 0
    hosts.stop_daemon(THREE)
    hosts.settle()
    assert hosts.write(TWO, b"second") == 0


@pytest.mark.parametrize(
    "seed",
    [
        15,
        150,
        157,
        205,
        *(pytest.param(seed, marks=pytest.mark.tier("ci")) for seed in range(400, 700)),
    ],
)
def test_no_order_of_steps_lets_a_newcomers_tree_win(seed, options):
    """With the first seeds, a newcomer's tree wins unless it is held back."""
    random = Random(seed)
    hosts = Hosts(3, options, sample_files=random.choice((0, 5, 50)))
    for _ in range(STEPS):
        slip(hosts, random)
        assert hosts.has(FOUNDER, PRECIOUS)
