"""Messages of a broken or hostile member make others leave and rejoin, but do no damage."""

import random

import pytest

from pmxcfs.daemon.replication.events import Delivered
from tests.sim.checkers.agreement import EqualAfterSettling
from tests.sim.checkers.durability import DatabaseEqualsTree
from tests.sim.checkers.guests import GuestsUnique
from tests.sim.checkers.service import EverybodyIsServed
from tests.sim.checkers.status import all_are_in_sync
from tests.sim.world.actions import perform
from tests.sim.world.cluster import World
from tests.sim.world.random_actions import ActionGenerator
from tests.sim.world.status_cluster import StatusWorld
from tests.support.log_capture import capture_logs

SOUND = (DatabaseEqualsTree, GuestsUnique)


def nonsense(rng, seen):
    """Return random bytes, or a message with some bytes changed, removed or added."""
    data = bytearray(rng.choice(seen) if seen and rng.random() < 0.8 else rng.randbytes(40))
    for _ in range(rng.choice((1, 1, 2, 5))):
        data[rng.randrange(len(data))] = rng.randrange(256)
    length = rng.choice((len(data), len(data), rng.randrange(len(data) + 1)))
    return bytes(data[:length]) + rng.randbytes(rng.choice((0, 0, 0, 9)))


def inject(world, rng):
    """Make one process send a malformed message as itself."""
    joined = [node for node in world.nodes.values() if node.process and node.process.is_joined]
    if joined:
        send_nonsense(world.cpg, rng.choice(joined).running.member, rng)


def send_nonsense(cpg, sender, rng):
    """Send a mutation of a recent message."""
    log = cpg.rings[sender.node_id].log
    seen = [entry.data for entry in log if isinstance(entry, Delivered) and entry.data]
    cpg.multicast(sender, nonsense(rng, seen[-30:]))


@pytest.mark.parametrize("seed", range(12))
def test_hostile_messages_leave_the_tree_consistent_and_all_members_rejoin(seed):
    rng = random.Random(f"hostile/{seed}")
    world, generator = World(3, SOUND), ActionGenerator(rng)
    with capture_logs() as lines:
        for _ in range(300):
            perform(world, generator.next_line(world))
            if rng.random() < 0.1:
                inject(world, rng)
    reasons = [line["reason"] for line in lines if line["event"] == "leaving the group"]
    assert all(len(reason.split()) > 2 for reason in reasons), reasons
    world.heal()
    for _ in range(2):  # again for nodes that left because of a newer protocol version
        for node_id, node in world.nodes.items():
            if node.is_failed:
                world.kill(node_id)
            world.restart(node_id)
        world.settle()
    world.verify(min(world.nodes))  # a node with a different tree leaves and resynchronises
    world.settle()
    everybody = [list(world.nodes.values())]
    EqualAfterSettling().on_settled(everybody)
    EverybodyIsServed().on_settled(everybody)


@pytest.mark.parametrize("seed", range(8))
def test_garbage_in_status_group_excludes_no_member(seed):
    rng, world = random.Random(f"status/{seed}"), StatusWorld()
    world.settle()
    with capture_logs() as lines:
        for number in range(150):
            world.publish(rng.choice(world.node_ids), b"kv/%d" % rng.randrange(5), b"%d" % number)
            send_nonsense(world.cpg, world.processes[rng.choice(world.node_ids)].me, rng)
            world.settle()
            for node_id, process in list(world.processes.items()):
                if process.is_gone_for_good:
                    world.kill(node_id)
    reasons = [line["reason"] for line in lines if line["event"] == "leaving the group"]
    assert reasons
    assert all(len(reason.split()) > 2 for reason in reasons), reasons
    world.settle()
    assert all_are_in_sync(world) is None
    for node_id in world.node_ids:
        world.publish(node_id, b"kv/last", b"known")
    world.settle()
    for process in world.processes.values():
        for node_id in set(world.node_ids) - {process.me.node_id}:
            table = process.node.status.values.get(node_id)
            assert table.values[b"kv/last"].data == b"known"
