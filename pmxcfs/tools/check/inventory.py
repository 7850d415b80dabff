"""Answers questions about volumes from the storages' listings, which it requests only when needed.

A volume is present, absent or unknown. A present one proves little: Proxmox VE reuses names.
"""

import re
from collections import defaultdict
from collections.abc import Container, Mapping

from pmxcfs.core.pve.answers import ListVolumes, Volume
from pmxcfs.core.pve.guest_config import volume_name


class Inventory:
    """The volumes on the storages, under the names that ``volume_name`` gives them.

    Args:
        list_volumes: asks Proxmox VE; None on a host without it.
        node: this host, which answers for a storage that no particular guest is asked about.
        recorded: answers from the list in a backup, if it has one.
    """

    def __init__(
        self,
        list_volumes: ListVolumes | None = None,
        node: str = "",
        recorded: ListVolumes | None = None,
    ) -> None:
        self.node = node
        self.has_proxmox = list_volumes is not None
        self.at_backup = Inventory(recorded) if recorded is not None else None
        self._list_volumes = list_volumes
        self._listings: dict[tuple[str, bytes], dict[str, Volume] | None] = {}
        self._by_owner: dict[tuple[str, bytes], dict[int | None, list[str]]] = {}

    def has(self, node: str, volume: str) -> bool | None:
        """Whether a volume exists; None if that is unknown, as for a device of the host."""
        listing = None if volume.startswith("/") else self.listing(node, storage_of(volume))
        return None if listing is None else volume_name(volume) in listing

    def volume(self, node: str, name: str) -> Volume:
        """Return what the storage says about a volume; no VMID and no size if it says nothing."""
        return (self.listing(node, storage_of(name)) or {}).get(volume_name(name), Volume(None, 0))

    def owned_by(self, node: str, storage: bytes, vmid: int) -> list[str]:
        """Return the volumes on a storage that are known to have this VMID."""
        if (node, storage) not in self._by_owner:
            by_owner = self._by_owner[node, storage] = defaultdict(list)
            for name, volume in (self.listing(node, storage) or {}).items():
                by_owner[volume.vmid].append(name)
        return self._by_owner[node, storage].get(vmid, [])

    def listing(self, node: str, storage: bytes) -> Mapping[str, Volume] | None:
        """Return a storage's volumes; None if they are unknown."""
        if (node, storage) not in self._listings:
            volumes = self._list_volumes(node, storage) if self._list_volumes else None
            by_name = {volume_name(name): each for name, each in (volumes or {}).items()}
            self._listings[node, storage] = None if volumes is None else by_name
        return self._listings[node, storage]


def storage_of(volume: str) -> bytes:
    """Return the storage in a volume ID."""
    return volume.partition(":")[0].encode()


def is_on_undefined_storage(volume: str, storages: Container[bytes]) -> bool:
    """Whether a name is a volume ID whose storage is neither one of these nor ``local``."""
    is_volume_id = re.match(r"[\w.-]+:", volume) is not None
    return is_volume_id and storage_of(volume) != b"local" and storage_of(volume) not in storages
