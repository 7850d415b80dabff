"""Relates SDN's subnets to their records in the built-in IPAM.

Without its record, a subnet hands out no address, and cannot be deleted.

Source: PVE::Network::SDN::Subnets and PVE::Network::SDN::Ipams::PVEPlugin.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from pmxcfs.core.pve.files import SDN_SUBNETS, SDN_ZONES
from pmxcfs.core.pve.sections import seen_by_proxmox

_STATE: Final = b"sdn/pve-ipam-state.json"
_EARLIER_STATE: Final = b"priv/ipam.db"
_BUILT_IN: Final = "pve"

_Files = Mapping[bytes, bytes]


class Subnet(NamedTuple):
    """A subnet whose zone has an IPAM. ``name`` is its entry, and ``gateway`` may be empty."""

    name: bytes
    ipam: str
    zone: str
    cidr: str
    gateway: str

    @property
    def is_built_in(self) -> bool:
        """Whether its record is in /etc/pve, and not on another server."""
        return self.ipam == _BUILT_IN


def state_path(files: _Files) -> bytes:
    """Return the file with the records. Before Proxmox VE 8.3, it was private."""
    return _EARLIER_STATE if _EARLIER_STATE in files and _STATE not in files else _STATE


def subnets_in(files: _Files) -> set[Subnet]:
    """Return the subnets that need a record."""
    zones = seen_by_proxmox(files.get(SDN_ZONES, b""))
    subnets = set()
    for name, section in seen_by_proxmox(files.get(SDN_SUBNETS, b"")).items():
        zone, _, network = name.partition(b"-")  # it is named ZONE-ADDRESS-MASK
        if zone in zones and (ipam := b"".join(zones[zone].values("ipam"))):
            words = (ipam, zone, network.replace(b"-", b"/"), b"".join(section.values("gateway")))
            subnets.add(Subnet(name, *(each.decode(errors="replace") for each in words)))
    return subnets


def unrecorded_subnets(files: _Files) -> set[Subnet]:
    """Return the subnets of the built-in IPAM that lack their record, or that of their gateway."""
    state = _parsed(files.get(state_path(files), b""))
    return {x for x in subnets_in(files) if x.is_built_in and not _is_recorded(x, state)}


def with_records(content: bytes, subnets: Iterable[Subnet]) -> bytes:
    """Return the state with the records that Proxmox VE makes for new subnets. All leases stay."""
    state = _parsed(content)
    if content.strip() and not state:  # it is damaged, and may still have leases
        return content
    try:
        for subnet in subnets:
            zone = state.setdefault("zones", {}).setdefault(subnet.zone, {})
            ips = zone.setdefault("subnets", {}).setdefault(subnet.cidr, {}).setdefault("ips", {})
            if subnet.gateway and subnet.gateway not in ips:
                for address in [each for each in ips if ips[each].get("gateway")]:
                    del ips[address]
                ips[subnet.gateway] = {"gateway": 1}
    except (AttributeError, TypeError):
        return content
    return json.dumps(state, separators=(",", ":")).encode()


def is_same_state(one: bytes, other: bytes) -> bool:
    """Whether two versions have the same records. Proxmox VE writes them in any order."""
    return _parsed(one) == _parsed(other)


def _parsed(content: bytes) -> dict[str, Any]:
    try:
        state = json.loads(content)
    except (ValueError, RecursionError):
        return {}
    return {"zones": {}} | state if isinstance(state, dict) else {}


def _is_recorded(subnet: Subnet, state: Mapping[str, Any]) -> bool:
    try:
        ips = state["zones"][subnet.zone]["subnets"][subnet.cidr]["ips"]
        return not subnet.gateway or bool(ips[subnet.gateway]["gateway"])
    except (LookupError, TypeError):
        return False
