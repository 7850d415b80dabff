"""A lab of three virtual machines, made by the pytest plugin with real Vagrant and libvirt.

`make vagrant-test` runs this. The tests share one cluster, since a boot takes minutes without KVM.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.network.kernel import BridgeLinks
from pmxcfs_lab.network.links import Quality, Rule
from pmxcfs_lab.plan import TOKEN_MS, make_plan
from pmxcfs_lab.testinfra_backend import connect

pytestmark = pytest.mark.needs("root", "libvirt")

BOX = Path(__file__).parents[2] / "build/box/pmxcfs-lab.box"
DATABASE = "/var/lib/pve-cluster/config.db"

MAKE_BRIDGE = """
ip netns add switch
ip -n switch link add link0 up type bridge
for n in 1 2 3; do
    ip netns add node$n
    ip -n switch link add n${n}l0p7 up master link0 type veth peer name eth0 netns node$n
    ip -n node$n address add $1.$n/24 dev eth0
    ip -n node$n link set eth0 up
done
"""
"""Creates the network of three light nodes."""


@pytest.fixture(scope="module")
def cluster(pmxcfs_clusters):
    token_ms = min(int(TOKEN_MS * PATIENCE), 60_000)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BOX_URL", BOX.as_uri())  # test_vagrantfile.py uses the default
        yield pmxcfs_clusters.make(nodes=3, token_ms=token_ms, daemon="--history 64")


@pytest.fixture
def lab(cluster, pmxcfs_clusters):
    """Return a function that runs `pmxcfs-lab` on the cluster, and returns its output.

    It names `pmxcfs_clusters`, so that the plugin saves the logs of a failed test.
    """

    def run(*words):
        command = [sys.executable, "-m", "pmxcfs_lab", "--lab", cluster.name, *words]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def write(cluster, node, name):
    cluster.run(node, "sh", "-c", f"echo {name} >/etc/pve/{name}")


def virsh(*words):
    return subprocess.check_output(["virsh", *words], text=True)


def test_file_written_on_one_node_is_read_on_another(cluster, lab):
    lab("exec", "1", "--", "sh", "-c", "echo hello >/etc/pve/greeting")
    lab("wait")
    assert connect(cluster, "node3").check_output("cat /etc/pve/greeting") == "hello"


def test_systemd_runs_the_daemons(cluster, lab):
    show = ("systemctl", "show", "--value", "--property=MainPID", "pve-cluster")
    states = cluster.run("node2", "systemctl", "is-active", "corosync", "pve-cluster")
    assert states.split() == [b"active", b"active"]
    before = int(cluster.run("node2", *show))
    lab("exec", "2", "--", "systemctl", "restart", "pve-cluster")
    lab("wait")
    after = cluster.services("node2")["pmxcfs"]["pid"]
    assert after == int(cluster.run("node2", *show)) != before
    assert cluster.run("node2", "pgrep", "-f", "bin/pmxcf[s] ").split() == [b"%d" % after]
    assert b"--history\x0064" in cluster.run("node2", "cat", f"/proc/{after}/cmdline")
    assert "Started pve-cluster.service" in lab("logs", "2", "--service", "pmxcfs", "-n", "1000")


def test_isolated_node_loses_quorum_and_rejoins(cluster, lab):
    lab("partition", "1,2", "3")
    cluster.wait_for_quorum_loss(["node3"])
    lab("wait", "1", "2")
    assert b"Permission denied" in cluster.exec("node3", "touch", "/etc/pve/refused").stderr
    write(cluster, "node1", "meanwhile")
    lab("heal")
    lab("wait")
    assert cluster.run("node3", "cat", "/etc/pve/meanwhile") == b"meanwhile\n"


def test_netem_delays_one_sender_on_a_bridge(cluster, tmp_path):
    """This is how light nodes are delayed. The host's kernel may lack netem, unlike the box's."""
    plan = make_plan("inner", 3)

    def shell(script, where="switch"):
        return cluster.exec("node1", "ip", "netns", "exec", where, "sh", "-ec", script)

    def reaches_node2(node):
        knock = f"timeout 10 bash -c ': </dev/tcp/{plan.address('node2')}/9'"
        return b"refused" in shell(knock, node).stderr

    cluster.run("node1", "sh", "-ec", MAKE_BRIDGE, "sh", plan.network)
    links = BridgeLinks(plan, tmp_path, shell)
    late = Quality(delay_ms=20_000.0)
    poor = Quality(jitter_ms=5.0, reorder=0.1, corrupt=0.001, rate_kbit=1000.0)
    assert links.lacks(late) is None
    links.shape("late", [Rule("node1", "node2", late)])
    links.shape("poor", [Rule("node3", "node2", poor)])
    with pytest.raises(LabError, match="cannot mix duplicating"):
        links.shape("twice", [Rule("node1", "node2", Quality(duplicate=0.1))])
    assert list(links.shapes()) == ["late", "poor"]
    assert (reaches_node2("node1"), reaches_node2("node3")) == (False, True)
    links.shape("late", ())
    assert reaches_node2("node1")
    links.shape("poor", ())
    assert b"netem" not in shell("tc qdisc show").stdout


def test_damaged_database_is_recovered_from_the_other_nodes(cluster, lab):
    write(cluster, "node3", "before")
    lab("kill", "3", "--service", "pmxcfs")
    assert json.loads(lab("status", "--json"))["nodes"][2]["pmxcfs"] == "exited 137"
    cluster.run("node3", "sh", "-c", f"rm {DATABASE}?*; yes | head -c 8192 >{DATABASE}")
    cluster.start("node3", ["pmxcfs"])
    with pytest.raises(LabError, match="pmxcfs exited 65"):
        cluster.wait(give_up_on_exit=True)
    cluster.run("node3", "sh", "-c", f"mkdir /root/damaged && mv {DATABASE}* /root/damaged")
    lab("start", "3")
    lab("wait")
    assert cluster.run("node3", "cat", "/etc/pve/before") == b"before\n"
    cluster.trees_are_equal()


def test_dead_machine_is_reported_and_up_boots_it_again(cluster, lab):
    write(cluster, "node1", "survivor")
    [machine] = [name for name in virsh("list", "--name").split() if name.endswith("-node3")]
    virsh("destroy", machine)
    with pytest.raises(LabError, match="node3 cannot be reached"):
        cluster.exec("node3", "true")
    lab("up", "--token", str(cluster.plan.options.token_ms), "--history", "64")
    assert cluster.run("node3", "cat", "/etc/pve/survivor") == b"survivor\n"


def test_down_leaves_no_machine(cluster, lab):
    lab("down")
    assert cluster.name not in virsh("list", "--all") + virsh("vol-list", "default")
