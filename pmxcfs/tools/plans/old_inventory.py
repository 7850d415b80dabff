"""Answers questions about volumes from the storages' listings, which it requests only when needed.

A listing can disprove a configuration, but never prove it: Proxmox VE reuses the names of volumes.
"""

from collections import defaultdict
from collections.abc import Mapping
from functools import cached_property

from pmxcfs.pve import references, storages
from pmxcfs.pve.answers import Volume
from pmxcfs.pve.files import STORAGES
from pmxcfs.pve.guest_config import blocks_of, volume_name, volumes_in
from pmxcfs.pve.sections import Section, seen_by_proxmox
from pmxcfs.tools.plans.evidence import Observed
from pmxcfs.tools.plans.plan import Files, places_of


class Inventory:
    """The volumes on the storages that the present storage.cfg defines."""

    def __init__(self, present: Files, observed: Observed) -> None:
        self._present = present
        self._observed = observed
        self._storages = seen_by_proxmox(present.get(STORAGES, b""))
        self._storages.setdefault(b"local", Section(b"", b"dir", b"local"))  # Proxmox VE adds it
        self._listings: dict[tuple[str, bytes], dict[str, tuple[str, Volume]] | None] = {}

    def has(self, node: str, volume: str) -> bool | None:
        """Whether a volume exists; None if that is unknown."""
        listing = self._listing(node, _storage_of(volume))
        return None if listing is None else volume_name(volume) in listing

    def lacks(self, node: str, volume: str) -> bool:
        """Whether a volume is known not to exist, or has a storage that is not defined."""
        return _storage_of(volume) not in self._storages or self.has(node, volume) is False

    def size_bytes(self, node: str, volume: str) -> int:
        """Return a volume's size; 0 if it is unknown."""
        listing = self._listing(node, _storage_of(volume)) or {}
        return listing.get(volume_name(volume), ("", Volume(0)))[1].size_bytes

    def on_node(self, node: str) -> Mapping[int, list[str]]:
        """Return the known volume IDs on all storages of a node, by the VMID that owns them."""
        found = defaultdict(list)
        for name in self._storages:
            for volume_id, volume in (self._listing(node, name) or {}).values():
                found[volume.vmid or 0].append(volume_id)
        return found

    def unnamed(self, node: str, vmid: int, text: bytes) -> list[str]:
        """Return a guest's volumes that neither this configuration nor another guest's names."""
        own = {volume_name(each) for each in self.on_node(node).get(vmid, [])}
        candidates = own - volumes_in(blocks_of(text))
        return sorted(each for each in candidates if not self.is_used_by_another(vmid, each))

    def is_used_by_another(self, vmid: int, volume: str) -> bool:
        """Whether the present file of another guest names a volume."""
        return bool(self._users.get(volume_name(volume), set()) - {vmid})

    @cached_property
    def _users(self) -> Mapping[str, set[int]]:
        users = defaultdict(set)
        for vmid, path in places_of(self._present).items():
            for volume in volumes_in(blocks_of(self._present[path])):
                users[volume].add(vmid)
        return users

    def _listing(self, node: str, name: bytes) -> Mapping[str, tuple[str, Volume]] | None:
        """Return a storage's volume IDs and volumes, by ``volume_name``."""
        storage = self._storages.get(name)
        if storage is None or references.is_disabled(storage) or not storages.holds_guests(storage):
            return None
        if not references.is_offered(self._storages, name, node.encode()):
            return None
        here = self._observed.node
        if references.is_shared(storage) and references.is_offered(
            self._storages, name, here.encode()
        ):
            node = here
        if (node, name) not in self._listings:
            volumes = self._observed.list_volumes(node, name)
            by_name = {volume_name(each[0]): each for each in (volumes or {}).items()}
            self._listings[node, name] = None if volumes is None else by_name
        return self._listings[node, name]


def _storage_of(volume: str) -> bytes:
    return volume.partition(":")[0].encode()
