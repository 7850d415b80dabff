"""pytest-testinfra's connection to a node of a lab, for all providers."""

from contextlib import suppress
from dataclasses import fields
from typing import Any

import testinfra.host
from testinfra.backend.base import BaseBackend, CommandResult

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.plan import Node, node_name

COMMAND_WITHIN_S = 24 * 3600.0
"""The timeout for commands. One day is effectively no limit, as in testinfra's other backends."""


class _Result(CommandResult):  # type: ignore[misc] # testinfra has no types
    def __bool__(self) -> bool:
        """Whether the command has succeeded, so that `assert node.run(...)` can fail."""
        return bool(self.exit_status == 0)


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
        result = self.result(
            completed.exit_status, text.encode(), completed.stdout, completed.stderr
        )
        return _Result(**{field.name: getattr(result, field.name) for field in fields(result)})


class _Hosts(dict[str, testinfra.host.Host]):
    """The hosts by name. A key may also be a number, or a node that has joined since."""

    def __init__(self, lab: Lab) -> None:
        super().__init__({name: connect(lab, name) for name in lab.plan.names})
        self._lab = lab

    def __missing__(self, node: Node) -> testinfra.host.Host:
        try:
            name = self._lab.plan.node(node).name
        except LabError as error:
            raise KeyError(f"{error} {error.hint}".strip()) from None
        return super().get(name) or connect(self._lab, name)

    def __contains__(self, node: Any) -> bool:  # noqa: ANN401
        with suppress(LabError):
            return super().__contains__(node_name(node))
        return False

    def get(self, node: Node, default: Any = None) -> Any:  # noqa: ANN401
        return self[node] if node in self else default  # type: ignore[index]  # noqa: SIM401


def connect(lab: Lab, node: Node) -> testinfra.host.Host:
    """Return the testinfra host for a node of a running lab."""
    return testinfra.host.Host(LabBackend(lab, node_name(node)))


def connect_all(lab: Lab) -> dict[Any, testinfra.host.Host]:
    """Return the testinfra hosts for all nodes of a lab, by node name."""
    return _Hosts(lab)
