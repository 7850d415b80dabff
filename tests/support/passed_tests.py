"""A pytest plugin that lets ``make release-check`` resume a long suite between two tests.

It records each test that passes, with a hash of the files that the test can depend on. A later run
deselects the test while that hash is the same.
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


class PassedTests:
    def __init__(self, record, checkout):
        self._record, self._checkout = record, checkout
        self._commit = clean_commit(checkout)
        self._files = contents(checkout) if self._commit else {}
        self._hashes = {}
        self._passed_call = None
        self._earlier_count = 0

    def _line_for(self, test_id):
        module = PurePath(test_id.partition("::")[0])
        if module not in self._hashes:
            files = [(str(p), entry) for p, entry in self._files.items() if can_affect(p, module)]
            self._hashes[module] = hashlib.sha256(repr(files).encode()).hexdigest()[:16]
        return f"{self._hashes[module]} {test_id}"

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        recorded = set(self._record.read_text().splitlines()) if self._record.exists() else set()
        passed = [item for item in items if self._line_for(item.nodeid) in recorded]
        config.hook.pytest_deselected(items=passed)
        items[:] = [item for item in items if item not in passed]
        self._earlier_count = len(passed)

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"Passed in earlier runs: {self._earlier_count}")

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and report.passed:
            self._passed_call = report.nodeid
        has_passed = report.when == "teardown" and report.passed
        if has_passed and report.nodeid == self._passed_call and self._is_checkout_unchanged():
            with self._record.open("a") as file:
                print(self._line_for(report.nodeid), file=file)

    def _is_checkout_unchanged(self):
        return self._commit is not None and clean_commit(self._checkout) == self._commit

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._earlier_count:
            session.exitstatus = pytest.ExitCode.OK
