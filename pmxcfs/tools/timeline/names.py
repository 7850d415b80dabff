"""Parses the names of units on the command line: a VMID, ``file:entry``, a path or a directory."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from pmxcfs.core.history.db_reader import History
from pmxcfs.core.pve.entries import has_entries
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import is_recorded, is_temporary_file
from pmxcfs.tools.paths import expand, fixed_part, is_in_scope, is_named, tree_path, vmid_named


class Name(NamedTuple):
    """What one argument means.

    Attributes:
        scope: a path or a pattern; empty for everything, and for a guest that has only its VMID.
        vmid: the guest, if the argument is a VMID or the path of a guest's file.
        entry: the word after the file's name in ``file:entry``.
    """

    scope: bytes = b""
    vmid: int | None = None
    entry: bytes | None = None

    @property
    def is_everything(self) -> bool:
        """Whether it is the root of /etc/pve."""
        return not self.scope and self.vmid is None

    @property
    def has_keys(self) -> bool:
        """Whether ``--only`` can revert single keys of it."""
        syntax = kind_of(self.scope).syntax
        is_section = syntax is Syntax.SECTIONS and self.entry is not None
        return self.vmid is not None or syntax is Syntax.OPTIONS or is_section

    @property
    def argument(self) -> bytes:
        """The name as any command accepts it."""
        if self.vmid is not None:
            return b"%d" % self.vmid
        return self.scope if self.entry is None else b"%b:%b" % (self.scope, self.entry)

    def __str__(self) -> str:
        return f"guest {self.vmid}" if self.vmid else printable(self.argument) or "/etc/pve"

    def covers(self, path: bytes) -> bool:
        """Whether it selects a path. A directory selects no temporary files, and no locks."""
        if self.vmid is not None:
            return path.endswith(b"/%d.conf" % self.vmid) and parse_guest_path(path) is not None
        if is_named(path, self.scope):
            return True
        return is_in_scope(path, self.scope) and is_recorded(path) and not is_temporary_file(path)


def parse_names(words: Sequence[str], mountpoint: Path, history: History | None) -> list[Name]:
    """Parse arguments. Without any, the result is everything."""
    return [*dict.fromkeys(parse_name(word, mountpoint, history) for word in words or [""])]


def parse_name(word: str, mountpoint: Path, history: History | None) -> Name:
    """Parse an argument. A file that the history knows wins over a VMID or an entry.

    Raises:
        CommandError: it is a path outside the mount.
    """

    def is_known(scope: bytes) -> bool:
        return history is not None and history.has_path(scope)

    file, has_entry, entry = word.partition(":")
    if has_entry and entry and has_entries(path := tree_path(file, mountpoint, is_known)):
        return Name(path, entry=os.fsencode(entry))
    scope = tree_path(word, mountpoint, is_known)
    if guest := parse_guest_path(scope):
        return Name(scope, guest.vmid)
    if (vmid := vmid_named(os.fsencode(word))) and not is_known(scope):
        return Name(vmid=vmid)
    return Name(scope)


def recorded_paths(name: Name, history: History) -> list[bytes]:
    """Return the paths that a name means in the history: a VMID's files, or a pattern's matches."""
    if name.vmid is not None and not name.scope:
        return [*filter(name.covers, history.paths_ending_with(b"/%d.conf" % name.vmid))]
    fixed = fixed_part(name.scope)
    rows = [] if fixed == name.scope else history.revisions(fixed)
    return expand(name.scope, (path for row in rows for path in (row.path, row.target) if path))
