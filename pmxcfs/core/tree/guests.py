"""The list of guests (virtual machines and containers), with their nodes."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from pmxcfs.core.errors import StorageError
from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import ROOT_INODE, Entry
from pmxcfs.core.tree.tree import Tree

NODES_DIRECTORY = b"nodes"
BELOW_NODES: Final = b"nodes/"
"""The prefix of the path of every guest configuration."""

KIND_OF_DIRECTORY = {b"qemu-server": "qemu", b"lxc": "lxc", b"openvz": "openvz"}
"""The guest type for the name of each guest configuration directory."""

DIRECTORY_OF_KIND = {kind: directory for directory, kind in KIND_OF_DIRECTORY.items()}

_VMID_MAX: Final = 2**32 - 1
_NODE_NAME = re.compile(rb"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?")
_CONFIG_NAME = re.compile(rb"([1-9][0-9]{0,9})\.conf")


@value(slots=True, unsafe_hash=True)
class GuestPath:
    """The parts of a guest configuration's path: VMID, node and guest type."""

    vmid: Final[int]
    node: Final[str]
    kind: Final[str]

    def __init__(self, vmid: int, node: str, kind: str) -> None:
        self.vmid = vmid
        self.node = node
        self.kind = kind


@value(slots=True, unsafe_hash=True)
class Guest:
    """A guest in the guest list.

    ``version`` comes from a counter that all guests share. A guest gets the next value each time it
    is added or updated.
    """

    vmid: Final[int]
    node: Final[str]
    kind: Final[str]
    version: Final[int]

    def __init__(self, vmid: int, node: str, kind: str, version: int) -> None:
        self.vmid = vmid
        self.node = node
        self.kind = kind
        self.version = version

    def line(self) -> str:
        """Return its line in ``.vmlist``."""
        return (
            f'"{self.vmid}": {{ "node": "{self.node}", "type": "{self.kind}", '
            f'"version": {self.version} }}'
        )


def parse_guest_path(path: bytes) -> GuestPath | None:
    """Parse the path of a guest's configuration; None for any other path.

    The form is exactly ``nodes/NODE/qemu-server|lxc|openvz/VMID.conf``.

    Source: docs/formats.md, "Guest list".
    """
    if not path.startswith(BELOW_NODES):
        return None  # the usual case
    parts = path.split(b"/")
    if len(parts) != 4:
        return None
    _, node, directory, name = parts
    kind = KIND_OF_DIRECTORY.get(directory)
    vmid = _parse_vmid(name)
    if kind is None or vmid is None or not _NODE_NAME.fullmatch(node):
        return None
    return GuestPath(vmid, node.decode(), kind)


def is_guest_directory(path: bytes) -> bool:
    """Whether this is a guest configuration directory: ``nodes/NODE/qemu-server|lxc|openvz``."""
    if not path.startswith(BELOW_NODES):
        return False
    parts = path.split(b"/")
    return (
        len(parts) == 3 and parts[2] in KIND_OF_DIRECTORY and bool(_NODE_NAME.fullmatch(parts[1]))
    )


class GuestList:
    """The registered guests by VMID.

    Attributes:
        version: counts registrations, removals and rebuilds in this process.
        text: the content of ``.vmlist``, cached by ``virtual_files`` until the next change.

    Source: docs/formats.md, "Guest list".
    """

    def __init__(self) -> None:
        self.version = 0
        self.text: bytes | None = None
        self._guests: dict[int, Guest] = {}
        self._lines: dict[int, str] = {}  # empty until they are first needed
        self._registrations = 0

    def __len__(self) -> int:
        """Return the number of guests."""
        return len(self._guests)

    def __iter__(self) -> Iterator[Guest]:
        """Yield every guest, in no particular order."""
        return iter(self._guests.values())

    def excerpt(self, paths: Iterable[bytes]) -> "GuestList":
        """Return a separate list with only those guests whose VMIDs these paths name."""
        other = GuestList()
        for path in paths:
            named = parse_guest_path(path)
            if named is not None and named.vmid in self._guests:
                other._guests[named.vmid] = self._guests[named.vmid]
        return other

    def get(self, vmid: int) -> Guest | None:
        """Return the guest with this VMID."""
        return self._guests.get(vmid)

    def lines(self) -> list[str]:
        """Return each guest's line in ``.vmlist``. Only the first call has to format them all."""
        if not self._lines:
            self._lines = {vmid: guest.line() for vmid, guest in self._guests.items()}
        return list(self._lines.values())

    def conflicts_with(self, path: GuestPath) -> bool:
        """Whether the VMID is taken by a guest on another node or of another type."""
        guest = self._guests.get(path.vmid)
        return guest is not None and (guest.node, guest.kind) != (path.node, path.kind)

    def register(self, path: GuestPath) -> None:
        """Add a guest to the list, or replace the one with the same VMID."""
        self.version += 1
        self._enter(path)

    def unregister(self, vmid: int) -> None:
        """Remove the guest with this VMID, if any, regardless of its node and type."""
        self.version += 1
        self.text = None
        self._guests.pop(vmid, None)
        self._lines.pop(vmid, None)

    def rebuild(self, tree: Tree) -> None:
        """Rebuild the guest list from the configuration files in the tree.

        Raises:
            StorageError: there is a file where a guest configuration directory should be, or two
                configurations have the same VMID. After the latter error, the list still has every
                VMID, with the first configuration found.
        """
        had_guests = bool(self._guests)
        self._guests = {}
        self._lines = {}
        self.text = None
        nodes = tree.child(ROOT_INODE, NODES_DIRECTORY)
        if nodes is None or not nodes.is_directory:
            if had_guests:
                self.version += 1
            return
        self.version += 1
        twice = []
        for path in _guest_paths(tree, nodes):
            if path.vmid in self._guests:
                twice.append(path.vmid)
            else:
                self._enter(path)
        if twice:
            raise StorageError(
                f"these VMIDs have more than one configuration file: {sorted(set(twice))}"
            )

    def _enter(self, path: GuestPath) -> None:
        self._registrations += 1
        self.text = None
        guest = Guest(path.vmid, path.node, path.kind, self._registrations)
        self._guests[path.vmid] = guest
        if self._lines:
            self._lines[path.vmid] = guest.line()


def _guest_paths(tree: Tree, nodes: Entry) -> Iterable[GuestPath]:
    for node in tree.children(nodes.inode):
        if not node.is_directory or not _NODE_NAME.fullmatch(node.name):
            continue
        name = node.name.decode()
        for directory, kind in KIND_OF_DIRECTORY.items():
            configs = tree.child(node.inode, directory)
            if configs is None:
                continue
            if not configs.is_directory:
                raise StorageError(f"{tree.path_of(configs.inode)!r} is not a directory")
            for config in tree.children(configs.inode):
                vmid = _parse_vmid(config.name)
                if vmid is not None and not config.is_directory:
                    yield GuestPath(vmid, name, kind)


def _parse_vmid(name: bytes) -> int | None:
    match = _CONFIG_NAME.fullmatch(name)
    if match is None:
        return None
    vmid = int(match[1])
    return vmid if vmid <= _VMID_MAX else None
