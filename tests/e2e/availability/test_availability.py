"""One sick node never stops the others: they renew their locks as Proxmox HA requires.

With `-s`, each test prints the nodes' longest times without a renewal. `--pmxcfs-binary` measures
another daemon.
"""

import time
from contextlib import contextmanager

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskFull, PowerOff
from pmxcfs_lab.faults.flapping import Flap
from pmxcfs_lab.faults.services import Stop
from pmxcfs_lab.faults.stalls import DiskStall, SlowSyncs
from pmxcfs_lab.lock_clients import LockClients
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.runs.renewing import FENCED_AFTER_S

pytestmark = [
    pytest.mark.lab_has(Capability.NAMESPACES),
    pytest.mark.pmxcfs(disk=True, fresh=True),
]

EVERY_S = 0.5
PROMISED_S = 10 * PATIENCE + EVERY_S
"""The longest time without a renewal on a healthy node."""

RECOVERED_S = 30 * PATIENCE
"""The same, if it includes a restart on the node itself, or corosync's recovery from a failure."""

ROLES = [
    pytest.param("node1", id="leader"),
    pytest.param("node3", id="follower", marks=pytest.mark.tier("release")),
]
"""Of the nodes with the newest tree, the one with the lowest number leads a synchronisation."""


@pytest.fixture
def lab(pmxcfs_cluster):
    return pmxcfs_cluster


@contextmanager
def renewing(lab, nodes=(), **settings):
    """Run lock clients. Then heal all faults, and check that the nodes converge."""
    with LockClients(lab, nodes, **{"every_s": EVERY_S, **settings}) as clients:
        try:
            yield clients
        except (AssertionError, LabError):
            print_threads(lab)  # healing ends the waits that explain a failure
            raise
        finally:
            print(f"\nlongest times without a renewal: {clients.longest_gaps()}")
            Active(lab).heal_all(waits=False)
    lab.wait()
    lab.trees_are_equal()


def print_threads(lab):
    """Print where each thread of each daemon waits in the kernel, and the daemon's open files."""
    script = 'cd /proc/"$1" && grep "" task/*/comm task/*/syscall task/*/stack; ls -l fd'
    for node in lab.running():
        if pid := lab.services(node)["pmxcfs"]["pid"]:
            print(node, lab.exec(node, "sh", "-c", script, "sh", str(pid)).stdout.decode())


def assert_renewed(clients, nodes, bound_s):
    """Assert that these nodes renew now, and have never paused for longer than `bound_s`."""
    clients.wait(nodes)
    gaps = clients.longest_gaps()
    assert {node: gaps[node] for node in nodes if gaps[node] > bound_s} == {}


def others(lab, *nodes):
    return [name for name in lab.plan.names if name not in nodes]


def restart(lab, node, service):
    lab.stop(node, [service])
    lab.start(node, [service])


def save(lab, node, name, *, fsync=False):
    words = ["dd", "status=none", f"of=/etc/pve/{name}", *["conv=fsync"] * fsync]
    lab.run(node, *words, stdin=name.encode())


def assert_saved(lab, name, nodes=()):
    for node in nodes or lab.plan.names:
        assert lab.run(node, "cat", f"/etc/pve/{name}") == name.encode(), node


def stall(lab, node):
    """Stall a disk, and make its daemon run into that: an fsync asks all nodes to sync."""
    Active(lab).inject(DiskStall(node))
    save(lab, "node2", "synced", fsync=True)


@pytest.mark.parametrize("sick", ROLES)
def test_all_nodes_renew_while_a_disk_is_stalled_and_a_daemon_restarts(lab, sick):
    with renewing(lab) as clients:
        stall(lab, sick)
        restart(lab, "node2", "pmxcfs")
        assert_renewed(clients, ["node2"], RECOVERED_S)
        assert_renewed(clients, others(lab, "node2"), PROMISED_S)
        assert lab.quick_statuses(["node2"])[0].leader == 1


def test_all_nodes_renew_while_all_disks_are_stalled(lab):
    with renewing(lab) as clients:
        for node in lab.plan.names:
            Active(lab).inject(DiskStall(node))
        clients.wait()
        restart(lab, "node2", "corosync")
        assert_renewed(clients, ["node2"], RECOVERED_S)
        assert_renewed(clients, ["node1", "node3"], PROMISED_S)


@pytest.mark.tier("release")
def test_fsync_and_renewals_succeed_while_most_disks_are_stalled(lab):
    with renewing(lab) as clients:
        for node in ("node1", "node3"):
            Active(lab).inject(DiskStall(node))
        save(lab, "node2", "synced", fsync=True)
        lab.wait_for_log("node2", "their disks are late")
        assert_renewed(clients, lab.plan.names, PROMISED_S)


@pytest.mark.tier("release")
@pytest.mark.parametrize(
    "fault",
    [
        DiskFull("node3"),
        SlowSyncs("node3"),
        *(
            pytest.param(kind("node1"), marks=pytest.mark.tier("release"))
            for kind in (DiskFull, SlowSyncs, DiskStall)
        ),
    ],
    ids=lambda fault: f"{fault.name}-{fault.node}",
)
def test_a_node_that_cannot_store_a_copied_tree_does_not_block_a_rolling_restart(lab, fault):
    (bystander,) = others(lab, fault.node, "node2")
    with renewing(lab) as clients:
        Active(lab).inject(fault)
        lab.stop(fault.node, ["corosync"])
        clients.wait([bystander])
        lab.run(bystander, "dd", "if=/dev/urandom", "of=/etc/pve/missed", "bs=100k", "count=9")
        lab.start(fault.node, ["corosync"])

        def has_joined():
            assert fault.node in lab.quick_statuses([bystander])[0].members

        eventually(has_joined, within_s=RECOVERED_S)
        clients.wait([bystander])
        restart(lab, "node2", "corosync")
        assert_renewed(clients, ["node2"], RECOVERED_S)
        assert_renewed(clients, [bystander], PROMISED_S)


