"""The executables and environments that active faults impose on each start of a node's daemons."""

from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from pmxcfs_lab.host.locking import locked
from pmxcfs_lab.host.record import Layout
from pmxcfs_lab.provider import Service


@dataclass(frozen=True, slots=True)
class Override:
    """Another executable for a service, or additional environment variables."""

    service: Service
    program: str | None = None
    environment: Mapping[str, str] | None = None


class Overrides:
    """The overrides of one node. They are in a file, as each command is a new process."""

    def __init__(self, layout: Layout, node: str) -> None:
        self._path = layout.run / f"{node}.overrides"

    def active(self) -> list[Override]:
        """Return the overrides, the oldest first."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=list[Override])
        except FileNotFoundError:
            return []

    def add(self, override: Override) -> None:
        """Apply an override to all later starts."""
        with locked(self._path):
            self._write([*self.active(), override])

    def remove(self, override: Override) -> None:
        """Undo `add`."""
        with locked(self._path):
            self._write([other for other in self.active() if other != override])

    def clear(self) -> None:
        """Remove all overrides."""
        self._path.unlink(missing_ok=True)

    def combined_with(self, newest: Override) -> Override:
        """Return the sum of all overrides of a service. Where they conflict, the newer one wins."""
        program = None
        environment = dict[str, str]()
        for override in (*self.active(), newest):
            if override.service == newest.service:
                program = override.program or program
                environment |= override.environment or {}
        return Override(newest.service, program, environment or None)

    def _write(self, overrides: list[Override]) -> None:
        new = self._path.with_suffix(".overrides-new")
        new.write_bytes(msgspec.json.encode(overrides))
        new.rename(self._path)
