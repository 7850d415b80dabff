"""Compares /etc/pve at two times: what has changed, and which guests were lost by accident."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.pve.files import is_ticket_key
from pmxcfs.core.storage import schema
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, split
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import COROSYNC_CONF, is_recorded, is_temporary_file
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.archive_reader import PATH_BYTES_MAX
from pmxcfs.tools.offline.findings import ROWS_MAX
from pmxcfs.tools.offline.snapshots import private_connection


@dataclass(frozen=True)
class Contents:
    """/etc/pve at one time: the content of each file, and the inode of each directory."""

    files: Mapping[bytes, bytes]
    directories: Mapping[bytes, int]

    @cached_property
    def guests(self) -> dict[int, bytes]:
        """The path of each guest's configuration."""
        return {guest.vmid: path for path in self.files if (guest := parse_guest_path(path))}

    @cached_property
    def empty_guests(self) -> set[int]:
        """The guests whose configuration is blank, as after ``sed ... FILE >FILE``."""
        return {vmid for vmid, path in self.guests.items() if not self.files[path].strip()}


def read_contents(copy: Path) -> Contents:
    """Read a private copy of a database, without the slow checks; or raise StorageError.

    Paths of more than ``PATH_BYTES_MAX`` are left out. No guest has one.
    """
    children = defaultdict(list)
    with private_connection(copy) as connection:
        if faults := schema.schema_faults(connection):
            raise StorageError(faults[0])
        rows = connection.execute(f"{schema.SELECT} LIMIT {ROWS_MAX}")
        for inode, parent, _version, _writer, _mtime, kind, name, content in rows:
            if inode != ROOT_INODE and name:
                children[parent].append((inode, kind, name, content or b""))
    files = {}
    directories = {}
    waiting = [(ROOT_INODE, b"")]
    while waiting:
        parent, prefix = waiting.pop()
        for inode, kind, name, content in children.pop(parent, ()):
            if len(prefix) + len(name) > PATH_BYTES_MAX:
                continue
            if kind == EntryType.DIRECTORY:
                directories[prefix + name] = inode
                waiting.append((inode, prefix + name + b"/"))
            else:
                files[prefix + name] = content
    return Contents(files, directories)


def entries_by_path(
    tree: Tree, top: bytes = b"", *, skips_long_paths: bool = False
) -> dict[bytes, Entry]:
    """Return the entries at and below a path, sorted, and each directory before its content.

    Raises:
        StorageError: a path is longer than ``PATH_BYTES_MAX``. Without this limit, the paths of
            nested directories would need quadratic time and memory.
    """
    entries = {}
    first = tree.find(top)
    waiting = [] if first is None else [(top, first)]
    while waiting:
        path, entry = waiting.pop()
        if len(path) <= PATH_BYTES_MAX:
            entries[path] = entry
            prefix = path + b"/" if path else b""
            children = tree.children(entry.inode) if entry.is_directory else ()
            waiting += sorted(((prefix + each.name, each) for each in children), reverse=True)
        elif not skips_long_paths:
            raise StorageError(
                f"a path that begins with '{printable(path[:60])}' is longer than "
                f"{PATH_BYTES_MAX} bytes, which is the limit. Other files and directories can be "
                "extracted by their paths"
            )
    return entries


@dataclass(frozen=True, slots=True)
class Changes:
    """The guests, and the other files, that differ. Each is listed under what happened to it."""

    guests: dict[str, list[int]]
    files: dict[str, list[bytes]]


def changes_between(before: Contents, after: Contents) -> Changes:
    """Return what has changed, except for the files that Proxmox VE rewrites every day."""
    guests: dict[str, list[int]] = {"removed": [], "added": [], "moved": [], "changed": []}
    for vmid in sorted(before.guests | after.guests):
        old_path = before.guests.get(vmid)
        new_path = after.guests.get(vmid)
        if new_path is None:
            guests["removed"].append(vmid)
        elif old_path is None:
            guests["added"].append(vmid)
        else:
            if old_path != new_path:
                guests["moved"].append(vmid)
            if before.files[old_path] != after.files[new_path]:
                guests["changed"].append(vmid)

    files: dict[str, list[bytes]] = {"removed": [], "added": [], "changed": []}
    for path in sorted({path for path, _ in before.files.items() ^ after.files.items()}):
        if parse_guest_path(path) or _is_routine(path):
            continue
        if path not in after.files:
            files["removed"].append(path)
        elif path not in before.files:
            files["added"].append(path)
        else:
            files["changed"].append(path)
    return Changes(guests, files)


def _is_routine(path: bytes) -> bool:
    return is_ticket_key(path) or is_temporary_file(path) or not is_recorded(path)


def lost_guests(
    before: Contents, after: Contents, members: Collection[bytes], destroyed: Collection[int]
) -> list[int]:
    """Return the guests that have vanished in a way that looks like an accident.

    Proxmox VE never removes a guest's directory, nor empties its file. Who removes a single file
    usually means it.

    Args:
        members: this host, and the other nodes that its cluster has now.
        destroyed: the guests that a task of Proxmox VE has removed in between.
    """
    was_cluster = COROSYNC_CONF in before.files
    unexplained = []
    with_directory = []
    for vmid, path in sorted(before.guests.items()):
        if vmid in after.guests or vmid in destroyed:
            continue
        node = path.split(b"/")[1]
        if was_cluster and node not in members:  # a removed node was cleaned up
            continue
        unexplained.append(vmid)
        directory, _ = split(path)
        # A node creates its directories again when it starts. They then have other inodes.
        if after.directories.get(directory) != before.directories.get(directory):
            with_directory.append(vmid)
    if not after.guests and len(unexplained) > 1:
        return unexplained
    emptied = (after.empty_guests & before.guests.keys()) - before.empty_guests
    return sorted([*with_directory, *emptied])
