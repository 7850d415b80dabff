"""Fixtures for the report tests: one browser, and one synthetic run."""

import pytest
from pmxcfs_lab.runs.report import write_report

from tests.support.browser import browser
from tests.support.synthetic_run import write_run


@pytest.fixture(scope="session")
def chromium():
    with browser() as page:
        yield page


@pytest.fixture(scope="session")
def report(tmp_path_factory):
    """The report of a 150-second run with five nodes, four faults and two violations."""
    folder = tmp_path_factory.mktemp("run")
    write_run(folder)
    return write_report(folder)


@pytest.fixture
def page(chromium, report):
    """The freshly opened report. A test fails if the browser logs an error or a warning."""
    chromium.complaints()
    chromium.open(report)
    yield chromium
    assert chromium.complaints() == []
