"""The scripts that start runs never take an inconclusive run (status 5) for a success."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[3]
PROGRAMS = {
    "bin/make": "",
    ".venv/bin/pmxcfs-lab": 'status=$(head -n 1 statuses); sed -i 1d statuses; exit "$status"',
}


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a script, whose runs of the lab exit with the given statuses."""
    for folder in ("bin", ".venv/bin", "lab", "ci"):
        (tmp_path / folder).mkdir(parents=True)
    for name in ("lab/ci-job.sh", "ci/suite.sh"):
        shutil.copy(REPOSITORY / name, tmp_path / name)
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    def run(command, statuses):
        (tmp_path / "statuses").write_text("".join(f"{status}\n" for status in statuses))
        environment = {"PATH": f"{tmp_path}/bin:{os.defpath}"}
        status = subprocess.call(command.split(), cwd=tmp_path, env=environment)
        assert (tmp_path / "statuses").read_text() == ""
        return status

    return run


@pytest.mark.parametrize("status", [0, 1, 3, 5])
def test_the_job_for_ci_exits_with_the_status_of_its_run(run, status):
    assert run("lab/ci-job.sh", [status]) == status


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        ([0, 0], 0),
        ([5, 5, 0, 0], 0),
        ([5, 5, 5, 0], 5),
        ([0, 5, 5, 5], 5),
        ([3, 0], 1),
        ([5, 3, 0], 1),
        ([3, 5, 5, 5], 1),
    ],
)
def test_the_selftest_only_passes_if_each_bug_is_found_in_three_attempts(run, statuses, expected):
    assert run("ci/suite.sh run-selftest holders survival", statuses) == expected
