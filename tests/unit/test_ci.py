"""``.ci/run`` runs every stage, and reports every failure. A script stands in for its steps."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.polling import until

pytestmark = pytest.mark.tier("ci")

REPOSITORY = Path(__file__).parents[2]
WORKFLOW = (REPOSITORY / ".github/workflows/ci.yml").read_text()
STAGES = re.search(r"stage: \[(.*)\]", WORKFLOW)[1].split(", ")
STEP = """#!/bin/sh
echo "$1" >>steps
[ "$1" != "$TARGET" ] || eval "$ACTION"
"""
PROGRAMS = {
    "bin/make": STEP,
    "bin/unshare": '#!/bin/sh\nshift; exec "$@"',
    "lab/ci-job.sh": STEP,
    "ci/tidy.sh": "#!/bin/sh",
}


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a run, in which one target runs a shell command."""
    shutil.copytree(REPOSITORY / ".ci", tmp_path / ".ci")
    for name, text in PROGRAMS.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def start(*stage, target="", action=""):
        (tmp_path / "steps").write_text("")
        return subprocess.Popen(
            ["env", "--default-signal", tmp_path / ".ci/run", *stage],
            env={"PATH": f"{tmp_path}/bin:{os.defpath}", "TARGET": target, "ACTION": action},
        )

    return start


def steps_in(folder):
    return set((folder / "steps").read_text().split())


def test_the_jobs_of_the_workflow_add_up_to_a_whole_run(start, tmp_path):
    of_jobs = set()
    for stage in STAGES:
        assert start(stage).wait() == 0
        of_jobs |= steps_in(tmp_path)
    assert start().wait() == 0
    assert steps_in(tmp_path) == of_jobs >= {"check", "test"}


def test_the_workflow_keeps_labs_off_the_overlay_of_its_container():
    assert "- /var/lib/pmxcfs-lab\n" in WORKFLOW


@pytest.mark.parametrize("stage", [(), ("tests",)])
def test_a_failed_step_fails_the_run_and_later_steps_still_run(start, tmp_path, capfd, stage):
    assert start(*stage, target="test", action="echo the cause >&2; false").wait() == 1
    assert re.search(r"the cause.*FAILED: .*make test ", capfd.readouterr().out, re.S)
    assert "test-slow" in steps_in(tmp_path)


@pytest.mark.parametrize(
    ("tests", "second_run", "is_forgiven"),
    [
        (["e2e/test_a.py::test_x[1]", "fuse/test_b.py::test_y"], "echo = 2 passed", True),
        (["e2e/test_a.py::test_x"], "false", False),
        (["e2e/test_a.py::test_x"], "echo = 9 deselected", False),
        (["e2e/test_a.py::test_x"], "mkdir once && echo = 1 passed", False),
        (["e2e/test_a.py::test_x", "unit/test_b.py::test_y"], "echo = 2 passed", False),
        (["fuse/test_races.py::test_x"], "echo = 1 passed", False),
        (["e2e/test_a.py"], "echo = 1 passed", False),
        ([f"e2e/test_a.py::test_{name}" for name in "wxyz"], "echo = 4 passed", False),
    ],
)
def test_only_a_few_tests_of_real_daemons_may_be_flaky(
    start, capfd, tests, second_run, is_forgiven
):
    lines = [*(f"FAILED tests/{each} - why" for each in tests), "= 1 failed, 5 passed in 2.5s ="]
    first_run = "".join(f"echo '{line}'; " for line in lines) + "false"
    action = f'if [ -z "$2" ]; then {first_run}; else {second_run}; fi'
    assert start("e2e", target="e2e-compiled", action=action).wait() == (not is_forgiven)
    assert bool(re.search("FLAKY: .*: test_x test_y", capfd.readouterr().out)) == is_forgiven


def test_a_run_can_be_repeated_in_the_same_checkout(start):
    for _ in range(2):
        assert start("lab", target="--fuse-binding", action="mkdir build/lab-report").wait() == 0


def test_a_killed_lane_fails_the_run(start):
    assert start(target="test", action="kill -9 $PPID").wait() == 1


def test_steps_do_not_ignore_sigint(start):
    assert start(target="test", action="kill -INT $$").wait() != 0


def test_nothing_runs_after_a_failed_setup(start, tmp_path):
    assert start(target="setup", action="false").wait() == 1
    assert steps_in(tmp_path) == {"setup"}


def test_an_unknown_stage_is_refused_with_the_list_of_stages(start, tmp_path, capfd):
    assert start("test").wait() == 2
    assert f"[{'|'.join(STAGES)}]" in capfd.readouterr().err
    assert steps_in(tmp_path) == set()


def test_a_terminated_run_ends_its_steps(start, tmp_path):
    with start(target="test", action="echo $$ >new; mv new pid; exec sleep 600") as run:
        until((tmp_path / "pid").exists)
        run.terminate()
    assert run.returncode == 130
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()
    assert "test-slow" not in steps_in(tmp_path)
