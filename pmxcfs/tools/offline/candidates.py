"""Searches a backup for *candidates*: databases, SQL dumps, and copies of the files of /etc/pve.

A path can continue into an archive, as in ``host.tar/etc/pve``, to choose a candidate.
"""

import io
import os
import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from enum import StrEnum
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.wal import is_log
from pmxcfs.core.terminal.output import notes, path_argument, printable
from pmxcfs.core.tree.paths import is_within
from pmxcfs.tools.offline import guests, loose_files, omissions, sql_dump
from pmxcfs.tools.offline.archive_reader import (
    HOST_FILES,
    MIB,
    Kind,
    Member,
    Stream,
    Walk,
    is_cpio,
    is_packed,
    join,
)
from pmxcfs.tools.offline.links import SymbolicLinks
from pmxcfs.tools.offline.page_recovery import MAGIC, SAMPLE_BYTES, has_rows
from pmxcfs.tools.offline.snapshots import LOGS_AND_INDEX

FORMS = "a config.db, an SQL dump or the files of /etc/pve"
UNKNOWN_FORM = (
    "If it is encrypted, a disk image, or an archive such as 7z, decrypt, mount or unpack it first"
)
_EMPTY_MOUNT = (
    "Its etc/pve is empty, because /etc/pve is a mount point: --one-file-system skips it, and it "
    "is empty on a host's disk. The files are stored in var/lib/pve-cluster/config.db"
)
_LISTED_MAX = 50
HEAD_BYTES = 4096
_PAGE_BYTES_MAX = 65536
_SLOW_BYTES = 100 * MIB

_UNKNOWN_BYTES_MAX = 32 * MIB
"""A larger file without an SQLite header is only searched for rows if its beginning has some."""

# A rollback journal can name another file, which SQLite then deletes. The daemons never leave one.
LOG_SUFFIXES = [each.encode() for each in LOGS_AND_INDEX if each not in ("-shm", "-journal")]

_PACKED_SUFFIXES = re.compile(rb"(?:\.(?:gz|bz2|xz|lzma|zstd?|lz4|lzo))+$")
_UNRELATED_ARCHIVE = re.compile(
    rb"(?:^|/)(?:usr/(?:share|lib)/|lib/(?:modules|firmware)/|boot/|var/(?:cache|log)/"
    rb"|template/(?:cache|iso)/|vzdump-(?:lxc|qemu)-)"
)
"""The packed files of a host that are not searched, unless the path names them."""

IN_STATE_DIRECTORY = re.compile(rb"pve-cluster[^/]*/config\.db$")

_IN_FILE_COPY = re.compile(
    rb"(?:^|/)(?:nodes/[^/]+/(?:qemu-server|lxc|openvz)(?:/|$)"
    rb"|(?:(?:local/)?(?:qemu-server|lxc|openvz)/[0-9]+\.conf"
    rb"|storage\.cfg|datacenter\.cfg|pve-root-ca\.pem|\.vmlist|\.members)$)"
    rb"|(?:(?<=^etc/pve)|(?<=/etc/pve))/"
)
"""Matches in a path where the directory ends that is a copy of /etc/pve."""

_IN_WHOLE_COPY = re.compile(rb"(?:^|/)(?:nodes/[^/]+(?:/|$)|\.vmlist$)")
_IS_METADATA = re.compile(rb"(?:^|/)(?:\.git/|\._|\.DS_Store$)")
_IN_GUEST_DIRECTORY = re.compile(rb"(?:^|/)(?:qemu-server|lxc|openvz)/[0-9]+\.conf[^/]*$")


class Form(StrEnum):
    """What a candidate is."""

    DATABASE = "database"
    DUMP = "SQL dump"
    FILES = "files of /etc/pve"


def may_be_taken_for_backup(path: bytes, content: bytes) -> bool:
    """Whether a further member would affect which database or key is read from an archive.

    This must also hold for earlier releases, so never narrow it.
    """
    stream = Stream(Walk(), b"", io.BytesIO(content).read)
    is_like_host_file = path not in HOST_FILES and path.endswith(HOST_FILES)
    return bool(
        is_like_host_file
        or _IN_FILE_COPY.search(path)
        or form_of(stream, path.rpartition(b"/")[2])
        or is_packed(stream)
        or is_cpio(stream)
    )


