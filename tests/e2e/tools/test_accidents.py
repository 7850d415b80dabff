"""The model of tests/support/accident_model.py judges the commands on a real cluster."""

import io
import itertools
import shlex
import tarfile

import pytest

from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.e2e.recipes import Cook
from tests.e2e.stock import EITHER_DAEMON, lab_with
from tests.e2e.tools.test_host_commands import RUN_GUEST, STOP_GUEST
from tests.support.accident_model import World

pytestmark = pytest.mark.lab_has("namespaces")

NODES = ("node1", "node2", "node3")


def read(cook):
    """Return the files and directories of /etc/pve."""
    packed = cook.run("node1", "cd /etc/pve; tar c --exclude=cluster-id --exclude=lock * 2>&-; :")
    with tarfile.open(fileobj=io.BytesIO(packed)) as tar:
        files = {x.name: tar.extractfile(x).read().decode() for x in tar if x.isfile()}
        return files, {x.name for x in tar if x.isdir()}


def enact(cook, world):
    """Give /etc/pve the model's files."""
    files, directories = read(cook)
    parents = {path[:at] for path in world.files for at, x in enumerate(path) if x == "/"}
    wanted = parents | world.directories
    script = [
        "cd /etc/pve",
        shlex.join(["rm", "-rf", *{*files, *directories} - {*world.files, *wanted}]),
    ]
    script.append(shlex.join(["mkdir", "-p", ".", *wanted]))
    script += (
        f"printf %s {shlex.quote(x)} >{path}" for path, x in world.files.items() - files.items()
    )
    ended = cook.shell("node1", "sh -e && sync /etc/pve", "\n".join(script).encode())
    assert ended.exit_status == 0, ended.stdout


def restore_where_guests_run(cook, world, restore):
    """Without a history, only processes and pvestatd show where a guest is. Follow the advice."""

    def report(guest, state):
        sample = f"rrd/pve2.3-vm/{guest.vmid} 1:name:{state}:0:$(date +%s):1:0:1:1:1:1:0:0:0:0"
        cook.run(guest.node, f"{PYTHON} -P {REPOSITORY}/tests/support/ipc_tool.py set {sample}")
        cook.until("node1", f"grep /{guest.vmid}:1:name:{state} /etc/pve/.rrd")

    lost = [x for x in world.guests.values() if x.is_running and x.path not in world.files]
    for guest in lost:
        cook.run(guest.node, RUN_GUEST.replace("100", str(guest.vmid)))
        report(guest, "running")
    said = b""
    for node in NODES:
        ended = cook.shell(node, restore)
        said += ended.stdout
        if b"on the node where it runs" not in ended.stdout:
            break
    for guest in lost:
        cook.run(guest.node, STOP_GUEST.replace("100", str(guest.vmid)))
        report(guest, "stopped")
    return said.decode(), ended.exit_status


def first_seed(is_wanted):
    for seed in itertools.count():
        world = World(seed, NODES)
        world.live_a_week()
        migrated = [x for x in world.guests.values() if x.path not in world.backup]
        are_known = all(x.text in world.backup.values() for x in world.guests.values())
        world.have_an_accident()
        if are_known and is_wanted(world) and any(x.path not in world.files for x in migrated):
            return seed
    return None


@pytest.mark.parametrize("daemon", EITHER_DAEMON)
def test_a_cluster_survives_a_lost_guest_the_loss_of_all_files_and_a_dead_node(make_lab, daemon):
    cook = Cook(lab := lab_with(daemon, make_lab, 3))
    conf = read(cook)[0]["corosync.conf"]
    for seed in (first_seed(lambda world: world.files), first_seed(lambda world: not world.files)):
        world = World(seed, NODES, conf)
        enact(cook, world)
        for node in NODES[:1] if daemon == "ours" else NODES:
            cook.run(node, f"pmxcfs-db snapshot /var/lib/pve-cluster/config.db {seed}.db")
        for event in (world.live_a_week, world.have_an_accident):
            event()
            enact(cook, world)
        restore = f"echo y | pmxcfs-ctl restore --whole-cluster {seed}.db"
        if daemon == "ours":
            ended = cook.shell("node1", restore)
            said, status = ended.stdout.decode(), ended.exit_status
        else:
            said, status = restore_where_guests_run(cook, world, restore)
        assert (status in (0, 1), "Traceback" in said) == (True, False), said
        assert [*world.faults_of_rollback(*read(cook), said, is_success=not status)] == [], said
        assert said.startswith("UNIT ") or daemon == "stock", said
    cook.run("node2", "systemctl restart pve-cluster")
    cook.until("node2", "grep nodelist /etc/pve/.members && touch /etc/pve/user.cfg")

    world.files = read(cook)[0]
    cook.run("node3", "systemctl stop pve-cluster corosync; ip link set eth0 down")
    cook.until("node1", "corosync-quorumtool -s | grep '^Nodes: *2' && touch /etc/pve/user.cfg")
    said = cook.run("node1", "echo y | pmxcfs-ctl move-node --dead node3 node1").decode()
    assert [*world.faults_of_takeover(read(cook)[0], said, "node3", "node1")] == [], said
    lab.down()
