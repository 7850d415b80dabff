"""No outage loses an acknowledged save. The C daemon goes through the same ones, as a control.

A cluster is named by a letter for each node: ``p`` runs our daemon, ``c`` the C daemon, ``o`` the
release 0.9.0 and ``e`` the earlier 0.8.0. Both can lose their own saves. SEED and ROUNDS choose the
random outages.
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

TWO_NODE = {"corosync": (("quorum.two_node", "1"), ("quorum.wait_for_all", "0"))}
RETURNS_ALONE = {
    "two_node, stalled": ("series 1, hang 1, down 2, reset-all", TWO_NODE),
    "two_node, full": ("series 1, full 1, down 2, reset-all", TWO_NODE),
    "only the other daemon is down": ("series 1, hang 1, late 2, reset-all", {}),
    "qdevice": ("series 1, hang 1, down 2, reset-all", {"qdevice": True}),
}
"""Scripts and settings in which the writer's disk fails, and its node then gets quorum alone."""

REFUSED_SAVES = """
import contextlib, os
refused = []
for number in range(400):
    path = f"/etc/pve/file{number}"
    try:
        with open(f"{path}.tmp.{os.getpid()}", "x") as file:
            file.write(60_000 * "x")
        os.rename(file.name, path)
    except OSError:
        with contextlib.suppress(OSError):  # as Proxmox does
            os.unlink(f"{path}.tmp.{os.getpid()}")
        refused.append(f"file{number}")
        if len(refused) == 5:
            break
print(*refused)
"""


def clusters(*names, in_ci=None):
    for name in names:
        marks = [pytest.mark.tier("ci" if name == in_ci else "release")]
        if "c" in name:
            marks.append(pytest.mark.needs("reference"))
        yield pytest.param(name, marks=marks)


def executable_of(letter):
    if letter == "c":
        return os.environ["PMXCFS_REFERENCE"]
    return program_of({"o": "0.9.0", "e": "0.8.0"}[letter], "pmxcfs")


def lab_of(make_lab, cluster, disk, **settings):
    numbered = enumerate(cluster, 1)
    binaries = {f"node{number}": executable_of(each) for number, each in numbered if each != "p"}
    options = Options(disk=disk is SimulatedDisk, **settings)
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


def play(make_lab, cluster, disk, scripts, judged="pc", **settings):
    """Return how many saves were acknowledged, and by script those that are lost."""
    letters = {f"node{number}": letter for number, letter in enumerate(cluster, 1)}
    lab = lab_of(make_lab, cluster, disk, **settings)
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


@pytest.mark.parametrize(
    ("cluster", "case"),
    [
        pytest.param(*each.values, case, marks=each.marks)
        for case in RETURNS_ALONE
        for each in clusters("pp", "cc", "po", in_ci="pp" if case == "two_node, stalled" else None)
    ],
)
def test_a_writer_that_returns_alone_has_all_its_saves(make_lab, cluster, case):
    script, settings = RETURNS_ALONE[case]
    save_count, losses = play(make_lab, cluster, SimulatedDisk, [script], **settings)
    assert save_count
    assert not losses


@pytest.mark.parametrize("disk", DISKS)
@pytest.mark.parametrize("cluster", [*clusters("pp", "pc", in_ci="pp")])
def test_a_save_that_a_full_disk_refuses_changes_nothing_on_the_other_node(make_lab, cluster, disk):
    lab = lab_of(make_lab, cluster, disk)
    disk_of_writer = disk(lab, "node1")
    lab.wait()
    lab.run("node1", "mkdir", "-p", "/etc/pve/priv/lock")
    disk_of_writer.full()
    refused = lab.run("node1", lab.interpreter, "-c", REFUSED_SAVES).decode().split()
    lab.run("node1", "mkdir", "/etc/pve/priv/lock/after-the-saves")
    until(lambda: b"after" in lab.run("node2", "ls", "/etc/pve/priv/lock"))
    names = lab.run("node2", "ls", "/etc/pve").decode().split()
    lab.down()
    assert len(refused) == 5
    assert not set(names) & set(refused)  # a temporary file may stay: its deletion needs room too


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
    script = f"series 1, hang 1, late {late}, reset-all"
    save_count, losses = play(make_lab, "ppp", SimulatedDisk, [script])
    assert save_count > 1
    assert not losses


@pytest.mark.tier("release")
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
        pytest.param("e", Xfs, [FAILED_DISK], id="failed disk"),
        # The kill may come right after a commit.
        pytest.param("e", Xfs, [LOST_RUN_DIRECTORY] * 5, id="lost run directory"),
        pytest.param("ee", SimulatedDisk, [FROZEN_MEMBER], id="frozen member"),
    ],
)
def test_the_outages_find_the_losses_of_0_8_0(make_lab, cluster, disk, scripts):
    _, losses = play(make_lab, cluster, disk, scripts, judged="e")
    assert losses


@pytest.mark.tier("release")
@pytest.mark.parametrize("case", [case for case in RETURNS_ALONE if case != "qdevice"])
def test_the_outages_find_the_losses_of_0_9_0(make_lab, case):
    """Beside a QDevice, that release asked for no confirmations."""
    script, settings = RETURNS_ALONE[case]
    _, losses = play(make_lab, "oo", SimulatedDisk, [script], judged="o", **settings)
    assert losses
