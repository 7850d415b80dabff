"""What Proxmox VE answers about volumes and about the validity of files, as plain data."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple, Self


class Volume(NamedTuple):
    """A volume on a storage. A LUN or an ISO image has no VMID. The size is 0 if it is unknown.

    Attributes:
        abilities: what the storage's definition allows for a disk, such as ``format qcow2`` or
            ``snapshot``. A backup does not store them.
        is_unsupported: whether that definition does not allow the disk's format.
    """

    vmid: int | None
    size_bytes: int = 0
    abilities: frozenset[str] = frozenset()
    is_unsupported: bool = False


Listing = Mapping[str, Volume] | None
"""A storage's volumes by volume ID. None means unknown, which is never the same as empty."""

ListVolumes = Callable[[str, bytes], Listing]
"""Returns the listing of a storage, given the names of a node and of the storage."""


class StorageAnswer(NamedTuple):
    """What a node reports about one of its storages."""

    is_shared: bool
    volumes: Listing


NodeAnswer = Mapping[bytes, StorageAnswer]
"""The storages that are enabled on a node, by name."""


@dataclass(frozen=True, slots=True)
class RecordedVolumes:
    """The answers of several nodes, as a backup stores them. It is a ``ListVolumes``."""

    nodes: Mapping[str, NodeAnswer]

    def __call__(self, node: str, storage: bytes) -> Listing:
        """Return a node's listing. Any node can answer for a shared storage."""
        for name, storages in self.nodes.items():
            answer = storages.get(storage)
            if answer and answer.volumes is not None and (answer.is_shared or name == node):
                return answer.volumes
        return None

    def to_json(self) -> bytes:
        """Return the form that a backup stores."""
        nodes = {
            node: {name.decode(): _storage_as_json(each) for name, each in storages.items()}
            for node, storages in self.nodes.items()
        }
        return json.dumps(nodes, sort_keys=True).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        """Parse the result of ``to_json``; ValueError if it is malformed."""
        try:
            return cls({node: node_answer_of(each) for node, each in json.loads(text).items()})
        except (AttributeError, RecursionError) as error:
            raise ValueError("the list of volumes is malformed") from error


def node_answer_of(decoded: Any) -> NodeAnswer:  # noqa: ANN401 - any JSON
    """Convert a node's decoded JSON; ValueError if it is malformed."""
    try:
        return {
            name.encode(): StorageAnswer(bool(each["shared"]), _listing_of(each["volumes"]))
            for name, each in decoded.items()
        }
    except (AttributeError, LookupError, TypeError, OverflowError) as error:
        raise ValueError("the list of volumes is malformed") from error


def _listing_of(volumes: Mapping[str, Mapping[str, Any]] | None) -> Listing:
    if volumes is None:
        return None
    return {
        volume_id: Volume(
            int(each["vmid"]) if each["vmid"] else None,
            int(each["size"] or 0),
            frozenset(each.get("abilities", ())),
            bool(each.get("unsupported")),
        )
        for volume_id, each in volumes.items()
    }


def _storage_as_json(answer: StorageAnswer) -> dict[str, object]:
    if answer.volumes is None:
        return {"shared": answer.is_shared, "volumes": None}
    volumes = {
        volume_id: {"vmid": each.vmid, "size": each.size_bytes}
        for volume_id, each in answer.volumes.items()
    }
    return {"shared": answer.is_shared, "volumes": volumes}


class Dropped(StrEnum):
    """What Proxmox VE drops because of a line."""

    UNIT = "unit"
    """The parser fails on the file, or skips a whole section."""
    LINE = "line"
    """The line is ignored or its value is invalid, and the rest is used."""
    NOTHING = "nothing"
    """It is only a warning: the line is used, or is blank."""


class Complaint(NamedTuple):
    """A message of one of Proxmox's parsers.

    Attributes:
        line: counted from 1, or 0 if the complaint is about the whole file.
        reason: Proxmox's message, without the line's number and values. It contains no secret.
        is_about_section: whether ``line`` only locates a section, and may itself be valid.
    """

    line: int
    reason: str
    dropped: Dropped = Dropped.UNIT
    is_about_section: bool = False

    @property
    def is_error(self) -> bool:
        """Whether Proxmox VE does not use all that the file says. Otherwise it is a warning."""
        return self.dropped is not Dropped.NOTHING


Verdicts = Mapping[bytes, Sequence[Complaint]]
"""The complaints about each file. A file without errors is valid. A missing one was not checked."""
