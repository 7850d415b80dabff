"""No outage loses an acknowledged save. The C daemon goes through the same ones, as a control.

A cluster is named by a letter for each node: ``p`` runs our daemon, ``c`` the C daemon, and ``o``
the old release 0.8.0, which can lose its own saves. SEED and ROUNDS choose the random outages.
"""

import os
import subprocess
from contextlib import contextmanager

import pytest
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability, Service

from tests.e2e.storage.outages import Outage, SimulatedDisk, Xfs, random_outage
from tests.support.polling import until
from tests.support.releases import program_of

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

SEED = int(os.environ.get("SEED") or 1)
ROUNDS = int(os.environ.get("ROUNDS") or 2)
DISKS = [
    pytest.param(SimulatedDisk, id="simulated"),
    pytest.param(Xfs, id="xfs", marks=pytest.mark.needs("xfs")),
]

FAILED_DISK = "series 1, hang 1, fail 1, reset-all"
LOST_RUN_DIRECTORY = "series 1, lose-run 1, reset-all"
FROZEN_MEMBER = "full 1, freeze 2, series 1, reset-all"
SLOW_SYNC_S = 90


def clusters(*names, in_ci=None):
    for name in names:
        marks = [pytest.mark.tier("ci" if name == in_ci else "release")]
        if "c" in name:
            marks.append(pytest.mark.needs("reference"))
        yield pytest.param(name, marks=marks)


def executable_of(letter):
    return os.environ["PMXCFS_REFERENCE"] if letter == "c" else program_of("0.8.0", "pmxcfs")


def lab_of(make_lab, cluster, disk):
    numbered = enumerate(cluster, 1)
    binaries = {f"node{number}": executable_of(each) for number, each in numbered if each != "p"}
    options = Options(disk=disk is SimulatedDisk)
    return make_lab(len(cluster), binaries=binaries, local=len(cluster) == 1, options=options)


@contextmanager
def slow_syncs(lab, node):
    """Delay only the daemon's syncs. On the lab's disk, writes to the same file would wait too."""
    pid = lab.services(node)["pmxcfs"]["pid"]
    delay = f"-e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={SLOW_SYNC_S}s"
    command = f"echo $$; exec strace -f -o /dev/null {delay} -p {pid} 2>&1"
    argv = lab.attach_argv(node, ["sh", "-c", command])
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as strace:
        tracer = int(strace.stdout.readline())
        try:
            assert "attached" in strace.stdout.readline()
            yield
        finally:
            lab.exec(node, "sh", "-c", f"kill {tracer}")
            strace.communicate()


def play(make_lab, cluster, disk, scripts, judged="pc"):
    """Return how many saves were acknowledged, and by script those that are lost."""
    letters = {f"node{number}": letter for number, letter in enumerate(cluster, 1)}
    lab = lab_of(make_lab, cluster, disk)
    disks = {node: disk(lab, node) for node in letters}
    save_count, losses = 0, {}
    for script in scripts:
        print(f"{cluster}: {script}", end=": ", flush=True)
        outage = Outage(lab, disks)
        by_node = outage.lost_saves(script)
        lost = [line for node in by_node if letters[node] in judged for line in by_node[node]]
        print(f"{outage.acknowledged_count} saves acknowledged, {len(lost)} missing")
        save_count += outage.acknowledged_count
        if lost:
            losses[script] = lost[:3]
    lab.down()
    return save_count, losses


@pytest.mark.needs("xfs")
@pytest.mark.parametrize("cluster", [*clusters("p", "c", in_ci="p")])
def test_a_single_host_loses_no_save_with_its_disk_or_its_run_directory(make_lab, cluster):
    save_count, losses = play(make_lab, cluster, Xfs, [FAILED_DISK, LOST_RUN_DIRECTORY])
    assert save_count
    assert not losses


@pytest.mark.parametrize("cluster", [*clusters("pp", "cc", "pc", "po", in_ci="pp")])
def test_a_full_disk_beside_a_frozen_member_loses_no_acknowledged_save(make_lab, cluster):
    _, losses = play(make_lab, cluster, SimulatedDisk, [FROZEN_MEMBER])
    assert not losses


