"""The real commands repair the accidents of the recorded histories, and do no harm."""

import json
import os

import pytest

from tests.oracle import judge, report, runs, sample, verdicts

pytestmark = pytest.mark.needs("root", "namespaces", "fuse")

REPAIRED_AT_LEAST = {"history": 0.95, "no history": 0.5, "C daemon": 0.5}
"""The sample prefers hard cases, many of which only a history can repair."""


def setup_for(facts_from):
    if facts_from == "C daemon":
        return runs.Setup(c_daemon=os.environ["PMXCFS_REFERENCE"])
    return runs.Setup(keeps_history=facts_from == "history")


@pytest.mark.parametrize(
    "facts_from",
    ["history", "no history", pytest.param("C daemon", marks=pytest.mark.needs("reference"))],
)
def test_no_repair_does_harm_or_reports_a_false_success(facts_from, tmp_path):
    recordings = {recording["seed"]: recording for recording in sample.recordings()}
    for seed, recording in recordings.items():
        (tmp_path / f"{seed}.json").write_text(json.dumps(recording))
    folder = tmp_path / "results"
    folder.mkdir()

    runs.run(setup_for(facts_from), list(recordings), tmp_path, folder)

    results = [
        verdicts.judged(recording, json.loads((folder / f"{seed}.json").read_text()))
        for seed, recording in recordings.items()
    ]
    failed = [result for result in results if verdicts.has_failed(result)]
    stories = [report.story(recordings[result["seed"]], result) for result in failed]
    assert not failed, "\n\n".join(stories)
    results = [result for result in results if result["verdict"] != judge.NO_DAMAGE]
    repaired = [result for result in results if result["verdict"] in judge.SUCCESSES]
    assert len(repaired) >= REPAIRED_AT_LEAST[facts_from] * len(results), report.totals(results)
