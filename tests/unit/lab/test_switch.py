"""The lab's switch: frame impairments, virtual time, and forwarding between ports."""

import socket
from random import Random

import pytest
from pmxcfs_lab.network.links import CUT, Quality, Rule, combine, ethernet_address, sides, table
from pmxcfs_lab.network.switch import DirectionState, Port, Switch, TimetableEntry

FRAME = bytes(1000)
MANY = 4000


def fates(quality, seed=7, count=MANY, gap_s=1.0):
    way = DirectionState(Random(seed))
    return [way.impair(quality, FRAME, number * gap_s) for number in range(count)]


def share(found):
    return sum(map(bool, found)) / len(found)


def test_frame_impairments_are_determined_by_the_seed():
    bad = Quality(0.1, 5.0, 5.0, 0.1, 0.1, 0.1, 0.0)
    assert fates(bad) == fates(bad)
    assert fates(bad) != fates(bad, seed=8)


def test_frame_loss_is_independent_of_timing():
    quality = Quality(loss=0.5)
    soon, late = fates(quality, gap_s=0.001), fates(quality, gap_s=10.0)
    assert [bool(one) for one in soon] == [bool(one) for one in late]


@pytest.mark.parametrize("wanted", [0.0, 0.05, 0.5, 1.0])
def test_impairment_rates_match_the_configured_probability(wanted):
    lost = [not one for one in fates(Quality(loss=wanted))]
    twice = [len(one) == 2 for one in fates(Quality(duplicate=wanted))]
    damaged = [one[0][1] != FRAME for one in fates(Quality(corrupt=wanted))]
    held = [one[0][0] > n for n, one in enumerate(fates(Quality(reorder=wanted)))]
    for found in (lost, twice, damaged, held):
        assert share(found) == pytest.approx(wanted, abs=0.03)


def test_a_frame_is_late_by_delay_and_at_most_jitter():
    lateness = [
        one[0][0] - number
        for number, one in enumerate(fates(Quality(delay_ms=20.0, jitter_ms=30.0)))
    ]
    assert 0.020 <= min(lateness) < 0.022
    assert 0.048 < max(lateness) <= 0.050


def test_jitter_does_not_change_the_order_and_reordering_does():
    jittered = [one[0][0] for one in fates(Quality(jitter_ms=30.0), gap_s=0.001)]
    assert jittered == sorted(jittered)
    reordered = [one[0][0] for one in fates(Quality(reorder=0.1), gap_s=0.001)]
    assert reordered != sorted(reordered)


def test_rate_limited_link_keeps_its_rate_and_drops_on_queue_overflow():
    arrived = [one[0][0] for one in fates(Quality(rate_kbit=800.0), gap_s=0.0) if one]
    assert [round(at_s, 6) for at_s in arrived[:3]] == [0.01, 0.02, 0.03]
    assert len(arrived) == pytest.approx(50, abs=1)


def test_corrupted_frame_differs_in_one_payload_bit():
    for ((_, damaged),) in fates(Quality(corrupt=1.0), count=50):
        assert damaged[:14] == FRAME[:14]
        assert sum(byte.bit_count() for byte in damaged) == 1


def test_rules_for_the_same_direction_are_combined():
    both = combine([Quality(loss=0.5, delay_ms=5, rate_kbit=10), Quality(loss=0.5, delay_ms=1)])
    assert both == Quality(loss=0.75, delay_ms=6, rate_kbit=10)
    shapes = {
        "a": [Rule("node1", "node2", CUT, 1)],
        "b": [Rule("node1", "node2", Quality(delay_ms=1))],
    }
    assert table(shapes) == {
        ("node1", "node2", 0): Quality(delay_ms=1),
        ("node1", "node2", 1): Quality(loss=1, delay_ms=1),
    }


def test_partition_sides_are_derived_from_the_rules():
    names = ("node1", "node2", "node3")
    rules = (Rule("node1", "node2", CUT), Rule("node1", "node3", CUT))
    both_ways = (*rules, *(Rule(rule.to, rule.from_, CUT) for rule in rules))
    assert sides(names, both_ways) == (("node1",), ("node2", "node3"))
    assert sides(names, ()) == (names,)


class Wires:
    """A switch with sockets as ports, and a clock that only the test advances."""

    def __init__(self, count):
        self.now_s = 0.0
        self.switch = Switch(lambda: self.now_s)
        self.nodes = {}
        for number in range(1, count + 1):
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            ours.setblocking(False)
            theirs.setblocking(False)
            self.nodes[f"node{number}"] = theirs
            port = Port(f"node{number}", 0, ours.detach())
            self.switch.ports[ethernet_address(0, number)] = port

    def send(self, node, frame):
        self.nodes[node].send(frame)
        for port in tuple(self.switch.ports.values()):
            if port.node == node:
                self.switch.read_port(port)

    def got(self, node):
        frames = []
        while True:
            try:
                frames.append(self.nodes[node].recv(2000))
            except BlockingIOError:
                return frames

    def close(self):
        for node in self.nodes.values():
            node.close()
        for port in tuple(self.switch.ports.values()):
            self.switch.unplug(port.fd)


@pytest.fixture
def wires():
    made = Wires(3)
    yield made
    made.close()


def frame(to, text=b"hello"):
    return ethernet_address(0, to) + ethernet_address(0, 1) + b"\x08\x00" + text


def test_frame_reaches_only_its_destination(wires):
    wires.send("node1", frame(2))
    assert wires.got("node2") == [frame(2)]
    assert wires.got("node3") == wires.got("node1") == []


def test_a_fault_of_the_timetable_begins_exactly_between_two_frames(wires):
    cut = (Rule("node1", "node2", CUT),)
    entries = [
        TimetableEntry(2, "cut", cut, {"event": "inject"}),
        TimetableEntry(4, "cut", (), {"event": "heal"}),
    ]
    wires.switch.begin(7, entries)
    for number in range(6):
        wires.send("node1", frame(2, b"%d" % number))
    assert [one[-1:] for one in wires.got("node2")] == [b"0", b"1", b"4", b"5"]
    assert wires.switch.fired() == [
        {"event": "inject", "virtual_t": 0.0, "frame": 2},
        {"event": "heal", "virtual_t": 0.0, "frame": 4},
    ]


def test_a_fault_begins_at_the_end_of_its_tick_if_too_few_frames_came(wires):
    wires.switch.begin(7, [TimetableEntry(3, "kill", (), {"event": "inject"})])
    wires.send("node1", frame(2))
    wires.now_s = 0.009
    wires.switch.pass_time()
    assert wires.switch.fired() == []
    wires.now_s = 0.01
    assert wires.switch.pass_time() is None
    assert wires.switch.fired() == [{"event": "inject", "virtual_t": 0.0, "frame": 3}]


def test_closed_port_does_not_affect_other_nodes(wires):
    wires.nodes["node2"].close()
    wires.send("node1", frame(2))
    wires.send("node1", frame(3))
    assert wires.got("node3") == [frame(3)]


def test_a_capture_has_the_frames_in_pcaps_format(wires, tmp_path):
    wires.switch.capture(str(tmp_path / "frames.pcap"))
    wires.send("node1", frame(2))
    wires.switch.capture(None)
    content = (tmp_path / "frames.pcap").read_bytes()
    assert content[:4] == b"\xd4\xc3\xb2\xa1"
    assert content[24 + 16 :] == frame(2)
    assert int.from_bytes(content[24 + 8 : 24 + 12], "little") == len(frame(2))
