"""A pytest plugin for suites that run for an hour: it prints durations and errors as they occur."""

import pytest


class Progress:
    def __init__(self, config):
        self._config = config
        self._took_s = 0

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        self._took_s += report.duration
        if report.failed:
            terminal.write_line(f"\nError in {report.nodeid}:\n{report.longreprtext}")
        if report.when == "teardown":
            terminal.write_line(f"\nTook {self._took_s:.0f} s: {report.nodeid}")
            terminal.flush()
            self._took_s = 0