def form_of(content: Stream, name: bytes | None) -> Form | None:
    """Recognise a database or a dump. One with a ``name`` must also look like ours.

    That is for the members of an archive or directory, where other programs have theirs.
    """
    head = content.peek(HEAD_BYTES)
    if head.startswith(MAGIC):
        head = content.peek(_PAGE_BYTES_MAX)
        # Until the first checkpoint, the table of a C daemon's database is only in its log.
        is_ours = (
            sql_dump.has_tree_table(head) if b"CREATE " in head else b"config" in (name or b"")
        )
        return Form.DATABASE if name is None or is_ours else None
    if sql_dump.is_dump(head):
        return Form.DUMP if name is None or sql_dump.has_tree_table(head) else None
    return Form.DATABASE if name is not None and plain_name(name) == b"config.db" else None


def plain_name(path: bytes) -> bytes:
    """Return a file's name without the suffixes of compression."""
    return _PACKED_SUFFIXES.sub(b"", path[-300:].rpartition(b"/")[2])


class Survey:
    """The result of the first walk: what a backup contains at or below the path ``inner``.

    Attributes:
        plain: the candidates that are files of this host, and not packed.
        database_files: each database and each possible log, and whether it is a write-ahead log.
        links: the file to which each hard or symbolic link leads, if the backup has it.
        guest_files: the files that are named like the configuration of a guest.
        places: if the chosen files have a layout of their own, where each belongs in /etc/pve.
        unplaced: the files of such a layout that were not recognised.
    """

    def __init__(self, source: Path, shown: Path, inner: bytes) -> None:
        self.source = source
        self.plain: set[bytes] = set()
        self.database_files: dict[bytes, bool] = {}
        self.links: dict[bytes, bytes] = {}
        self.guest_files: list[bytes] = []
        self.candidates: dict[bytes, Form] = {}
        self.inventory = omissions.Inventory()
        self.places: dict[bytes, bytes] = {}
        self.unplaced: list[bytes] = []
        self._files: list[bytes] = []
        self._loose_guests: dict[bytes, bytes] = {}
        self._has_whole_copy = False
        self._shown = shown
        self._inner = inner
        self._forms: dict[bytes, Form] = {}
        self._roots: set[bytes] = set()
        if source.stat().st_size > _SLOW_BYTES and sys.stderr.isatty():
            notes.print(f"reading {shown} ...")
        walk = Walk(unpacks=self._unpacks)
        symbolic_links = SymbolicLinks()
        for member in walk.members(source):
            self._add(member)
            self.inventory.add(member)
            symbolic_links.add(member)
        for path, target in symbolic_links.to_files():
            # Another name for a backup, such as "latest", is no further candidate.
            self._add_link(path, target, is_candidate=bool(IN_STATE_DIRECTORY.search(path)))
        self._inspect_linked_files()
        self._damage = [
            f"{printable(bytes(self.name_of(path)))} cannot be read: {error}"
            for path, error in walk.damage.items()
        ]

    def name_of(self, path: bytes) -> Path:
        """Return the argument with which an operator selects a member."""
        return self._shown / os.fsdecode(path)

    def origin_of(self, path: bytes) -> bytes:
        """Return the member that has a file's content."""
        return self.links.get(path, path)

    def links_by_origin(self, is_wanted: Callable[[bytes], bool]) -> dict[bytes, list[bytes]]:
        """Return the paths of some links, by the member that has their content."""
        paths: dict[bytes, list[bytes]] = {}
        for path in filter(is_wanted, self.links):
            paths.setdefault(self.links[path], []).append(path)
        return paths

    def choose(self, *, prefers_files: bool) -> tuple[bytes, Form]:
        """Return the candidate to use; raise StorageError if there is no obvious one."""
        forms = dict.fromkeys(filter(self._is_outermost, self._roots), Form.FILES) | self._forms
        forms = {path: forms[path] for path in sorted(forms) if is_within(path, self._inner)}
        has_database = any(form is not Form.FILES for form in forms.values())
        if not (has_database or prefers_files or self._has_whole_copy) and self._place_files():
            return self._inner, Form.FILES
        if not forms and prefers_files and self.source.is_dir():
            return b"", Form.FILES
        if not forms:
            cause = _EMPTY_MOUNT if self.inventory.has_mountpoint else UNKNOWN_FORM
            if any(map(loose_files.may_be_guest, self._files)) and cause is UNKNOWN_FORM:
                cause = "Its files are named like guests, but have no guest's settings in UTF-8"
            hints = filter(None, [omissions.split_hint(self._shown)])
            raise StorageError(
                f"{self.name_of(self._inner)} does not contain {FORMS}"
                + (_lines([*self._damage, *hints]) if self._damage else f". {cause}")
            )
        self.candidates = forms
        chosen = _obvious(forms, prefers_files=prefers_files)
        others = [
            f"{path_argument(self.name_of(path))}  ({form})"
            for path, form in forms.items()
            if path != chosen
        ]
        if chosen is None:
            raise StorageError(
                f"{self.name_of(self._inner)} contains several backups. Pass one of these paths "
                f"instead:{_lines(others)}"
            )
        if chosen != self._inner:
            notes.print(f"using {path_argument(self.name_of(chosen))}  ({forms[chosen]})")
        if others:
            notes.print(f"To use another backup in it, pass its path:{_lines(others)}")
        if chosen and self._damage:
            notes.print(f"Not everything could be searched:{_lines(self._damage)}")
        return chosen, forms[chosen]

    def _place_files(self) -> bool:
        """Give each file its place, if they are not laid out as in /etc/pve."""
        roots = {root for root in self._roots if is_within(root, self._inner)}
        has_strays = any(not _IN_GUEST_DIRECTORY.search(path) for path in self._loose_guests)
        copies = loose_files.copies_by_place(self._files, self._loose_guests, roots)
        if not has_strays and not self._needs_placing(copies, roots):
            return False
        for place, paths in sorted(copies.items()):
            if len(paths) > 1 and not has_strays:
                return False  # each root is a backup of its own
            if len(paths) > 1:
                raise StorageError(
                    f"{self.name_of(self._inner)} contains several copies of {printable(place)}. "
                    "Pass one of them, or a directory that has only one:"
                    + _lines([path_argument(self.name_of(path)) for path in sorted(paths)])
                )
        self.places = {paths[0]: place for place, paths in copies.items()}
        self.unplaced = sorted({*self._files} - self.places.keys() - self._loose_guests.keys())
        return bool(self.places)

    def _needs_placing(self, copies: Mapping[bytes, Sequence[bytes]], roots: set[bytes]) -> bool:
        """Whether files that include no stray guest are something else than a part of /etc/pve."""
        if not roots:
            is_setting = any(place.endswith((b".cfg", b".fw")) for place in copies)
            return is_setting and not self.inventory.has_mountpoint
        if len(roots) > 1:
            return True
        # Only what was copied from /etc/pve itself belongs there if we do not know it.
        (root,) = roots
        known = {path for paths in copies.values() for path in paths}
        has_unknown = any(is_within(path, root) and path not in known for path in self._files)
        return has_unknown and bool(self._loose_guests) and not _is_named(root, b"pve")

    def _unpacks(self, path: bytes) -> bool:
        return is_within(self._inner, path) or (
            is_within(path, self._inner) and not _UNRELATED_ARCHIVE.search(path, len(self._inner))
        )

    def _add(self, member: Member) -> None:
        path, content = member.path, member.content
        name = path.rpartition(b"/")[2]
        if root := _IN_FILE_COPY.search(path):
            self._roots.add(path[: root.start()])
        is_file = member.kind in (Kind.FILE, Kind.HARD_LINK, Kind.SYMBOLIC_LINK)
        if is_file and guests.vmid_in(name) and is_within(path, self._inner):
            self.guest_files.append(path)
        if is_within(path, self._inner):
            self._add_loose(member)
        if member.kind is Kind.HARD_LINK and member.target != path:
            self._add_link(path, member.target, is_candidate=True)
        if content is None:
            return
        form = form_of(content, None if path == self._inner else name)
        if form is None and path == self._inner and self._may_be_damaged_database(content):
            form = Form.DATABASE
        if form is not None:
            self._forms[path] = form
            if not content.is_unpacked:
                self.plain.add(path)
        head = content.peek(len(MAGIC))
        if form or head == MAGIC or is_log(head) or any(suffix in name for suffix in LOG_SUFFIXES):
            self.database_files[path] = is_log(head)

    def _add_loose(self, member: Member) -> None:
        path, content = member.path, member.content
        self._has_whole_copy |= bool(_IN_WHOLE_COPY.search(path, len(self._inner)))
        if self._has_whole_copy or member.kind is Kind.DIRECTORY or _IS_METADATA.search(path):
            return
        self._files.append(path)
        if content and loose_files.may_be_guest(path):
            place = loose_files.place_of_guest(path, content.peek(_PAGE_BYTES_MAX))
            self._loose_guests |= {path: place} if place else {}

    def _add_link(self, path: bytes, target: bytes, *, is_candidate: bool) -> None:
        origin = self.links[path] = self.origin_of(target)
        if is_candidate and origin in self._forms:
            self._forms[path] = self._forms[origin]
        if origin in self.database_files:
            self.database_files[path] = self.database_files[origin]

    def _inspect_linked_files(self) -> None:
        """Show the inventory the content of the links that it needs, such as corosync's key."""
        wanted = self.links_by_origin(omissions.is_inspected)
        if wanted:
            for member in walk_to_files(wanted).members(self.source):
                for path in wanted.get(member.path, ()):
                    self.inventory.add(replace(member, path=path))

    def _may_be_damaged_database(self, content: Stream) -> bool:
        is_small = not content.is_unpacked and self.source.stat().st_size <= _UNKNOWN_BYTES_MAX
        return is_small or has_rows(content.peek(SAMPLE_BYTES))

    def _is_outermost(self, root: bytes) -> bool:
        """Whether a directory is no part of another copy of files, as ``nodes/NODE`` would be."""
        if root == self._inner or _is_named(root, b"etc/pve"):
            return True
        parents = (root[: slash.start()] for slash in re.finditer(b"^|/", root))
        return not any(each in self._roots and is_within(each, self._inner) for each in parents)


