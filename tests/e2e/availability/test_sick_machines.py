"""A machine whose whole root disk is frozen or slow, under systemd with our unit.

With `-s`, each test prints the nodes' longest times without a renewal. The image `debian` must have
been built from the code under test, unless `--pmxcfs-image` names another one.
"""

import json
import time

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.stalls import ColdCache, RootFreeze
from pmxcfs_lab.lock_clients import LockClients
from pmxcfs_lab.provider import Capability

pytestmark = [pytest.mark.tier("release"), pytest.mark.lab_has(Capability.NAMESPACES)]

EVERY_S = 0.5
PROMISED_S = 10 * PATIENCE + EVERY_S
HANG_S_MAX = 30
WATCHDOG_S = 20
WITHIN_S = 60 * PATIENCE

LEADER, RESTARTED, FOLLOWER = "node1", "node2", "node3"
ROLES = [pytest.param(LEADER, FOLLOWER, id="leader"), pytest.param(FOLLOWER, LEADER, id="follower")]

USE_IPC = """
import time
from pmxcfs_lab.ipc_client import SET_STATUS, IpcConnection
key, connection = b"rrd/pve2-storage/a/b".ljust(256, bytes(1)), IpcConnection()
assert connection.ask(SET_STATUS, key + b"%d:2:1" % time.time() + bytes(1))[0] == 0
assert connection.ask(10)[0] == 0  # the metrics, which the proxy never caches
"""

ENDINGS = {
    "kill": "systemctl kill --kill-whom=main --signal=KILL pve-cluster",
    "kill-all": "systemctl kill --signal=KILL pve-cluster",
    "abort": "systemctl kill --kill-whom=main --signal=ABRT pve-cluster",
    "stop": "systemctl stop --no-block pve-cluster",
    "restart": "systemctl restart --no-block pve-cluster",
}


@pytest.fixture(scope="module")
def lab(pmxcfs_clusters, pytestconfig):
    image = pytestconfig.getoption("--pmxcfs-image") or "debian"
    return pmxcfs_clusters.make(3, image=image, root_disk=True, token_ms=3000)


@pytest.fixture
def clients(lab):
    """Lock clients on all nodes. Afterwards, all faults are healed, and the nodes must converge."""

    def has_recovered():
        for node in lab.plan.names:
            lab.start(node)
        assert all(row.pmxcfs == "up" for row in lab.quick_statuses())

    with LockClients(lab, every_s=EVERY_S) as clients:
        yield clients
        print(f"\nlongest times without a renewal: {clients.longest_gaps()}")
        Active(lab).heal_all(waits=False)
    eventually(has_recovered, within_s=WITHIN_S)
    lab.wait()
    lab.trees_are_equal()


def shell(lab, node, script):
    return lab.run(node, "sh", "-ec", script).decode()


def pid_of(lab, node):
    return lab.services(node)["pmxcfs"]["pid"]


def freeze(lab, node):
    """Freeze a root file system, and wait until a thread of the daemon is stuck in it."""
    pid = pid_of(lab, node)
    Active(lab).inject(RootFreeze(node))
    shell(lab, RESTARTED, "date >/etc/pve/synced; sync /etc/pve/synced")

    def is_stuck():
        assert (
            "State:\tD"
            in lab.exec(node, "sh", "-c", f"cat /proc/{pid}/task/*/status").stdout.decode()
        )

    eventually(is_stuck, within_s=WITHIN_S)


def assert_renewed(clients, nodes, bound_s=PROMISED_S):
    """Assert that these nodes renew now, and have never paused for longer than `bound_s`."""
    clients.wait(nodes)
    gaps = clients.longest_gaps()
    assert max(gaps[node] for node in nodes) <= bound_s, gaps


def synchronise(lab, clients, unit="pve-cluster"):
    """Restart a service of a healthy node, which then needs an answer from every member."""
    shell(lab, RESTARTED, f"systemctl reset-failed; systemctl restart {unit}")
    clients.wait([RESTARTED])


