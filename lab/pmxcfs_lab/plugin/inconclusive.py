"""Labels a failed test as inconclusive if it only timed out while the host was stalled.

The test still fails, so that it never counts as passed.
"""

import pytest

from pmxcfs_lab.errors import LabError, WaitTimeoutError
from pmxcfs_lab.plugin.failures import causes
from pmxcfs_lab.runs.host_stalls import StallMonitor

PROBE_PAUSE_S = 0.2
"""Longer than in a run, since the probe runs beside every test that has a cluster."""

VERDICT = ("pmxcfs_verdict", "inconclusive")
"""The property that marks such a test, also in a JUnit file."""


def stalled_s(error: BaseException | None, monitor: StallMonitor) -> float:
    """Return the stalled time that can explain a test's error, or 0 if anything else failed."""
    if isinstance(error, pytest.fail.Exception) and error.__suppress_context__:
        error = error.__context__  # the fixtures report a LabError in this way
    if not isinstance(error, LabError | WaitTimeoutError):
        return 0.0
    # The wait may have run in a `finally` block, after an assertion had failed. The assertion that
    # `eventually` was retrying is its cause, and is no earlier failure.
    earlier = (error.__cause__ or error).__context__
    if any(isinstance(each, AssertionError | pytest.fail.Exception) for each in causes(earlier)):
        return 0.0
    return monitor.explaining_timeout_s(error)


def label(item: pytest.Item, report: pytest.TestReport, stalled_s: float) -> None:
    """Mark the report of a failed test as inconclusive."""
    text = (
        f"INCONCLUSIVE: a wait timed out, but the host was stalled for {stalled_s:.1f} s of it. "
        "Repeat the test when the host is less busy."
    )
    # JUnit takes the properties from the last report, which copies them from the item.
    item.user_properties.append(VERDICT)
    report.user_properties.append(VERDICT)
    if crash := getattr(report.longrepr, "reprcrash", None):  # the short summary, and JUnit
        crash.message = f"INCONCLUSIVE: {crash.message}"
    if add_section := getattr(report.longrepr, "addsection", None):
        add_section("pmxcfs verdict", text)
    else:
        report.sections.append(("pmxcfs verdict", text))
