"""The injector runs faults on schedule, records them, always heals them, and reports failures."""

from dataclasses import dataclass
from typing import ClassVar

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.links import Isolate
from pmxcfs_lab.faults.services import Kill
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.runs.run_format import Run, RunWriter, read_faults
from pmxcfs_lab.runs.runner import Injector, timetable_of

SCHEDULE = [(5.0, 15.0, Isolate("node3")), (12.0, 20.0, Kill("node1"))]


class FakeLab:
    """A fake lab that records the calls of `Injector`."""

    def __init__(self):
        self.plan = make_plan("lab", 3)
        self.notes = []

    def heal(self):
        self.notes.append("whole")

    def start(self, node):
        self.notes.append(f"start {node}")


@dataclass(frozen=True, slots=True)
class Mark:
    """A fake fault that records the calls to it."""

    name: ClassVar[str] = "mark"
    letter: str
    refusal: str | None = None
    is_clumsy: bool = False
    heals_last: bool = False

    def available(self, lab):
        return self.refusal

    def inject(self, lab):
        lab.notes.append(f"+{self.letter}")
        if self.is_clumsy:
            raise LabError("it cannot be done")

    def heal(self, lab):
        lab.notes.append(f"-{self.letter}")


class Stage:
    """An injector on a fake lab, and the events that it recorded."""

    def __init__(self, lab, folder, writer):
        self.lab = lab
        self.folder = folder
        self.injector = Injector(lab, writer, lambda _: None)

    def perform(self, *schedule):
        self.injector.perform(schedule, seed=1)

    def recorded(self):
        return [
            (event.event, event.fault["letter"], event.virtual_t)
            for event in read_faults(self.folder)
        ]


@pytest.fixture
def stage(tmp_path):
    lab = FakeLab()
    with RunWriter(tmp_path, Run(1, lab.plan.names, "paper", "", 0.0)) as writer:
        yield Stage(lab, tmp_path, writer)


def test_overlapping_faults_are_injected_and_healed_in_time_order(stage):
    stage.perform((0.0, 0.03, Mark("a")), (0.01, 0.02, Mark("b")))
    assert stage.lab.notes == ["+a", "+b", "-b", "-a"]
    assert stage.recorded() == [
        ("inject", "a", 0.0),
        ("inject", "b", 0.01),
        ("heal", "b", 0.02),
        ("heal", "a", 0.03),
    ]


def test_unavailable_fault_is_recorded_as_refused_and_skipped(stage):
    stage.perform((0.0, 0.01, Mark("a", refusal="not here")), (0.0, 0.01, Mark("b")))
    assert stage.lab.notes == ["+b", "-b"]
    assert stage.recorded()[0] == ("refused", "a", 0.0)


def test_failed_injection_is_reported_and_still_healed(stage):
    stage.perform((0.0, 0.01, Mark("a", is_clumsy=True)))
    (complaint,) = stage.injector.complaints
    assert "it cannot be done" in complaint.text
    assert stage.lab.notes == ["+a", "-a"]


def test_heal_all_heals_every_fault_and_starts_every_node(stage):
    stage.injector.inject(Mark("a"), 0.0)
    stage.injector.heal_all()
    starts = [f"start node{number}" for number in (1, 2, 3)]
    assert stage.lab.notes == ["+a", "-a", "whole", *starts]


def test_a_fault_that_needs_all_nodes_is_healed_last(stage):
    for fault in (Mark("a"), Mark("b"), Mark("c", heals_last=True)):
        stage.injector.inject(fault, 0.0)
    stage.injector.heal_all()
    assert stage.lab.notes[3:6] == ["-b", "-a", "-c"]


def test_the_seed_chooses_the_frames_before_which_faults_begin_and_end():
    once, again, other = (
        timetable_of(SCHEDULE, 7),
        timetable_of(SCHEDULE, 7),
        timetable_of(SCHEDULE, 8),
    )
    assert once == again != other
    assert [timed.moment // 1000 for timed in once] == [500, 1500, 1200, 2000]
    assert [timed.event for timed in once] == ["inject", "heal", "inject", "heal"]
