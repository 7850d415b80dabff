"""Connects the result check to Proxmox VE, and asks each question once however often it plans."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial

from pmxcfs.core.options import MOUNTPOINT, host_name
from pmxcfs.core.pve.answers import Complaint, ListVolumes, Verdicts
from pmxcfs.core.pve.entries import Changes, entries_of, with_entries
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.plan import Files
from pmxcfs.tools.system.keys import public_key_in
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.parsers import ask_parsers
from pmxcfs.tools.system.perl import has_proxmox_modules
from pmxcfs.tools.system.remote_locks import OtherNodes
from pmxcfs.tools.system.volumes import VolumeLister


class CheckFacts:
    """An ``Ask`` for this host, which belongs to a cluster with these nodes.

    ``recorded`` is the list of volumes in the backup from which the plan takes its content.
    """

    def __init__(self, nodes: Iterable[str], recorded: ListVolumes | None = None) -> None:
        self._recorded = recorded
        self._nodes = {host_name(), *nodes}
        self._inventories: dict[bytes, Inventory] = {}
        self._verdicts: dict[tuple[bytes, bytes], Sequence[Complaint] | None] = {}
        self._public_key = cache(public_key_in)

    def __call__(self, present: Files, after: Files) -> Context:
        """Return the context for a plan. A storage that only the plan defines is asked too."""
        now, planned = (entries_of(STORAGES, x.get(STORAGES, b"")) for x in (present, after))
        return Context(
            self._inventory({**planned, **now}),
            read=partial(self._read, wants_errors=True),
            read_warnings=partial(self._read, wants_errors=False),
            planned=self._inventory(planned),
            inventory_of=lambda text: self._inventory(entries_of(STORAGES, text)),
            is_out_of_reach=cache(self._is_out_of_reach),
            public_key=self._public_key,
        )

    def _inventory(self, entries: Changes) -> Inventory:
        storages = with_entries(STORAGES, b"", entries)
        if storages not in self._inventories:
            lister = VolumeLister(host_name(), storages) if self._has_proxmox else None
            self._inventories[storages] = Inventory(lister, host_name(), self._recorded)
        return self._inventories[storages]

    @cached_property
    def _has_proxmox(self) -> bool:
        return has_proxmox_modules()

    def _is_out_of_reach(self, node: str) -> bool:
        """If the mount does not say who is online, no file can be written through it either."""
        with suppress(OSError):
            return self._has_proxmox and node != host_name() and self._others.is_out_of_reach(node)
        return False

    @cached_property
    def _others(self) -> OtherNodes:
        return OtherNodes(Mount(MOUNTPOINT))

    def _read(self, files: Files, *, wants_errors: bool) -> Verdicts:
        if new := {
            path: text for path, text in files.items() if (path, text) not in self._verdicts
        }:
            verdicts = ask_parsers(new, self._nodes)
            self._verdicts |= {(path, text): verdicts.get(path) for path, text in new.items()}
        known = ((path, self._verdicts[path, text]) for path, text in files.items())
        return {
            path: [each for each in complaints if each.is_error == wants_errors]
            for path, complaints in known
            if complaints is not None
        }
