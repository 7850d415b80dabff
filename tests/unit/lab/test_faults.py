"""Faults as values: JSON and command-line forms, seeded draws, and their calls to a lab."""

import fcntl
import json
import runpy
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from pmxcfs_lab import LabWarning
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults import catalogue
from pmxcfs_lab.faults.applying import Active, describe
from pmxcfs_lab.faults.disks import FLIP, BitFlips
from pmxcfs_lab.faults.fault import NodeFault
from pmxcfs_lab.faults.links import (
    Bridge,
    Halves,
    Isolate,
    LinkQuality,
    MajorityRing,
    OneWayLoss,
    Partition,
)
from pmxcfs_lab.faults.services import ClockSkew, Hang, Kill, OtherBinary, StandaloneEdit
from pmxcfs_lab.faults.split_brain import ForcedQuorum
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.repairing import repair

from tests.unit.lab.fake_provider import PLAN

FIVE = make_plan("lab", 5)
MIXED = make_plan("lab", 3, {"node2": "/usr/bin/other"})
SWITCHED = make_plan(
    "lab", 5, options=Options(switch=True, disk=True, image="/image", root_disk=True)
)


@pytest.fixture
def lab(lab):
    lab.up(PLAN)
    lab.provider.asked.clear()
    return lab


def some_of_each():
    drawn = [
        kind.draw(Random(seed), plan)
        for kind in catalogue.CATALOGUE.values()
        for plan in (FIVE, SWITCHED, MIXED, PLAN)
        if kind.lacks(plan) is None
        for seed in range(20)
    ]
    return [StandaloneEdit("node3"), *(fault for fault in drawn if fault is not None)]


def test_every_kind_that_is_harmless_to_correct_programs_can_be_drawn():
    drawn = {fault.name for fault in some_of_each()[1:]}
    assert drawn == set(catalogue.CATALOGUE) - {"edit_alone", "forced_quorum", "stale_lock"}


def test_new_node_fault_gets_a_random_node_by_default():
    class Reload(NodeFault):
        name = "reload"

    assert {Reload.draw(Random(seed), PLAN) for seed in range(20)} == {*map(Reload, PLAN.names)}


def test_random_bit_flips_target_only_the_wal():
    flips = [fault for fault in some_of_each() if isinstance(fault, BitFlips)]
    assert {fault.file for fault in flips} == {"config.db-wal"}


def flip(path):
    subprocess.run([sys.executable, "-c", FLIP, path, "3", "5"], check=True)


def test_bit_flips_are_seeded_and_skip_empty_or_missing_files(tmp_path):
    path, again, empty = tmp_path / "one", tmp_path / "again", tmp_path / "empty"
    for file in (path, again):
        file.write_bytes(bytes(100))
        flip(file)
    assert path.read_bytes() == again.read_bytes()
    assert sum(byte.bit_count() for byte in path.read_bytes()) in (1, 3)
    empty.touch()
    flip(empty)
    flip(tmp_path / "missing")
    assert empty.read_bytes() == b""
    assert not (tmp_path / "missing").exists()


def test_fault_round_trips_through_json():
    for fault in some_of_each():
        text = json.dumps(catalogue.to_json(fault))
        assert catalogue.from_json(json.loads(text)) == fault


def test_fault_round_trips_through_command_line_words():
    for fault in some_of_each():
        name, *words = catalogue.to_words(fault).split(" ")
        assert catalogue.from_words(name, words) == fault


def test_node_number_is_accepted_for_a_node_name():
    assert catalogue.from_words("kill", ["node=2"]) == Kill("node2")
    assert catalogue.from_words("halves", ["one=1,2"]) == Halves(("node1", "node2"))
    sides = (("node1", "node2"), ("node3",))
    assert catalogue.from_words("partition", ["groups=1,2/3"]) == Partition(sides)


