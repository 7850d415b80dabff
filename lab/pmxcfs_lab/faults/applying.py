"""Injects and heals faults, and checks the lab's health before and after doing so.

The active faults are recorded in a file, so that a later command can heal them.
"""

import json
from collections.abc import Sequence
from contextlib import suppress

from pmxcfs_lab.cluster.daemons import strictness_lapses
from pmxcfs_lab.cluster.status import EXITED
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.catalogue import from_json, to_json, to_words
from pmxcfs_lab.faults.fault import Fault
from pmxcfs_lab.lab import Lab


class Active:
    """Injects and heals the faults of a lab, and tracks which of them are active."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab

    def faults(self) -> list[Fault]:
        """Return the active faults, the oldest first."""
        try:
            return [
                from_json(value) for value in json.loads(self._lab.layout.active_faults.read_text())
            ]
        except FileNotFoundError:
            return []

    def lapses(self) -> list[str]:
        """Return a line for each partition, fault or strict node that is no longer in force."""
        lines = [
            f"network faults: {node} has lost its rules, as by a firewall reload"
            for node in self._lab.links().lapsed()
        ]
        for fault in self.faults():
            with suppress(LabError):  # the status shows a node that does not answer
                if reason := fault.lapse(self._lab):
                    lines.append(f"{to_words(fault)}: {reason}")
        return lines + strictness_lapses(self._lab.provider)

    def inject(self, fault: Fault) -> None:
        """Inject a fault.

        If no other fault is active, first wait until all nodes are quorate and in sync.

        Raises LabError if that wait times out, if the lab does not support the fault, or if a
        service exits on a node that the fault should not affect.
        """
        active = self.faults()
        reason = fault.available(self._lab)
        if reason is not None:
            raise LabError(f"The fault {fault.name} is not possible in this lab: {reason}")
        if not active:
            self._lab.wait()
        others = [
            name for name in self._lab.plan.names if name not in fault.touched(self._lab.plan)
        ]
        before = self._lab.quick_statuses(others)
        self._write([*active, fault])
        fault.inject(self._lab)
        for was, row in zip(before, self._lab.quick_statuses(others), strict=True):
            for service, word in row.services.items():
                if was.services[service] == "up" and (word == "down" or word.startswith(EXITED)):
                    raise LabError(
                        f"{service} on {row.name} has exited ({word}), "
                        f"although the fault {fault.name} should not affect that node."
                    )

    def heal(self, fault: Fault) -> None:
        """Heal a fault. If no other fault remains active, wait until all nodes are in sync.

        A fault with `heals_last` is refused, and stays in force, while a disk is stalled.
        """
        active = self.faults()
        if fault not in active:
            raise LabError(f'This fault is not active in lab "{self._lab.name}": {to_json(fault)}.')
        stalled = [name for name in self._lab.plan.names if self._lab.layout.is_stalled(name)]
        if fault.heals_last and stalled:
            raise LabError(
                f"Healing {fault.name} needs all nodes, but the disk of {stalled[0]} is stalled.",
                "Heal the disk first, or use `heal_all`.",
            )
        active.remove(fault)
        fault.heal(self._lab)
        self._write(active)
        if not active:
            self._lab.wait()

    def heal_all(self, *, waits: bool = True) -> list[Fault]:
        """Heal all faults, the newest first, and reconnect the network. Return the healed faults.

        Faults with `heals_last` follow the others. If `waits` is true and any fault was active,
        wait until all nodes are in sync.
        """
        healed = self.faults()[::-1]
        healed.sort(key=lambda fault: fault.heals_last)
        for fault in healed:
            fault.heal(self._lab)
        self._lab.heal()
        if healed:
            self._write([])
            if waits:
                self._lab.wait()
        return healed

    def _write(self, active: Sequence[Fault]) -> None:
        path = self._lab.layout.active_faults
        new = path.with_suffix(".new")
        new.write_text(json.dumps([to_json(fault) for fault in active]))
        new.rename(path)
