"""Link faults in a lab with its own switch: their effect, healing, and replay from a seed."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from random import Random

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults import timetable
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.catalogue import draw
from pmxcfs_lab.faults.links import Bridge, Halves, Isolate, LinkQuality, MajorityRing, OneWayLoss
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.repairing import repair

from tests.e2e.nodes import PYTHON

PORT = 9753
QUIET_S = 0.7

RECEIVE = """
import json, socket, sys, time
arrived = []
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
    one.bind(("", int(sys.argv[1])))
    print("ready", flush=True)
    one.settimeout(3)
    try:
        while True:
            number, sent_s = one.recv(2000).split()[:2]
            arrived.append([int(number), time.monotonic() - float(sent_s)])
            one.settimeout(float(sys.argv[2]))
    except TimeoutError:
        print(json.dumps(arrived))
"""

SEND = """
import socket, sys, time
address, port, count, gap_s = sys.argv[1], *map(int, sys.argv[2:4]), float(sys.argv[4])
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
    for number in range(count):
        one.sendto(f"{number} {time.monotonic()} ".encode().ljust(1000, b"x"), (address, port))
        time.sleep(gap_s)
"""


@dataclass(frozen=True, slots=True)
class Arrived:
    """One datagram.

    Attributes:
        number: how many were sent before it.
        took_s: how long it was under way; all nodes have one clock.
    """

    number: int
    took_s: float


def send(
    lab,
    from_,
    to,
    count=100,
    *,
    gap_s=0.002,
    link=0,
    port=PORT,
):
    """Send datagrams of 1000 bytes; return those that arrived, in order of arrival."""
    receive = lab.attach_argv(to, [PYTHON, "-c", RECEIVE, str(port), str(QUIET_S)])
    with subprocess.Popen(receive, stdout=subprocess.PIPE, text=True) as receiver:
        assert receiver.stdout is not None
        assert receiver.stdout.readline() == "ready\n"
        address = lab.plan.address(to, link)
        arguments = (address, str(port), str(count), str(gap_s))
        sent = lab.exec(from_, PYTHON, "-c", SEND, *arguments)
        assert sent.exit_status == 0, sent.stderr
        arrived = json.loads(receiver.stdout.read())
    return [Arrived(*one) for one in arrived]


def heard(lab):
    """Return, for each node, the nodes from which it receives packets."""
    names = lab.plan.names

    def listen(name):
        others = [other for other in names if other != name]
        with ThreadPoolExecutor(len(others)) as pool:
            ports = [PORT + names.index(other) for other in others]
            found = pool.map(
                lambda other, port: send(lab, other, name, 2, port=port), others, ports
            )
            return {other for other, arrived in zip(others, found, strict=True) if arrived}

    with ThreadPoolExecutor(len(names)) as pool:
        return dict(zip(names, pool.map(listen, names), strict=True))


pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

COUNT = 100
FELT_WITHIN_S = 30.0


@pytest.fixture(scope="module")
def switched(make_lab):
    return make_lab(3, options=Options(crypto=True, links=2, switch=True))


@pytest.fixture
def lab(switched):
    repair(switched)
    yield switched
    Active(switched).heal_all()
    switched.trees_are_equal()


def with_fault(lab, fault, from_="node1", to="node2"):
    active = Active(lab)
    active.inject(fault)
    arrived = send(lab, from_, to, COUNT)
    active.heal(fault)
    return arrived


def test_link_delay_applies_in_one_direction_only(lab):
    fault = LinkQuality("node1", "node2", delay_ms=80.0)
    there = with_fault(lab, fault)
    assert len(there) == COUNT
    assert min(one.took_s for one in there) >= 0.08
    back = with_fault(lab, fault, "node2", "node1")
    assert min(one.took_s for one in back) < 0.08


def test_link_drops_duplicates_and_reorders_frames(lab):
    lost = with_fault(lab, LinkQuality("node1", "node2", loss=0.5))
    assert 20 <= len(lost) <= 80
    twice = with_fault(lab, LinkQuality("node1", "node2", duplicate=1.0))
    assert len(twice) == 2 * COUNT
    mixed = with_fault(lab, LinkQuality("node1", "node2", reorder=0.3))
    assert len(mixed) == COUNT
    assert mixed != sorted(mixed, key=lambda one: one.number)


def test_a_damaged_frame_is_dropped_by_the_receiving_kernel(lab):
    arrived = with_fault(lab, LinkQuality("node1", "node2", corrupt=0.5))
    assert 20 <= len(arrived) <= 80


@pytest.mark.tier("release")
def test_a_slow_link_carries_no_more_than_its_rate(lab):
    arrived = with_fault(lab, LinkQuality("node1", "node2", rate_kbit=800.0))
    assert max(one.took_s for one in arrived) > 0.3


@pytest.mark.tier("release")
def test_a_jittery_link_delays_each_frame_differently(lab):
    took = [one.took_s for one in with_fault(lab, LinkQuality("node1", jitter_ms=60.0))]
    assert len(took) == COUNT
    assert max(took) - min(took) > 0.02


@pytest.mark.tier("release")
def test_one_way_loss_applies_in_one_direction_only(lab):
    active = Active(lab)
    active.inject(OneWayLoss("node1", "node2"))
    reach = heard(lab)
    assert reach["node2"] == {"node3"}
    assert reach["node1"] == {"node2", "node3"}
    active.heal(OneWayLoss("node1", "node2"))
    lab.trees_are_equal()


def test_cluster_survives_failure_of_one_of_two_links(lab):
    active = Active(lab)
    active.inject(LinkQuality(link=0, loss=1.0))
    assert send(lab, "node1", "node2", 2) == []
    assert len(send(lab, "node1", "node2", 2, link=1)) == 2

    def says(words):
        assert words in lab.exec("node1", "corosync-cfgtool", "-s").stdout.decode()

    eventually(partial(says, "disconnected"), within_s=FELT_WITHIN_S)
    lab.wait()
    active.heal(LinkQuality(link=0, loss=1.0))
    assert len(send(lab, "node1", "node2", 2)) == 2


@pytest.mark.tier("release")
def test_only_the_bridge_reaches_both_sides(lab):
    active = Active(lab)
    active.inject(Bridge("node2", ("node1",)))
    assert heard(lab) == {"node1": {"node2"}, "node2": {"node1", "node3"}, "node3": {"node2"}}
    active.heal(Bridge("node2", ("node1",)))
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_ring_fault_lets_each_node_receive_only_from_its_predecessor(lab):
    active = Active(lab)
    active.inject(MajorityRing(lab.plan.names))
    assert heard(lab) == {"node1": {"node3"}, "node2": {"node1"}, "node3": {"node2"}}
    active.heal(MajorityRing(lab.plan.names))
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_isolation_loses_quorum_and_healing_it_keeps_overlapping_partition(
    lab,
):
    active = Active(lab)
    active.inject(Isolate("node1"))

    def only_two():
        assert [row.quorate for row in lab.statuses()] == [False, True, True]

    eventually(only_two, within_s=FELT_WITHIN_S)
    active.inject(Halves(("node1",)))
    active.heal(Isolate("node1"))
    assert heard(lab)["node1"] == set()
    active.heal(Halves(("node1",)))


def test_same_seed_injects_same_faults_at_same_times(lab, tmp_path):
    def run(seed):
        chance = Random(seed)
        timed = []
        for number in range(6):
            fault = draw(chance, lab.plan, ["link_quality", "one_way_loss", "kill"])
            for event, at_s in (("inject", 0.2 * number), ("heal", 0.2 * number + 0.15)):
                moment = timetable.draw_moment(chance, at_s)
                timed.append(timetable.Timed(moment, event, fault))
        timetable.begin(lab, seed, timed)

        def is_over():
            fired = timetable.fired(lab)
            assert len(fired) == len(timed)
            return fired

        return json.dumps(eventually(is_over, within_s=20))

    lab.switch().capture(tmp_path / "frames.pcap")
    first = run(7)
    lab.switch().capture(None)
    assert run(7) == first
    assert run(8) != first
    assert (tmp_path / "frames.pcap").stat().st_size > 1000
    lab.wait()