def test_a_node_with_a_stalled_disk_saves_through_the_other_member(make_lab):
    save_count, losses = play(make_lab, "pp", SimulatedDisk, ["hang 1, series 1, reset-all"])
    assert save_count > 1
    assert not losses


@pytest.mark.parametrize("cluster", [*clusters("ppp", "ccc", "ppc", in_ci="ppp")])
def test_killing_all_nodes_amid_a_series_loses_no_save(make_lab, cluster):
    script = "slow 1, slow 2, slow 3, series 1, crash-all"
    save_count, losses = play(make_lab, cluster, SimulatedDisk, [script] * 2)
    assert save_count
    assert not losses


@pytest.mark.parametrize("cluster", [*clusters("ppp", "ccc", "ppc", in_ci="ppp")])
def test_a_quorum_without_the_only_working_disk_has_every_save(make_lab, cluster):
    script = "full 2, full 1, series 1, late 3, reset-all"
    _, losses = play(make_lab, cluster, SimulatedDisk, [script])
    assert not losses


@pytest.mark.tier("release")
@pytest.mark.parametrize("late", [2, 3])
def test_any_quorum_has_the_saves_of_a_node_with_a_stalled_disk(make_lab, late):
    script = f"hang 1, series 1, late {late}, reset-all"
    save_count, losses = play(make_lab, "ppp", SimulatedDisk, [script])
    assert save_count > 1
    assert not losses


@pytest.mark.parametrize("cluster", [*clusters("ppp", "ccc", in_ci="ppp")])
def test_slow_syncs_do_not_keep_a_node_that_has_rejoined_from_committing(make_lab, cluster):
    """A quorum without the writer would lack the saves, if this node lost its run directory."""
    lab = lab_of(make_lab, cluster, disk=None)
    lab.stop("node3", [Service.COROSYNC])
    until(lambda: lab.exec("node1", "touch", "/etc/pve/missed").exit_status == 0)
    query = "sqlite3", "/var/lib/pve-cluster/config.db", "SELECT 1 FROM tree WHERE name = 'saved'"
    with slow_syncs(lab, "node3"):
        lab.start("node3", [Service.COROSYNC])
        until(lambda: lab.exec("node3", "test", "-e", "/etc/pve/missed").exit_status == 0)
        lab.run("node1", "touch", "/etc/pve/saved")
        until(lambda: lab.run("node3", *query), within_s=SLOW_SYNC_S / 3)
    lab.down()


def test_a_random_outage_of_three_nodes_loses_no_save(make_lab):
    save_count, losses = play(make_lab, "ppp", SimulatedDisk, [random_outage(1, 3)])
    assert save_count
    assert not losses


@pytest.mark.parametrize("disk", DISKS)
@pytest.mark.parametrize(
    "cluster", [*clusters("p", "pp", "ppp", "c", "cc", "ccc", "pc", "ppc", "pcc", "po", "ppo")]
)
def test_random_outages_lose_no_save(make_lab, cluster, disk):
    scripts = [random_outage(SEED + number, len(cluster)) for number in range(ROUNDS)]
    _, losses = play(make_lab, cluster, disk, scripts)
    assert not losses


@pytest.mark.tier("release")
@pytest.mark.needs("xfs")
@pytest.mark.parametrize(
    ("cluster", "disk", "scripts"),
    [
        pytest.param("o", Xfs, [FAILED_DISK], id="failed disk"),
        # The kill may come right after a commit.
        pytest.param("o", Xfs, [LOST_RUN_DIRECTORY] * 5, id="lost run directory"),
        pytest.param("oo", SimulatedDisk, [FROZEN_MEMBER], id="frozen member"),
    ],
)
def test_the_outages_find_the_losses_of_the_old_release(make_lab, cluster, disk, scripts):
    _, losses = play(make_lab, cluster, disk, scripts, judged="o")
    assert losses
