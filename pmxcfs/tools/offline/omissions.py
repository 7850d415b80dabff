"""Notes what else a backup contains, to say what its chosen part lacks.

An archive often has the tree twice, as files and as a database, and they differ.
"""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.terminal.output import path_argument, plural
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.paths import is_within
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.archive_reader import HOST_FILES, Kind, Member, join
from pmxcfs.tools.offline.catalog import MANIFEST, VOLUMES, VOLUMES_BYTES_MAX
from pmxcfs.tools.offline.contents import entries_by_path
from pmxcfs.tools.offline.guests import VIRTUAL_LINKS, vmid_in

Guests = Mapping[int, tuple[str, int]]
"""The node of each guest, and the checksum of its configuration."""

_KEPT_FILES_MAX = 64
_LISTED_MAX = 20
_KEPT = tuple(b"/" + name for name in (*HOST_FILES, b".vmlist"))
_FIRST_PART = re.compile(r"(^x|part|[-_.])(aa+|0+[01])$")


def is_inspected(path: bytes) -> bool:
    """Whether an ``Inventory`` looks at the content of the member with this path."""
    return bool(vmid_in(path.rpartition(b"/")[2])) or (b"/" + path).endswith(_KEPT)


class Inventory:
    """Collects facts from all members of a backup.

    Attributes:
        has_mountpoint: whether there is a directory etc/pve, even an empty one.
        has_manifest: whether it is an archive of ``pmxcfs-ctl backup``, or one that was unpacked.
        volumes: the list of volumes in such an archive, as JSON.
    """

    def __init__(self) -> None:
        self.has_mountpoint = False
        self.has_manifest = False
        self.volumes = b""
        self._checksums: dict[bytes, int] = {}
        self._contents: dict[bytes, bytes] = {}
        self._omitted: dict[bytes, int] = {}
        self._with_links: set[bytes] = set()

    def add(self, member: Member) -> None:
        """Look at a member, without consuming its content."""
        path, content = member.path, member.content
        folder, _, name = path.rpartition(b"/")
        self.has_mountpoint |= (b"/" + path).endswith(b"/etc/pve")
        self.has_manifest |= path == MANIFEST.encode()
        if content and path == VOLUMES.encode():
            self.volumes = content.peek(VOLUMES_BYTES_MAX)
        if member.omitted:
            self._omitted[path] = len(member.omitted)
        if member.kind is Kind.SYMBOLIC_LINK and name in VIRTUAL_LINKS:
            self._with_links.add(folder)
        if content and vmid_in(name):
            self._checksums[path] = crc32(content.peek(FILE_SIZE_BYTES_MAX))
        elif content and (b"/" + path).endswith(_KEPT) and len(self._contents) < _KEPT_FILES_MAX:
            text = content.peek(FILE_SIZE_BYTES_MAX)
            if not content.is_cut_off:
                self._contents[path] = text

    def host_files(self, chosen: bytes) -> dict[bytes, bytes]:
        """Return the ``HOST_FILES`` that are nearest to a candidate, unless they are ambiguous."""
        files = {}
        for name in HOST_FILES:
            by_depth: dict[int, set[bytes]] = {}
            for path, content in self._contents.items():
                if path.endswith(name):
                    common = os.path.commonpath([path, chosen])
                    by_depth.setdefault(len(common), set()).add(content)
            if by_depth and len(nearest := by_depth[max(by_depth)]) == 1:
                files[name] = nearest.pop()
        return files

    def guests_below(self, root: bytes) -> Guests:
        """Return the guests of a copy of files."""
        return {
            guest.vmid: (guest.node, checksum)
            for path, checksum in self._checksums.items()
            if is_within(path, root) and (guest := parse_guest_path(path[len(root) :].lstrip(b"/")))
        }

    def incremental(self, folder: bytes) -> Iterator[str]:
        """Yield a warning if an incremental archive lacks files in or below a directory."""
        if count := sum(n for path, n in self._omitted.items() if is_within(path, folder)):
            yield (
                f"the archive is incremental, and lacks {plural(count, 'unchanged file')}, so "
                "guests may be missing. Unpack the full archive and each later one with tar -xGf, "
                "and pass that directory"
            )

    def gaps_of_copy(self, root: bytes, tree: Tree) -> Iterator[str]:
        """Yield the signs that a copy of files is not all of /etc/pve."""
        yield from self.incremental(root)
        if root in self._with_links and tree.find(b"nodes") is None:
            yield (
                "the copy contains the symbolic links of /etc/pve, but not the directory nodes, "
                "which holds all guests"
            )
        with suppress(ValueError, LookupError, TypeError, RecursionError, OverflowError):
            listed = {*map(int, json.loads(self._contents[join(root, b".vmlist")])["ids"])}
            if missing := listed - guests_in(tree).keys():
                yield f"the copy lacks {_named(missing)}, although its own .vmlist lists them"


def guests_in(tree: Tree) -> Guests:
    """Return the guests of a tree."""
    return {
        guest.vmid: (guest.node, crc32(entry.data))
        for path, entry in entries_by_path(tree, b"nodes", skips_long_paths=True).items()
        if (guest := parse_guest_path(path))
    }


def difference(used: Guests, other: Guests, name: Path) -> Iterator[str]:
    """Yield a warning if another part of the backup has guests that the used one lacks."""
    missing = other.keys() - used.keys()
    changed = [vmid for vmid in other if used.get(vmid, other[vmid]) != other[vmid]]
    parts = []
    if missing:
        parts.append(f"{_named(missing)} that the selected backup lacks")
    if changed:
        parts.append(f"a different configuration or node for {_named(changed)}")
    if parts:
        yield (
            f"{path_argument(name)} has {', and '.join(parts)}. To use that backup instead, pass "
            "that path"
        )


def split_hint(source: Path) -> str:
    """Return what to do with a cut-off file that is named like the first part of ``split``."""
    if not (part := _FIRST_PART.search(source.name)):
        return ""
    prefix = path_argument(source.parent / source.name[: part.start(2)])
    return (
        "Its name suggests that it is the first part of a split file. Join all parts: cat "
        f"{prefix}* >joined"
    )


def _named(vmids: Iterable[int]) -> str:
    numbers = [*map(str, sorted(vmids))]
    return f"{plural(len(numbers), 'guest')} ({abbreviate_names(numbers, _LISTED_MAX)})"