def _obvious(forms: dict[bytes, Form], *, prefers_files: bool) -> bytes | None:
    """Return the only candidate, or the one that the host was using when it was backed up."""
    copies = [path for path, form in forms.items() if form is Form.FILES]
    databases = [path for path, form in forms.items() if form is not Form.FILES]
    if copies and (prefers_files or not databases):
        best = [path for path in copies if _is_named(path, b"etc/pve")] or copies
        return best[0] if len(best) == 1 else None
    if len(forms) == 1:
        return databases[0]
    named = [path for path in databases if plain_name(path) == b"config.db"]
    in_use = [path for path in named if _is_named(path.rpartition(b"/")[0], b"pve-cluster")]
    if len(in_use) == 1:
        return in_use[0]
    if len(named) != 1:
        return None
    # A state directory under another name: the rest are older copies, as the daemon and
    # Proxmox VE keep them there.
    folder = named[0].rpartition(b"/")[0]
    older = (join(folder, b"config.db"), join(folder, b"backup/config-"))
    return named[0] if all(path.startswith(older) for path in databases) else None


def _is_named(path: bytes, ending: bytes) -> bool:
    return (b"/" + path).endswith(b"/" + ending)


def _lines(items: list[str]) -> str:
    more = [f"and {len(items) - _LISTED_MAX} more"] if len(items) > _LISTED_MAX else []
    return "".join(f"\n  {item}" for item in (*items[:_LISTED_MAX], *more))


def walk_to(paths: Collection[bytes]) -> Walk:
    """Return a walk that unpacks some members, and the archives that contain them."""
    ways = _ways_to(paths)
    return Walk(unpacks=ways.__contains__, visits=ways.__contains__)


def walk_to_files(files: Collection[bytes], directory: bytes | None = None) -> Walk:
    """Return a walk that yields some members as they are, and also all of a directory."""
    folders = [path.rpartition(b"/")[0] for path in files]
    ways = _ways_to(folders if directory is None else [*folders, directory])

    def visits(path: bytes) -> bool:
        is_in_directory = directory is not None and is_within(path, directory)
        return is_in_directory or path in ways or path in files

    return Walk(unpacks=ways.__contains__, visits=visits)


def _ways_to(paths: Collection[bytes]) -> set[bytes]:
    """Return these paths, and all their parents."""
    return {path[: slash.start()] for path in paths for slash in re.finditer(b"^|/|$", path)}
