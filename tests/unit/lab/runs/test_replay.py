"""Comparison of a run with its replay, by faults and verdict."""

from pmxcfs_lab.runs.run_format import FaultEvent, Run, RunWriter, differences

CUT = {"name": "isolate", "node": "node3"}
KILL = {"name": "kill", "node": "node1", "service": "all"}


def record(folder, faults, verdict="ok", late_s=0):
    run = Run(7, ("node1", "node2", "node3"), "namespaces", "pmxcfs-lab run --seed 7", 0.0)
    with RunWriter(folder, run) as writer:
        for at_s, fault in faults:
            for event in ("inject", "heal"):
                writer.fault(FaultEvent(at_s + late_s, event, fault, at_s))
        writer.finish(verdict, 60.0)
    return folder


def test_same_faults_and_verdict_match_despite_timing_jitter(tmp_path):
    one = record(tmp_path / "one", [(5.0, CUT), (20.0, KILL)])
    other = record(tmp_path / "other", [(5.0, CUT), (20.0, KILL)], late_s=0.3)
    assert list(differences(one, other)) == []


def test_changed_shifted_or_missing_fault_is_a_difference(tmp_path):
    one = record(tmp_path / "one", [(5.0, CUT), (20.0, KILL)])
    for number, faults in enumerate(
        ([(5.0, CUT), (20.0, CUT)], [(5.0, CUT), (21.0, KILL)], [(5.0, CUT)])
    ):
        other = record(tmp_path / str(number), faults)
        (line,) = differences(one, other)
        assert line.startswith("the faults differ")


def test_another_verdict_is_a_difference(tmp_path):
    one = record(tmp_path / "one", [(5.0, CUT)])
    other = record(tmp_path / "other", [(5.0, CUT)], verdict="violated")
    assert list(differences(one, other)) == ["the verdicts differ: ok, then violated"]