@pytest.mark.parametrize(("sick", "healthy"), ROLES)
def test_a_frozen_machine_keeps_working_while_another_daemon_restarts(lab, clients, sick, healthy):
    pid = pid_of(lab, sick)
    # In an image without bytecode, the first run of a tool writes it.
    shell(lab, sick, "pmxcfs-ctl status --json || true; pmxcfs-ctl metrics")
    shell(lab, sick, "mkdir -p /var/lib/rrdcached/db")
    freeze(lab, sick)
    until_s = time.monotonic() + 2 * WATCHDOG_S
    while time.monotonic() < until_s:
        synchronise(lab, clients)
        lab.run(sick, lab.interpreter, "-c", USE_IPC)
        shell(lab, sick, "head -c 1M /dev/urandom >/etc/pve/large; cat /etc/pve/synced")
        report = json.loads(lab.exec(sick, "pmxcfs-ctl", "status", "--json").stdout)
        assert report["status"]["pid"] == pid
        assert "pmxcfs_" in shell(lab, sick, "pmxcfs-ctl metrics")
    assert_renewed(clients, [sick, healthy])


def test_a_frozen_machine_gets_a_new_corosync_conf_after_the_thaw(lab, clients):
    """The frozen corosync hangs in the reload, until the others drop it."""
    freeze(lab, LEADER)
    edit = "sed 's/config_version: .*/&0/' corosync.conf >new; mv new corosync.conf"
    shell(lab, RESTARTED, f"cd /etc/pve; {edit}")
    synchronise(lab, clients)
    assert_renewed(clients, [FOLLOWER], HANG_S_MAX)
    Active(lab).heal_all(waits=False)

    def is_published():
        files = "/etc/pve/corosync.conf", "/etc/corosync/corosync.conf"
        assert lab.exec(LEADER, "cmp", *files).exit_status == 0

    eventually(is_published, within_s=WITHIN_S)
    lab.run(LEADER, "corosync-cfgtool", "-R")


@pytest.mark.parametrize(("sick", "healthy"), ROLES)
def test_a_frozen_machine_does_not_block_a_restart_of_corosync(lab, clients, sick, healthy):
    """corosync stores each new ring's id, so the frozen one hangs until the others drop it."""
    freeze(lab, sick)
    synchronise(lab, clients, "corosync")
    assert_renewed(clients, [healthy], HANG_S_MAX)


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_daemon_that_cannot_exit_leaves_the_groups(lab, clients, ending):
    freeze(lab, LEADER)
    shell(lab, LEADER, ENDINGS[ending])
    synchronise(lab, clients)
    assert_renewed(clients, [FOLLOWER])


@pytest.mark.parametrize("is_frozen", [False, True], ids=["healthy-disk", "frozen-disk"])
def test_a_daemon_that_hangs_delays_the_others_for_at_most_30_s(lab, clients, is_frozen):
    if is_frozen:
        freeze(lab, LEADER)
    shell(lab, LEADER, "systemctl kill --kill-whom=main --signal=STOP pve-cluster")
    synchronise(lab, clients)
    assert_renewed(clients, [FOLLOWER], HANG_S_MAX)


def test_a_daemon_keeps_working_without_the_page_cache(lab, clients):
    pid = pid_of(lab, LEADER)

    def major_faults():
        return int(shell(lab, LEADER, f"cat /proc/{pid}/task/{pid}/stat").split()[11])

    before = major_faults()
    Active(lab).inject(ColdCache(LEADER, reads_per_s=2))
    synchronise(lab, clients)
    assert_renewed(clients, [FOLLOWER])  # the sick machine's own client is not locked into memory
    Active(lab).heal_all(waits=False)
    assert major_faults() == before


@pytest.mark.parametrize(
    "fault", [RootFreeze(LEADER), ColdCache(LEADER, reads_per_s=40)], ids=lambda fault: fault.name
)
def test_a_daemon_that_starts_on_a_sick_disk_is_never_a_silent_member(lab, clients, fault):
    shell(lab, LEADER, "systemctl stop pve-cluster")
    fault.inject(lab)  # `Active` would wait for the stopped daemon
    try:
        shell(lab, LEADER, "systemctl start --no-block pve-cluster")
        synchronise(lab, clients)
        if isinstance(fault, ColdCache):
            clients.wait([LEADER], within_s=3 * WITHIN_S)
        synchronise(lab, clients)
        assert_renewed(clients, [FOLLOWER])
    finally:
        fault.heal(lab)
