"""A pytest plugin that lets ``make release-check`` resume a long suite between two tests.

It records each test that passes, with a hash of the files that the test can depend on. A later run
deselects the test while that hash is the same. It also records failures, so that the later run can
name the tests that it repeats.
"""

import hashlib
import re
import subprocess
from pathlib import PurePath

import pytest


def git(checkout, *arguments):
    return subprocess.check_output(["git", "-C", checkout, *arguments], text=True)


def clean_commit(checkout):
    """Return the hash of the checked-out commit; None if there are uncommitted changes."""
    return None if git(checkout, "status", "--porcelain") else git(checkout, "rev-parse", "HEAD")


def contents(checkout):
    """Return each file's hash in git. Tests read only a page's headings, markers and commands."""
    found = {}
    for line in git(checkout, "ls-tree", "-r", "HEAD").splitlines():
        entry, path = line.split("\t")
        if path.endswith(".md"):
            entry = re.findall(r"^(?:#|<!--|    ).*", (checkout / path).read_text(), re.M)
        found[PurePath(path)] = entry
    return found


def can_affect(path, module):
    """Test modules don't import each other, and levels only share ``tests/support``."""
    if path == module or path.suffix != ".py" or path.parts[0] != "tests":
        return True
    is_shared = path.parent.name == "tests" or path.parts[1] in ("support", module.parts[1])
    return is_shared and not path.name.startswith("test_")


def unit_of(item):
    """Return what is only repeated as a whole: a test, or a sequence with the same parameters."""
    is_in_sequence = item.get_closest_marker("in_sequence")
    return (item.path, item.name.partition("[")[2]) if is_in_sequence else item


class PassedTests:
    def __init__(self, record, checkout):
        self._record, self._checkout = record, checkout
        self._commit = clean_commit(checkout)
        self._files = contents(checkout) if self._commit else {}
        self._hashes = {}
        self._passed_call = None
        self._earlier_count = 0
        self._repeated = []

    def _line_for(self, test_id):
        module = PurePath(test_id.partition("::")[0])
        if module not in self._hashes:
            files = [(str(p), entry) for p, entry in self._files.items() if can_affect(p, module)]
            self._hashes[module] = hashlib.sha256(repr(files).encode()).hexdigest()[:16]
        return f"{self._hashes[module]} {test_id}"

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        recorded = set(self._record.read_text().splitlines()) if self._record.exists() else set()
        lines = {item: self._line_for(item.nodeid) for item in items}
        self._repeated = [item.nodeid for item in items if f"failed {lines[item]}" in recorded]
        due = {unit_of(item) for item in items if lines[item] not in recorded}
        passed = [item for item in items if unit_of(item) not in due]
        config.hook.pytest_deselected(items=passed)
        items[:] = [item for item in items if item not in passed]
        self._earlier_count = len(passed)

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"Passed in earlier runs: {self._earlier_count}")
        for test_id in self._repeated:
            terminalreporter.write_line(f"Repeated: {test_id}")

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and report.passed:
            self._passed_call = report.nodeid
        has_passed = report.when == "teardown" and report.passed
        if report.failed:
            self._append(f"failed {self._line_for(report.nodeid)}")
        elif has_passed and report.nodeid == self._passed_call:
            self._append(self._line_for(report.nodeid))

    def _append(self, line):
        if self._commit is not None and clean_commit(self._checkout) == self._commit:
            with self._record.open("a") as file:
                print(line, file=file)

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._earlier_count:
            session.exitstatus = pytest.ExitCode.OK