@pytest.mark.parametrize(
    ("name", "words", "message"),
    [
        ("flood", [], 'no fault "flood"'),
        ("kill", ["node"], "is not FIELD=VALUE"),
        ("kill", ["name=x"], "kill has no field"),
        ("kill", ["node=99"], "is not a node"),
        ("kill", [], "missing required field `node`"),
        ("clock_skew", ["node=1", "offset_s=5", "service=sshd"], "Invalid enum value 'sshd'"),
        (
            "restart_storm",
            ["node=1", "times=often"],
            "Invalid settings for the fault restart_storm",
        ),
        ("restart_storm", ["node=1", "times=0"], "Expected `int` >= 1"),
        ("one_way_loss", ["from_=1", "to=2", "loss=2"], "Expected `float` <= 1"),
        ("link_quality", ["delay_ms=-1"], "Expected `float` >= 0"),
    ],
)
def test_invalid_fault_arguments_are_refused_with_a_hint(name, words, message):
    with pytest.raises(LabError, match=message) as caught:
        catalogue.from_words(name, words)
    assert caught.value.hint or "node" in message


@pytest.mark.parametrize(
    "value",
    [
        {},
        {"name": "kill"},
        {"name": "kill", "node": 2},
        {"name": "kill", "node": "node1", "speed": 3},
        {"name": "halves", "one": "node1"},
        {"name": "restart_storm", "node": "node1", "times": True},
    ],
)
def test_json_of_another_shape_is_refused(value):
    with pytest.raises(LabError):
        catalogue.from_json(value)


def test_drawn_faults_are_determined_by_the_seed():
    def drawn(seed):
        chance = Random(seed)
        return [catalogue.draw(chance, FIVE) for _ in range(30)]

    assert drawn(7) == drawn(7)
    assert drawn(7) != drawn(8)


def test_only_the_kinds_asked_for_are_drawn():
    chance = Random(1)
    names = {catalogue.draw(chance, FIVE, ["kill", "halves"]).name for _ in range(30)}
    assert names == {"kill", "halves"}


def test_draw_fails_if_no_requested_kind_is_available():
    with pytest.raises(LabError, match="None of the requested faults"):
        catalogue.draw(Random(1), make_plan("lab", 1), ["isolate", "halves"])


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (Isolate("node7"), "no node7"),
        (Halves(("node1", "node2")), "must list half"),
        (Partition((("node1",), ("node1", "node2"))), "two sides"),
        (Bridge("node1", ("node2",)), "at least 3 nodes"),
        (OneWayLoss("node1", "node1"), "must name different nodes"),
        (LinkQuality(), "at least one impairment"),
        (LinkQuality(loss=0.5, link=1), "no link 1"),
        (LinkQuality(delay_ms=5.0), "can only drop packets"),
    ],
)
def test_unavailable_fault_is_refused_with_a_reason_and_has_no_effect(lab, fault, reason):
    with pytest.raises(LabError, match=reason):
        Active(lab).inject(fault)
    assert lab.provider.asked == []


def test_a_side_or_a_ring_of_the_wrong_nodes_is_refused():
    with pytest.raises(LabError, match="cannot include the bridge"):
        Bridge("node1", ("node1",)).rules(FIVE)
    with pytest.raises(LabError, match="every node of the lab exactly once"):
        MajorityRing(("node1",)).rules(FIVE)


def test_another_process_heals_active_faults_in_reverse_order(lab):
    Active(lab).inject(Hang("node1"))
    Active(lab).inject(Kill("node2", "pmxcfs"))
    lab.provider.asked.clear()
    last_first = [Kill("node2", "pmxcfs"), Hang("node1")]
    assert Active(lab).heal_all() == last_first
    assert lab.provider.asked.index("start node2 pmxcfs") < lab.provider.asked.index(
        "SIGCONT node1 pmxcfs"
    )
    assert Active(lab).faults() == []


def test_inactive_fault_cannot_be_healed(lab):
    with pytest.raises(LabError, match="fault is not active"):
        Active(lab).heal(Isolate("node1"))


