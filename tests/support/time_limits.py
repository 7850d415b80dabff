"""A pytest plugin that gives each test a time limit, so that a hanging test fails with a traceback.

pytest-timeout raises the failure from a SIGALRM handler, so fixtures are still torn down. This
plugin chooses the limit, and handles the cases in which one signal is not enough:

- Setup, call and teardown each get the whole limit. pytest-timeout alone stops its timer at the
  first failure, and a teardown could then hang.
- The signal repeats, because cleanup code can block again, and Hypothesis retries a failed example.
- Under trio the tasks are cancelled, so that their cleanup runs, and their stacks are printed.
- A signal cannot interrupt a system call on a FUSE mount whose daemon does not answer. The FUSE
  connections below this process's temporary directory are therefore aborted.

``--timeout=SECONDS`` or ``PYTEST_TIMEOUT`` overrides the limits, and 0 disables them.
"""

import os
import signal
import subprocess
import sys
import threading
import traceback
from pathlib import Path

import pytest
import pytest_timeout
import trio
from pmxcfs_lab.eventually import PATIENCE

MINUTE_S = 60
HOUR_S = 3600

LIMITS_S = {
    **dict.fromkeys(("unit", "property", "golden"), 5 * MINUTE_S),
    **dict.fromkeys(("sim", "fuse", "cluster", "oracle", "report", "site"), 10 * MINUTE_S),
    "e2e": 20 * MINUTE_S,
    # These levels build packages.
    **dict.fromkeys(("bare", "containers", "package", "pve", "vagrant", "zfs"), 4 * HOUR_S),
}
"""The limit for each test level. A healthy test on a loaded machine needs far less."""

SLOW_S = 20 * MINUTE_S
"""The minimum for the tier ``ci``."""

LONG_RUN_S = 6 * HOUR_S
"""The minimum for the tier ``release``, for machines, and with one of ``LONG_RUN_VARIABLES``."""

LONG_RUN_VARIABLES = (
    *("KILLS", "SEEDS", "STALENESS_READS", "TEXTS", "TURNS", "UNDO_SEEDS"),  # repetitions
    "PROVIDER",  # containers and virtual machines need an image, which a fixture builds
)

GRACE_S = 30 * PATIENCE
"""The time that a test gets for its cleanup before the signal repeats, and mounts are aborted."""

_SETTINGS = pytest.StashKey[pytest_timeout.Settings]()
_ABORT_TIMER = pytest.StashKey[threading.Timer]()


def set_limit(item, level, tier):
    """Give a test the limit of its level, unless it has its own or the user has chosen one."""
    is_overridden = item.config.getoption("timeout") is not None or os.environ.get("PYTEST_TIMEOUT")
    if is_overridden or item.get_closest_marker("timeout"):
        return
    limit_s = LIMITS_S[level]
    if tier == "ci":
        limit_s = max(limit_s, SLOW_S)
    is_long = tier == "release" or item.get_closest_marker("machines")
    if is_long or any(map(os.environ.get, LONG_RUN_VARIABLES)):
        limit_s = max(limit_s, LONG_RUN_S)
    item.add_marker(pytest.mark.timeout(limit_s * PATIENCE))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item, settings):
    """Extend the timer that pytest-timeout starts."""
    result = yield
    item.stash[_SETTINGS] = settings
    if settings.method == "signal" and threading.current_thread() is threading.main_thread():
        grace_s = min(settings.timeout, GRACE_S)
        signal.signal(signal.SIGALRM, _cancelling_trio_first(signal.getsignal(signal.SIGALRM)))
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, grace_s)
        # Other tests get no thread, because some of them fork or count threads.
        if any("fuse" in mark.args for mark in item.iter_markers("needs")):
            directory = item.config._tmp_path_factory.getbasetemp()
            timer = threading.Timer(settings.timeout + grace_s / 2, _abort_mounts, [directory])
            timer.daemon = True
            timer.start()
            item.stash[_ABORT_TIMER] = timer
    return result


@pytest.hookimpl(wrapper=True)
def pytest_timeout_cancel_timer(item):
    if timer := item.stash.get(_ABORT_TIMER, None):
        timer.cancel()
        timer.join()
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    """Stop the timer after each phase: a signal during the report would abort the whole run."""
    item.config.hook.pytest_timeout_cancel_timer(item=item)
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_call(item):
    _restart_timer(item)
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item):
    _restart_timer(item)
    return (yield)


def _restart_timer(item):
    if settings := item.stash.get(_SETTINGS, None):
        item.config.hook.pytest_timeout_set_timer(item=item, settings=settings)


def _cancelling_trio_first(fail):
    """Wrap pytest-timeout's signal handler. Raising inside trio's loop would abandon all tasks."""
    is_first = True

    def handler(number, frame):
        __tracebackhide__ = True
        nonlocal is_first
        if is_first and trio.lowlevel.in_trio_run() and not pytest_timeout.is_debugging():
            is_first = False
            _print_stacks(trio.lowlevel.current_root_task())
            # When such a callback raises, trio cancels all tasks and waits for them.
            trio.lowlevel.current_trio_token().run_sync_soon(fail, number, frame)
        else:
            fail(number, frame)

    return handler


def _print_stacks(task):
    """Print where a trio task and its descendants are waiting."""
    stack = traceback.StackSummary.extract(task.iter_await_frames())
    print(f"Stack of the task {task.name}:\n{''.join(stack.format())}")
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            _print_stacks(child)


def _abort_mounts(directory):
    """Abort the FUSE connections below a directory, so that system calls on them return."""
    if pytest_timeout.is_debugging():
        return
    # The signal handler only runs after the system call has failed, too late to show that call.
    frame = sys._current_frames()[threading.main_thread().ident]
    print(f"Stack of the blocked test:\n{''.join(traceback.format_stack(frame, limit=15))}")
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mountpoint, kind, *_ = line.split()
        if kind.partition(".")[0] == "fuse" and Path(mountpoint).is_relative_to(directory):
            print(f"The time limit has passed: aborting the FUSE connection of {mountpoint}")
            # --force aborts the connection even if the mount is busy. --lazy then detaches it.
            command = ["umount", "--force", "--lazy", "--no-canonicalize", mountpoint]
            subprocess.run(command, check=False)