@pytest.mark.tier("release")
def test_a_node_with_slow_syncs_renews_soon_after_a_partition(lab):
    with renewing(lab) as clients:
        Active(lab).inject(SlowSyncs("node3"))
        lab.partition("3", wait=False)
        time.sleep(12)
        lab.reconnect()
        assert_renewed(clients, lab.plan.names, 12 + 2 * PROMISED_S)


@pytest.mark.tier("release")
@pytest.mark.parametrize(
    "side",
    [
        pytest.param(("node4", "node5"), id="3-2", marks=pytest.mark.pmxcfs(nodes=5)),
        pytest.param(("node3", "node4"), id="2-2", marks=pytest.mark.pmxcfs(nodes=4)),
    ],
)
def test_nodes_rejoin_as_promptly_after_the_fifth_partition_as_after_the_first(lab, side):
    fault = Flap(side, down_s=13, up_s=15)
    with renewing(lab) as clients:
        Active(lab).inject(fault)
        time.sleep(5 * fault.down_s + 4 * fault.up_s)
        lab.reconnect()
        assert_renewed(clients, lab.plan.names, fault.down_s + 2 * PROMISED_S)


def test_an_fsynced_file_survives_if_only_a_stalled_node_has_it(lab):
    with renewing(lab, ["node3"]) as clients:
        Active(lab).inject(Stop("node2", "pmxcfs"))
        save(lab, "node1", "precious", fsync=True)
        Active(lab).inject(DiskStall("node3"))
        save(lab, "node1", "later")
        lab.stop("node1")
        lab.start("node2")
        lab.wait(["node2", "node3"])
        assert_saved(lab, "precious", ["node2"])
        assert_renewed(clients, ["node3"], RECOVERED_S)
        lab.start("node1")
    assert_saved(lab, "precious")
    assert_saved(lab, "later")


@pytest.mark.parametrize("sick", ROLES)
def test_a_daemon_that_is_killed_during_a_stall_blocks_nobody(lab, sick):
    with renewing(lab, others(lab, sick)) as clients:
        stall(lab, sick)
        lab.kill(sick, ["pmxcfs"])
        restart(lab, "node2", "pmxcfs")
        assert_renewed(clients, ["node2"], RECOVERED_S)
        assert_renewed(clients, others(lab, sick, "node2"), PROMISED_S)
    assert_saved(lab, "synced")


def test_a_killed_daemon_renews_in_time_although_its_disk_is_slow(lab):
    with renewing(lab) as clients:
        save(lab, "node3", "before")
        lab.kill("node3", ["pmxcfs"])  # first, since a process does not exit during a sync
        Active(lab).inject(SlowSyncs("node3", delay_s=15), waits=False)
        lab.start("node3", ["pmxcfs"])
        assert_renewed(clients, ["node3"], RECOVERED_S)
        save(lab, "node1", "after")  # on the lab's disk, a commit would wait for the start's syncs
    assert_saved(lab, "before")
    assert_saved(lab, "after")


def test_an_acknowledged_change_survives_killing_all_daemons_during_a_stall(lab):
    with renewing(lab) as clients:
        for node in others(lab, "node2"):
            Active(lab).inject(DiskStall(node))
        clients.wait()
        save(lab, "node2", "acknowledged")
        Active(lab).inject(DiskStall("node2"))
        for node in lab.plan.names:
            lab.kill(node, ["pmxcfs"])
    assert_saved(lab, "acknowledged")


@pytest.mark.tier("release")
@pytest.mark.parametrize("sick", ROLES)
def test_a_power_failure_of_a_stalled_node_loses_nothing_that_it_acknowledged(lab, sick):
    with renewing(lab) as clients:
        save(lab, sick, "acknowledged")
        stall(lab, sick)
        clients.wait()
        Active(lab).inject(PowerOff((sick,), keep=0.5))
        assert_renewed(clients, others(lab, sick), RECOVERED_S)
    assert_saved(lab, "acknowledged")


@pytest.mark.parametrize("keep", [pytest.param(0.0, marks=pytest.mark.tier("release")), 0.5])
def test_an_fsynced_file_survives_a_power_failure_of_all_nodes_during_a_stall(lab, keep):
    with renewing(lab) as clients:
        stall(lab, "node1")
        assert_renewed(clients, lab.plan.names, PROMISED_S)
        Active(lab).inject(PowerOff(lab.plan.names, seed=3, keep=keep))
    assert_saved(lab, "synced")


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(image="debian")
def test_the_watchdog_resets_an_isolated_machine_but_not_one_with_a_stalled_disk(lab):
    def is_reset():
        assert "node3" in lab.fenced()

    with renewing(lab, every_s=10, watchdog=True) as clients:
        stall(lab, "node1")
        lab.partition("3", wait=False)
        eventually(is_reset, within_s=2 * FENCED_AFTER_S)
        assert_renewed(clients, ["node1", "node2"], RECOVERED_S)
        lab.boot("node3")
    assert list(lab.fenced()) == ["node3"]