def test_service_exit_on_an_unaffected_node_is_an_error(lab, monkeypatch):
    def kill(node, services):
        lab.provider.exits.add("node1")
        lab.provider.serving.clear()

    monkeypatch.setattr(lab, "kill", kill)
    with pytest.raises(LabError, match=r"corosync on node1 has exited \(exited 255\)"):
        Active(lab).inject(Kill("node2"))


def test_two_faults_of_one_link_add_up_and_heal_one_by_one(lab):
    active = Active(lab)
    active.inject(Isolate("node2"))
    active.inject(OneWayLoss("node1", "node2", 0.25))
    assert "ip saddr 10.97.0.1 drop" in lab.provider.filters["node2"]
    active.heal(Isolate("node2"))
    assert "ip saddr 10.97.0.1 numgen random mod 10000 < 2500 drop" in lab.provider.filters["node2"]
    assert "saddr" not in lab.provider.filters["node1"]
    active.heal(OneWayLoss("node1", "node2", 0.25))
    assert "saddr" not in lab.provider.filters["node2"]


def program_and_clock(lab):
    _, program, environment = lab.ask("node2", "started_with")["pmxcfs"]
    return program, environment and environment["FAKETIME"]


def test_another_binary_and_a_wrong_clock_last_until_each_is_healed(lab):
    active, binary, skew = Active(lab), OtherBinary("node2", "/other"), ClockSkew("node2", 30)
    for fault in (binary, skew, Kill("node2")):
        active.inject(fault)
    active.heal(Kill("node2"))
    lab.stop("2")
    lab.start("2")
    assert (program_and_clock(lab), active.lapses()) == (("/other", "+30"), [])
    active.heal(binary)
    assert program_and_clock(lab) == (None, "+30")
    active.heal(skew)
    assert program_and_clock(lab) == (None, None)


def test_a_fault_that_a_later_one_replaces_is_reported(lab):
    active = Active(lab)
    active.inject(ClockSkew("node2", 30))
    active.inject(ClockSkew("node2", 60))
    [lapse] = active.lapses()
    assert "offset_s=30" in lapse


def test_a_repair_ends_another_binary_that_was_injected_directly(lab):
    OtherBinary("node2", "/other").inject(lab)
    repair(lab)
    assert program_and_clock(lab) == (None, None)


def test_a_network_fault_that_up_has_ended_is_reported(lab):
    Active(lab).inject(Isolate("node2"))
    assert Active(lab).lapses() == []
    lab.up(PLAN)
    [lapse] = Active(lab).lapses()
    assert lapse.startswith("isolate")


def test_healing_a_forced_quorum_during_a_stall_is_refused_and_changes_nothing(lab, monkeypatch):
    monkeypatch.setattr("pmxcfs_lab.faults.split_brain.force_quorum", lambda *_: None)
    monkeypatch.setattr(lab, "wait", lambda *_, **__: None)
    active, split, stall = Active(lab), ForcedQuorum((("node1",),)), DiskStall("node2")
    active.inject(split)
    stall.inject(lab)
    with pytest.raises(LabError, match="the disk of node2 is stalled"):
        active.heal(split)
    assert (active.faults(), len(lab.groups())) == ([split], 2)
    stall.heal(lab)
    active.heal(split)
    assert (active.faults(), len(lab.groups())) == ([], 1)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("partition", {"groups": "1/2"}),
        ("partition", {"groups": [[1], "node2"]}),
        ("partition groups=1/2", {}),
        (Partition, {"groups": (1, 2)}),
        (Partition(("1", "2")), {}),
    ],
)
def test_a_fault_begins_with_the_call_and_ends_with_heal(lab, kind, fields):
    lab.fault(kind, **fields)
    assert Active(lab).faults() == [Partition((("node1",), ("node2",)))]
    lab.heal()
    assert (Active(lab).faults(), len(lab.groups())) == ([], 1)


