"""What the agent needs to control a node's services, with or without systemd."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

COROSYNC, PMXCFS = "corosync", "pmxcfs"

States = dict[str, dict[str, int | None]]
"""Maps each service's name to its "pid" (None if it is not running) and last "exit_status"."""


def reap_children() -> Iterator[tuple[int, int]]:
    """Yield the PID and the exit status of each child that has exited, without blocking."""
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0] != 0:
            code = os.waitstatus_to_exitcode(ended[1])
            yield ended[0], code if code >= 0 else 128 - code


class Services(Protocol):
    """Starts and signals corosync and pmxcfs. See `agent.Supervisor` and `units.Units`."""

    started_with: dict[str, tuple[object, ...]]
    """For each service, the arguments of `start` with which it was last started."""

    on_exit: Callable[[int, int], None]
    """Gets the PID and the exit status of each child that `reap` finds."""

    def start(
        self,
        service: str,
        extra: Sequence[str] = (),
        program: str | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Start a service unless it is already running.

        `extra` adds arguments, `program` replaces the executable, and `environment` adds variables.
        """

    def signal(self, service: str, number: int) -> None:
        """Send a signal to a service if it is running."""

    def reap(self) -> None:
        """Reap all exited children, without blocking."""

    def outputs(self) -> list[int]:
        """Return descriptors that become readable when `reap` has work to do."""

    def states(self) -> States:
        """Return the PID and last exit status of each service."""
