"""``.ci/run`` runs every stage, and reports every failure. A script stands in for its steps."""

import os
import re
import runpy
import shutil
import subprocess
import sys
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
    shutil.copy(REPOSITORY / "ci/suites.py", tmp_path / "ci")
    (tmp_path / "bin/python3").symlink_to(os.path.realpath(sys.executable))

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


def test_no_suite_that_changes_the_network_runs_beside_one_that_watches_it():
    plan = runpy.run_path(str(REPOSITORY / "ci/suites.py"))
    conflicts, stages, suites = plan["conflicts"], plan["CI_STAGES"], plan["SUITES"]
    of_ci = [[step for stage in lane for step in stages[stage]] for lane in plan["CI_LANES"]]
    of_release = [[[suites[name] for name in lane] for lane in lanes] for lanes in plan["STAGES"]]
    assert [pair for lanes in (of_ci, *of_release) for pair in conflicts(lanes)] == []
    assert list(conflicts([stages["e2e"], stages["containers"]])) != []


@pytest.mark.parametrize("stage", [(), ("tests",)])
def test_a_broken_list_of_suites_fails_the_run(start, tmp_path, stage):
    assert start(*stage, target="setup", action="echo 'broken (' >ci/suites.py").wait() != 0


def test_the_scripts_only_name_tests_that_exist():
    """Most of them only run in the release check."""
    scripts = "".join(path.read_text() for path in REPOSITORY.glob("ci/**/*.sh"))
    words = re.findall(r"\btests/[\w/{},.]*[\w}]", scripts)
    paths = subprocess.check_output(["bash", "-c", f"echo {' '.join(words)}"], text=True).split()
    assert paths
    assert [path for path in paths if not (REPOSITORY / path).exists()] == []


def test_the_workflow_keeps_labs_off_the_overlay_of_its_container():
    assert " -v /var/lib/pmxcfs-lab " in WORKFLOW


@pytest.mark.parametrize("stage", [(), ("tests",)])
def test_a_failed_step_fails_the_run_and_later_steps_still_run(start, tmp_path, capfd, stage):
    assert start(*stage, target="test", action="echo the cause >&2; false").wait() == 1
    assert re.search(r"the cause.*FAILED: .*make test ", capfd.readouterr().out, re.S)
    assert "test-slow" in steps_in(tmp_path)


@pytest.mark.parametrize(
    ("repetition", "logs", "is_forgiven"),
    [
        ("echo = 1 passed", 3, True),
        ("false", 2, False),
        ("echo = 1 skipped", 2, False),
        ("mkdir once && echo = 1 passed", 3, False),
    ],
)
def test_a_repeatable_test_must_pass_twice_and_each_log_is_kept(
    start, tmp_path, capfd, repetition, logs, is_forgiven
):
    first = 'echo "tests/e2e/test_a.py::test_x[/&]" | tee "$PMXCFS_REPEATABLE"; false'
    action = f'if [ -z "$2" ]; then {first}; else cat "${{2#ARGS=--only=}}"; {repetition}; fi'
    assert start("e2e", target="e2e-compiled", action=action).wait() == (not is_forgiven)
    assert bool(re.search("FLAKY: .*::test_x", capfd.readouterr().out)) == is_forgiven
    assert sum("test_x" in log.read_text() for log in tmp_path.glob("build/log/*.log")) == logs


def test_any_other_failure_is_final_even_if_an_earlier_run_has_repeated_the_test(start):
    failure = "echo FAILED tests/e2e/test_a.py::test_x; echo = 1 failed, 5 passed in 2.5s; false"
    for listing, status in (('echo test_x >"$PMXCFS_REPEATABLE"', 0), ("true", 1)):
        action = f'if [ -z "$2" ]; then {listing}; {failure}; else echo = 1 passed; fi'
        assert start("e2e", target="e2e-compiled", action=action).wait() == status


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