def test_a_block_heals_its_fault_after_an_error_and_keeps_that_error(lab):
    with pytest.raises(ZeroDivisionError), lab.fault("kill", node=2):
        _ = 1 / len(lab.provider.serving & {("node2", "pmxcfs")})
    assert ("node2", "pmxcfs") in lab.provider.serving
    assert Active(lab).faults() == []


def test_a_block_does_not_wait_for_a_node_that_the_test_has_stopped(lab):
    lab.stop(1)
    with lab.fault("isolate", node=2):
        pass
    assert ("node1", "pmxcfs") not in lab.provider.serving


def test_a_block_does_not_wait_for_a_daemon_that_the_test_has_frozen(lab, monkeypatch):
    probe = lab.provider.probe
    monkeypatch.setattr(lab.provider, "probe", lambda node: {**probe(node), "corosync": False})
    monkeypatch.setattr(lab, "run", lambda *_: b"Name:\tcorosync\nState:\tT (stopped)\n")
    monkeypatch.setattr(lab, "wait", lambda **_: pytest.fail("it waits"))
    with lab.fault("isolate", node=2):
        pass


@pytest.mark.parametrize("faults", [[], ["kill node=2"]])
def test_healing_a_partition_waits(lab, monkeypatch, faults):
    lab.partition(1)
    for line in faults:
        lab.fault(line)
    waits = []
    monkeypatch.setattr(lab, "wait", lambda **_: waits.append(len(lab.groups())))
    lab.heal()
    assert waits == [1]


def test_slips_in_a_class_of_another_project_are_named(lab):
    class Slips(Kill):
        times: int = 1

        def available(self, lab):
            return True

    with pytest.raises(LabError, match="lacks @dataclass"):
        lab.fault(Slips, node=1, times=2)
    with pytest.raises(LabError, match="must return a reason or None"):
        lab.fault(Slips, node=1)


def test_a_fault_that_ended_early_warns_at_the_end_of_its_block(lab):
    with pytest.warns(LabWarning, match="had ended before"), lab.fault("isolate", node=2):
        lab.up(PLAN)


def test_healing_a_forced_quorum_starts_a_dead_daemon(lab, monkeypatch):
    monkeypatch.setattr("pmxcfs_lab.faults.split_brain.force_quorum", lambda *_: None)
    monkeypatch.setattr(lab, "wait", lambda *_, **__: None)
    with lab.fault("forced_quorum", groups=1):
        lab.kill(2)
    assert ("node2", "pmxcfs") in lab.provider.serving


OWN_FAULT = """
from dataclasses import dataclass
from pathlib import Path
from pmxcfs_lab import NodeFault

WORD = "healed"

@dataclass(frozen=True, slots=True)
class MarkFile(NodeFault):
    path: Path = Path("/")

    def inject(self, lab):
        lab.run(self.node, "touch", self.path)

    def heal(self, lab):
        lab.run(self.node, "echo", WORD)

Path(__file__).with_suffix(".ran").touch()
"""


@pytest.mark.parametrize("is_script", [False, True])
def test_a_class_of_another_project_is_shown_and_healed_by_a_later_process(
    lab, tmp_path, monkeypatch, is_script
):
    file = tmp_path / f"own_{is_script}.py"
    file.write_text(OWN_FAULT)
    monkeypatch.setattr(sys, "path", [*sys.path])
    if is_script:
        lab.fault(runpy.run_path(str(file))["MarkFile"], node=2, path=tmp_path)
    else:
        lab.fault(f"{file}:mark_file node=2 path={tmp_path}")
    file.with_suffix(".ran").unlink()
    monkeypatch.setattr("pmxcfs_lab.faults.own_kinds.OWN_KINDS", kinds := [])
    monkeypatch.setattr("pmxcfs_lab.faults.fault.OWN_KINDS", kinds)
    [healed] = Active(lab).heal_all()
    assert describe(healed) == f"mark_file node=node2 path={tmp_path}"
    assert lab.provider.asked[-1] == "exec node2 healed"
    assert file.with_suffix(".ran").exists() != is_script


