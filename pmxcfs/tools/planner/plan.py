"""A plan: changes to /etc/pve, and the decisions that explain them. This module is pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.pve.files import Role, kind_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import CLUSTER_ID, COROSYNC_CONF, MERGED_TREES, is_temporary_file
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind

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

    def after(self, changes: Iterable["FileChange"]) -> "Snapshot":
        """Return the files and directories as they are after these changes."""
        files = dict(self.files)
        directories = set(self.directories)
        for change in changes:
            files.pop(change.source or change.path, None)
            directories.discard(change.path)
            if change.after is DIRECTORY:
                directories.add(change.path)
            elif change.after is not None:
                files[change.path] = change.after
        return Snapshot(files, frozenset(directories | parents_of([*files, *directories])))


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


class Outcome(NamedTuple):
    """What a planner has decided about one file. Without a ``content``, the file stays."""

    content: bytes | None
    decisions: Sequence[Decision]


class NextStep(NamedTuple):
    """A command that would do more for one unit.

    Attributes:
        options: those with which ``restore`` is to be repeated for the unit, or those of the undo.
        undo_before: for an ``undo`` instead, the revision numbers that all give the wanted state.
        action: the group of changes that this undo reverts. Others may have been deliberate.
        sensitive_file: the file of a unit that only returns by name.
    """

    subject: int | bytes | EntryName
    options: tuple[str, ...] = ()
    undo_before: range | None = None
    action: int | None = None
    sensitive_file: bytes = b""


@dataclass(slots=True)
class Replacement:
    """The database and the corosync files that a host gets while its services are stopped.

    Attributes:
        tree: the new database, before the plan's changes. Without one, the host rejoins.
        conf: the host's corosync.conf. Without one, the host is standalone.
        key: corosync's key. Without one, the present key stays.
        steps: the actions, and the changes of the tree, that the plan shows.
        own_guests: the guests that belong to the host afterwards. No other may be running.
        at_risk: those of them that must not be running either, each with the reason.
        has_joined: an interrupted run has done all but the reload of corosync.
        is_revert: the host gets exactly these files, with which it may lack a key or quorum.
    """

    tree: Tree | None
    conf: bytes = b""
    key: bytes = b""
    steps: list[Decision | FileChange] = field(default_factory=list)
    own_guests: set[int] = field(default_factory=set)
    at_risk: dict[int, Decision] = field(default_factory=dict)
    has_joined: bool = False
    is_revert: bool = False


@dataclass(slots=True)
class Plan:
    """Changes in their order, and the decisions about them and about what stays.

    Attributes:
        replacement: with one, the changes are made to its tree instead of the mount.
    """

    changes: list[FileChange] = field(default_factory=list)
    decisions: list[Decision] = field(default_factory=list)
    replacement: Replacement | None = None
    next_steps: list[NextStep] = field(default_factory=list)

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


def places_of(files: Files) -> dict[int, bytes]:
    """Return the path of each guest."""
    return {guest.vmid: path for path in sorted(files) if (guest := parse_guest_path(path))}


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
