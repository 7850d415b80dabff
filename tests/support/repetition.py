"""A pytest plugin that decides whether CI may repeat the failed tests of a run.

Load can keep a lab from starting, and make a wait time out. It explains no other failure. In a test
of ``critical_fixes.txt`` or of a model, it only explains a failed set-up: what such a test waits
for in vain may be a lost file.

A run of the lab that is inconclusive fails its test, and may be repeated in any test: the lab has
measured the stall, and would have reported a lost file as a violation.

If load can explain all failures, their tests are listed in the file that ``PMXCFS_REPEATABLE``
names. ``--only=FILE`` runs exactly those.
"""

import os
import re
import subprocess
from pathlib import Path

import pytest
import trio
from pmxcfs_lab.errors import LabError, LabTimeoutError, WaitTimeoutError

TIMEOUTS = (
    *(WaitTimeoutError, LabTimeoutError, subprocess.TimeoutExpired, TimeoutError),
    *(trio.TooSlowError, trio.Cancelled),
)
REAL_PROGRAMS = re.compile(r"tests/(fuse|cluster|e2e|package|pve|containers|report|site)/")
MODELS = re.compile(r"(races|turns|model|soak)\.py::")
FUNCTIONS_MAX = 3

EXIT_INCONCLUSIVE = 5
SAYS_INCONCLUSIVE = re.compile(r'verdict"?: "?inconclusive')


class InconclusiveRunError(Exception):
    """A run of the lab has neither passed nor found a violation, since the host stalled."""


def require_conclusive(completed):
    """Raise InconclusiveRunError if this finished ``pmxcfs-lab`` reports an inconclusive run."""
    if completed.returncode == EXIT_INCONCLUSIVE and SAYS_INCONCLUSIVE.search(completed.stdout):
        raise InconclusiveRunError(completed.stdout)


def can_load_explain(error):
    """Whether an error is a timeout or a lab's failed start, and hides no other error."""
    earlier = error.__context__  # such as a failed assertion, if ``finally`` has then timed out
    if isinstance(error, BaseExceptionGroup):
        is_explained = all(map(can_load_explain, error.exceptions))
    elif isinstance(error, pytest.fail.Exception):  # how the lab's fixtures report a failed start
        return isinstance(earlier, LabError) and error.__suppress_context__
    else:
        is_explained = isinstance(error, (*TIMEOUTS, InconclusiveRunError))
    if isinstance(error, WaitTimeoutError) and error.__cause__:
        earlier = error.__cause__.__context__  # the cause itself is the wait's last attempt
    return is_explained and (earlier is None or can_load_explain(earlier))


def name_of(item):
    """Return a test's id, without the group that pytest-xdist appends."""
    return f"{item.nodeid.partition('::')[0]}::{item.name}"


def _function_of(name):
    return name.partition("[")[0]


def _is_repeatable(item, call):
    name = name_of(item)
    if not (REAL_PROGRAMS.match(name) and call.excinfo and can_load_explain(call.excinfo.value)):
        return False
    if isinstance(call.excinfo.value, InconclusiveRunError):
        return True
    critical = (item.config.rootpath / "tests/critical_fixes.txt").read_text().split()
    return call.when == "setup" or not (_function_of(name) in critical or MODELS.search(name))


def pytest_addoption(parser):
    parser.addoption("--only", type=Path, metavar="FILE", help="run the tests that FILE lists")


def pytest_configure(config):
    if path := os.environ.pop("PMXCFS_REPEATABLE", None):  # not for a pytest that a test runs
        config.pluginmanager.register(_Failures(Path(path)))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if path := config.getoption("--only"):
        names = set(path.read_text().splitlines())
        if missing := names - set(map(name_of, items)):
            raise pytest.UsageError(f"--only: this run lacks {', '.join(sorted(missing))}")
        config.hook.pytest_deselected(items=[each for each in items if name_of(each) not in names])
        items[:] = [each for each in items if name_of(each) in names]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Decide here, since only the report leaves a worker of pytest-xdist."""
    report = yield
    if report.failed and _is_repeatable(item, call):
        report.repeatable_test = name_of(item)
    return report


class _Failures:
    """Collects the failures of all workers, and writes the list."""

    def __init__(self, path):
        self._path = path
        self._names = set()  # None stands for a failure that is final

    def pytest_runtest_logreport(self, report):
        if report.failed:
            self._names.add(getattr(report, "repeatable_test", None))

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus != pytest.ExitCode.TESTS_FAILED or session.shouldfail or None in self._names:
            return
        if len(set(map(_function_of, self._names))) <= FUNCTIONS_MAX:
            self._path.write_text("".join(f"{name}\n" for name in sorted(self._names)))
