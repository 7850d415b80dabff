"""CI may only repeat a test whose failure load can explain. A real pytest runs sample tests."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repetition import can_load_explain

pytestmark = pytest.mark.tier("ci")

SAMPLES = """
import os, subprocess, pytest, trio
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import eventually, wait_until, wait_while
from tests.support.repetition import require_conclusive

def lose(): assert False, "not true within 1 s: an fsynced file is gone"
def wait(): eventually(lose, within_s=0)
def run(status, verdict):
    require_conclusive(subprocess.CompletedProcess([], status, f"verdict: {verdict}"))
    assert status == 0
def throw(error): raise error
def both(first, cleanup):
    try: first()
    finally: cleanup()
async def oversleep():
    with trio.fail_after(0): await trio.sleep(1)

@pytest.fixture
def late(): wait()
@pytest.fixture
def wrong(): lose()
@pytest.fixture
def wrong_at_last(): yield; lose()

@pytest.mark.xdist_group("group")
@pytest.mark.parametrize("case", ["a b", "passes"])
def test_waits(case): case == "passes" or wait()
@pytest.mark.parametrize("case", [1])
def test_critical_wait(case): wait()
def test_critical_start(late): pass
def test_asserts(): lose()
def test_fixture(wrong): pass
def test_teardown(wrong_at_last): wait()
def test_crash(): os._exit(1)
test_many1 = test_many2 = test_many3 = test_many4 = lambda: wait()
"""
MODULE = "tests/e2e/test_a.py"


@pytest.mark.parametrize(
    ("failure", "is_explained"),
    [
        ("wait()", True),
        ("wait_until(bool, within_s=0)", True),
        ("wait_while(str, 0, 'node1 did not start')", True),
        ("subprocess.run(['sleep', '60'], timeout=0)", True),
        ("trio.run(oversleep)", True),
        ("both(wait, wait)", True),
        ("throw(ExceptionGroup('', [TimeoutError()]))", True),
        ("throw(ExceptionGroup('', [TimeoutError(), AssertionError()]))", False),
        ("run(5, 'inconclusive')", True),
        ("run(3, 'violated')", False),
        ("lose()", False),
        ("pytest.fail('Timeout')", False),
        ("throw(LabError('cat has failed'))", False),
        ("both(lose, wait)", False),
        ("both(wait, lose)", False),
        ("both(lambda: open('/nonexistent'), wait)", False),
    ],
)
def test_load_only_explains_timeouts_that_hide_nothing(failure, is_explained):
    with pytest.raises((Exception, pytest.fail.Exception)) as caught:
        exec(SAMPLES + failure, {})
    assert not isinstance(caught.value, NameError | SyntaxError)
    assert can_load_explain(caught.value) == is_explained


def test_load_explains_a_lab_that_did_not_start(monkeypatch):
    from pmxcfs_lab.plugin import clusters

    monkeypatch.setattr(clusters, "existing_labs", list)
    with pytest.raises(pytest.fail.Exception) as caught:
        clusters.Clusters(None, {}, list).make(0)
    assert can_load_explain(caught.value)


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest on the samples. The list is the file ``repeatable``."""
    files = {
        **dict.fromkeys((MODULE, "tests/unit/test_b.py", "tests/fuse/test_races.py"), SAMPLES),
        "tests/e2e/test_broken.py": "import nonexistent",
        "tests/critical_fixes.txt": f"{MODULE}::test_critical_wait\n{MODULE}::test_critical_start",
        "pytest.ini": "[pytest]\naddopts = -p xdist.plugin -p tests.support.repetition --tb=no",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    environment = os.environ | {
        "PYTHONPATH": str(Path(__file__).parents[2]),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PMXCFS_REPEATABLE": "repeatable",
    }
    return lambda *arguments: subprocess.call(
        [sys.executable, "-Pm", "pytest", *arguments], cwd=tmp_path, env=environment
    )


def test_exactly_the_tests_that_timed_out_are_repeated(run, tmp_path, capfd):
    assert run(MODULE, "-k", "waits or critical_start", "-n1", "--dist=loadgroup") == 1
    listed = (tmp_path / "repeatable").read_text().splitlines()
    assert listed == [f"{MODULE}::test_critical_start", f"{MODULE}::test_waits[a b]"]
    run(MODULE, "--only=repeatable")
    assert "1 failed, 10 deselected, 1 error" in capfd.readouterr().out
    assert run(MODULE, "--only=repeatable", "-k", "waits") == pytest.ExitCode.USAGE_ERROR


@pytest.mark.parametrize(
    "other",
    [
        *(f"{MODULE}::test_{name}" for name in ("asserts", "critical_wait", "fixture", "teardown")),
        " ".join(f"{MODULE}::test_many{number}" for number in "123"),
        f"{MODULE}::test_crash -n1",
        "tests/unit/test_b.py::test_waits",
        "tests/fuse/test_races.py::test_waits",
        "tests/e2e/test_broken.py --continue-on-collection-errors",
        "--exitfirst",
    ],
)
def test_nothing_is_repeated_beside_a_failure_that_is_final(run, tmp_path, capfd, other):
    assert run(f"{MODULE}::test_waits", *other.split()) == 1
    assert f"FAILED {MODULE}::test_waits" in capfd.readouterr().out
    assert not (tmp_path / "repeatable").exists()
