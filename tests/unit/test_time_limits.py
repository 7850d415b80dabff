"""A hanging test fails with a traceback, its fixtures are torn down, and the run continues."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.nested_pytest import run_with_limit
from tests.support.time_limits import LIMITS_S

HANGING = """
import threading
from pathlib import Path
import pytest, trio

forever = threading.Event().wait

@pytest.fixture
def resource(request):
    yield
    Path(request.node.name).touch()

@pytest.fixture
def hanging_teardown(resource):
    yield
    forever()  # in the teardown

def test_twice(resource):
    try:
        forever()  # in the test
    finally:
        forever()  # in the cleanup

def test_teardown(hanging_teardown):
    assert False

@pytest.mark.trio
async def test_trio(resource):
    try:
        await trio.sleep_forever()  # in a task
    finally:
        with trio.CancelScope(shield=True):
            await trio.lowlevel.checkpoint()
        Path("task_cleanup").touch()

@pytest.mark.timeout(0)
def test_healthy():
    pass
"""


@pytest.mark.tier("ci")
@pytest.mark.parametrize("options", [(), ("-n1",)], ids=["serial", "xdist"])
def test_hanging_tests_fail_and_are_torn_down(tmp_path, options):
    output = run_with_limit(tmp_path, HANGING, 2, *options)
    assert "3 failed, 1 passed, 1 error" in output, output
    for place in ("in the test", "in the cleanup", "in the teardown"):
        assert any(line.startswith(">") and place in line for line in output.splitlines()), output
    assert "# in a task" in output.partition("Stack of the task")[2]
    for name in ("test_twice", "test_teardown", "test_trio", "task_cleanup"):
        assert (tmp_path / name).exists(), name


def test_a_timer_runs_during_a_test(request):
    if request.config.getoption("timeout") is None and "PYTEST_TIMEOUT" not in os.environ:
        assert signal.getitimer(signal.ITIMER_REAL)[0] > LIMITS_S["unit"] / 2


def test_each_test_level_has_a_limit():
    tests = Path(__file__).parents[1]
    assert {path.relative_to(tests).parts[0] for path in tests.rglob("test_*.py")} == {*LIMITS_S}
