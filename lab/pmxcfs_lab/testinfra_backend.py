"""pytest-testinfra's connection to a node of a lab, for all providers."""

import testinfra.host
from testinfra.backend.base import BaseBackend, CommandResult

from pmxcfs_lab.lab import Lab

COMMAND_WITHIN_S = 24 * 3600.0
"""The timeout for commands. One day is effectively no limit, as in testinfra's other backends."""


class LabBackend(BaseBackend):  # type: ignore[misc] # testinfra has no types
    """Runs every command of a testinfra host on one node."""

    NAME = "pmxcfs-lab"

    def __init__(self, lab: Lab, node: str) -> None:
        super().__init__(node)
        self._lab = lab

    def run(self, command: str, *args: str, **_kwargs: object) -> CommandResult:
        """Run a shell command. Each "%s" in it is replaced by a quoted argument."""
        text = self.get_command(command, *args)
        argv = ("env", "LC_ALL=C.UTF-8", "sh", "-c", text)
        completed = self._lab.exec(self.hostname, *argv, timeout_s=COMMAND_WITHIN_S)
        return self.result(completed.exit_status, text.encode(), completed.stdout, completed.stderr)


def connect(lab: Lab, node: str) -> testinfra.host.Host:
    """Return the testinfra host for a node of a running lab."""
    return testinfra.host.Host(LabBackend(lab, node))


def connect_all(lab: Lab) -> dict[str, testinfra.host.Host]:
    """Return the testinfra hosts for all nodes of a lab, by node name."""
    return {name: connect(lab, name) for name in lab.plan.names}
