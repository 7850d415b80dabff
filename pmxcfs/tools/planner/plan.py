"""A plan: changes to /etc/pve, and the decisions that explain them. This module is pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.pve.entries import entries_of, has_entries, meaning_of, outside_entries
from pmxcfs.core.pve.files import Role, Syntax, kind_of
from pmxcfs.core.pve.guests import guest_at
from pmxcfs.core.tree.paths import CLUSTER_ID, COROSYNC_CONF, MERGED_TREES, is_temporary_file
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Subject

Files = Mapping[bytes, bytes]
"""The content of each file, by its path."""


class _Directory(Enum):
    DIRECTORY = auto()


DIRECTORY: Final = _Directory.DIRECTORY

Content = bytes | _Directory | None
"""What is at a path: a file's content, a directory, or nothing."""


class Snapshot(NamedTuple):
    """The files and directories of /etc/pve, without locks and generated files."""

    files: Files
    directories: frozenset[bytes] = frozenset()

    def after(self, changes: Sequence["FileChange"]) -> "Snapshot":
        """Return the files and directories as they are after these changes."""
        files = files_after(self.files, changes)
        directories = set(self.directories)
        for change in changes:
            directories.discard(change.path)
            if change.after is DIRECTORY:
                directories.add(change.path)
        parents = {path.rpartition(b"/")[0] for path in (*files, *directories)} - {b""}
        return Snapshot(files, frozenset(directories | parents | parents_of(parents)))


class FileChange(NamedTuple):
    """Turns ``before`` into ``after`` at a path. A file that moves is still at ``source``."""

    path: bytes
    before: Content
    after: Content
    source: bytes | None = None
    shows_lines: bool = False
    """Whether the plan lists the edited lines. The edit must not add or remove any."""

    @property
    def texts(self) -> tuple[bytes, bytes]:
        """The content before and after; empty where there is no file."""
        before, after = (x if isinstance(x, bytes) else b"" for x in (self.before, self.after))
        return before, after


class Consent(NamedTuple):
    """The options with which a command would do more.

    Attributes:
        keys: those of ``--only``.
        undo_before: for an ``undo`` that a restore advises, its revision.
        topic: keeps commands apart that have the same options, so that whoever pastes the line for
            a lost user does not get an old key too.
        backup: another archive to restore from.
    """

    is_exact: bool = False
    is_forced: bool = False
    keys: tuple[str, ...] = ()
    undo_before: int = 0
    topic: bytes = b""
    backup: str = ""


class NextStep(NamedTuple):
    """A command that would do more, as the planner has confirmed: its options and arguments."""

    consent: Consent
    names: tuple[int | bytes | EntryName, ...]


@dataclass(slots=True)
class Replacement:
    """The database and the corosync files that a host gets while its services are stopped.

    Attributes:
        tree: the new database, before the plan's changes. Without one, the host rejoins.
        conf: the host's corosync.conf. Without one, the host is standalone.
        key: corosync's key. Without one, the present key stays.
        steps: the actions, and the changes of the tree, that the plan shows.
        differences: the files in which the new tree differs from the present one.
        own_guests: the guests that belong to the host afterwards. No other may be running.
        at_risk: those of them that must not be running either, each with the reason.
        has_joined: an interrupted run has done all but the reload of corosync.
        is_revert: the host gets exactly these files, with which it may lack a key or quorum.
    """

    tree: Tree | None
    conf: bytes = b""
    key: bytes = b""
    steps: list[Decision | FileChange] = field(default_factory=list)
    differences: list[FileChange] = field(default_factory=list)
    own_guests: set[int] = field(default_factory=set)
    at_risk: dict[int, Decision] = field(default_factory=dict)
    has_joined: bool = False
    is_revert: bool = False


@dataclass(slots=True)
class Plan:
    """Changes in their order, and the decisions about them and about what stays.

    Attributes:
        replacement: with one, the changes are made to its tree instead of the mount.
        withheld: for each unit that stays, the change of its text that was proposed.
    """

    changes: list[FileChange] = field(default_factory=list)
    decisions: list[Decision] = field(default_factory=list)
    replacement: Replacement | None = None
    next_steps: list[NextStep] = field(default_factory=list)
    withheld: dict[Subject, FileChange] = field(default_factory=dict)

    @property
    def steps(self) -> list[Decision | FileChange]:
        """What is done, as the operator sees it."""
        return self.replacement.steps if self.replacement else [*self.changes]

    @property
    def failures(self) -> list[Decision]:
        """What was requested and cannot be done."""
        return self.of_kind(Kind.IMPOSSIBLE)

    def of_kind(self, kind: Kind) -> list[Decision]:
        """Return the decisions of one kind."""
        return [each for each in self.decisions if each.kind is kind]


def is_restorable(path: bytes) -> bool:
    """Whether a file is compared with the backup's. The cluster's identity has its own rules."""
    is_aside = path in (CLUSTER_ID, COROSYNC_CONF, MERGED_TREES) or is_temporary_file(path)
    return not is_aside and kind_of(path).role is not Role.RUNTIME


def files_after(files: Files, changes: Iterable[FileChange]) -> Files:
    """Return the files as they are after these changes."""
    result = dict(files)
    for change in changes:
        result.pop(change.source or change.path, None)
        if isinstance(change.after, bytes):
            result[change.path] = change.after
    return result


def unit_at(path: bytes) -> int | bytes:
    """Return the unit that a whole file is: a guest's VMID, or else the path."""
    guest = guest_at(path)
    return guest.vmid if guest else path


def units_changed_by(change: FileChange) -> dict[int | bytes | EntryName, FileChange]:
    """Split a change by unit. Each part has the unit's own texts.

    A file with entries is a unit itself only if it differs outside its entries, or nowhere else.
    """
    path = change.path
    has_names = has_entries(path) and kind_of(path).syntax is not Syntax.CRON
    if change.source or not has_names or DIRECTORY in (change.before, change.after):
        return {unit_at(path): change}
    old, new = (entries_of(path, text) for text in change.texts)
    units: dict[int | bytes | EntryName, FileChange] = {
        EntryName(path, name): FileChange(path, old.get(name), new.get(name))
        for name in {**new, **old}
        if name not in old
        or name not in new
        or meaning_of(path, old[name]) != meaning_of(path, new[name])
    }
    before, after = (b"\n".join(outside_entries(path, text)) for text in change.texts)
    if before != after:
        units[path] = FileChange(path, before, after)
    return units or {path: change}


def places_of(files: Files) -> dict[int, bytes]:
    """Return the path of each guest."""
    return {guest.vmid: path for path in sorted(files) if (guest := guest_at(path))}


def members_of(files: Files) -> set[str]:
    """Return the nodes in a tree's corosync.conf. A standalone host has none."""
    return {host.name for host in settings_of(files.get(COROSYNC_CONF, b"")).hosts}


def node_of(guest: bytes) -> str:
    """Return the node in a guest's path."""
    return guest.split(b"/")[1].decode()


def on_node(guest: bytes, node: str) -> bytes:
    """Return the path that a guest would have on another node."""
    return b"nodes/%b/%b" % (node.encode(), guest.split(b"/", 2)[2])


def parents_of(paths: Iterable[bytes]) -> set[bytes]:
    """Return all directories above these paths."""
    return {path[: slash.start()] for path in paths for slash in re.finditer(rb"/", path)}
