"""What the agent needs to control a node's services, with or without systemd."""

from collections.abc import Mapping, Sequence
from typing import Protocol

COROSYNC, PMXCFS = "corosync", "pmxcfs"

States = dict[str, dict[str, int | None]]
"""Maps each service's name to its "pid" (None if it is not running) and last "exit_status"."""


class Services(Protocol):
    """Starts and signals corosync and pmxcfs. See `agent.Supervisor` and `units.Units`."""

    started_with: dict[str, tuple[object, ...]]
    """For each service, the arguments of `start` with which it was last started."""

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