def test_a_class_that_cannot_be_loaded_is_shown_and_keeps_no_other_from_healing(lab, monkeypatch):
    @dataclass(frozen=True)
    class Local(Kill):
        pass

    lab.fault("isolate", node=1)
    lab.fault(Local, node=2)
    assert Active(lab).faults()[1] == Local("node2")
    monkeypatch.setattr("pmxcfs_lab.faults.own_kinds.OWN_KINDS", [])
    with pytest.raises(LabError, match="not at the top level"):
        Active(lab).heal_all()
    assert [describe(fault) for fault in Active(lab).faults()] == ["kill node=node2"]


@pytest.mark.parametrize(
    ("before", "line", "words"),
    [
        ([], "clock_skew node=1 offset_s=0", "would change nothing"),
        ([], "isolate node=all", "one node, not all"),
        (["isolate node=1"], "isolate node=1", "active already"),
        (["kill node=1"], "kill node=1", "active already"),
        (["stop node=1"], "kill node=1", "node1 runs no corosync or pmxcfs"),
        (["kill node=1 service=pmxcfs"], "hang node=1", "node1 runs no pmxcfs"),
    ],
)
def test_a_fault_that_would_change_nothing_is_refused(lab, before, line, words):
    active = [lab.fault(each).fault for each in before]
    with pytest.raises(LabError, match=words):
        Active(lab).inject(catalogue.from_line(line))
    assert Active(lab).faults() == active


def test_a_fault_that_has_lapsed_can_be_injected_again(lab):
    Active(lab).inject(Isolate("node2"))
    lab.up(PLAN)
    Active(lab).inject(Isolate("node2"))
    assert len(lab.groups()) == 2


def meanwhile(lab, monkeypatch, other_command):
    """Run another command while the next injection checks the nodes."""

    def statuses(nodes):
        monkeypatch.undo()
        other_command()
        return lab.quick_statuses(nodes)

    monkeypatch.setattr(lab, "quick_statuses", statuses)


def test_an_injection_keeps_what_another_command_has_changed_meanwhile(lab, monkeypatch):
    def other_command():
        Active(lab).inject(Hang("node2"))
        Active(lab).heal(Isolate("node1"))

    Active(lab).inject(Isolate("node1"))
    meanwhile(lab, monkeypatch, other_command)
    Active(lab).inject(Hang("node1"))
    assert Active(lab).faults() == [Hang("node2"), Hang("node1")]


def test_of_two_concurrent_injections_of_one_fault_the_second_is_refused(lab, monkeypatch):
    meanwhile(lab, monkeypatch, lambda: Active(lab).inject(Hang("node1"), waits=False))
    with pytest.raises(LabError, match="active already"):
        Active(lab).inject(Hang("node1"), waits=False)
    assert Active(lab).faults() == [Hang("node1")]


def test_other_commands_are_locked_out_while_a_record_of_faults_is_replaced(lab, monkeypatch):
    rename, replaced = Path.rename, []

    def checked_rename(new, path):
        with path.with_suffix(".lock").open("w") as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        replaced.append(path.name)
        return rename(new, path)

    monkeypatch.setattr(Path, "rename", checked_rename)
    Active(lab).inject(ClockSkew("node2", 30))
    Active(lab).heal(ClockSkew("node2", 30))
    assert sorted(replaced) == 2 * ["faults.json"] + 2 * ["node2.overrides"]


@pytest.mark.parametrize("line", ["call_held node=1 path=a", "stale_lock"])
def test_a_provider_that_cannot_trace_refuses_before_it_does_anything(lab, line):
    lab.provider.asked.clear()
    with pytest.raises(LabError, match="The provider paper does not support the fault"):
        lab.fault(line)
    assert lab.provider.asked == []


def test_a_provider_without_simulated_disks_refuses_them_before_it_starts(lab):
    with pytest.raises(LabError, match="cannot simulate disks"):
        lab.check(make_plan("lab", 2, options=Options(disk=True)))
