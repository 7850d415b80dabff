"""Opens a backup in any form, as a database that the commands can read.

A first walk (see ``archives``) lists the *candidates*: databases, SQL dumps, and copies of the
files of /etc/pve. A second one copies the chosen candidate into a private directory, with its logs
under their usual names. A plain database stays where it is, since a daemon may be using it.

A path can continue into an archive, as in ``host.tar/etc/pve``, to choose a candidate.
"""

import io
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.options import resolve_link
from pmxcfs.core.pve.answers import RecordedVolumes
from pmxcfs.core.storage.wal import is_log, mark_in
from pmxcfs.core.terminal.output import notes, path_argument, plural, printable
from pmxcfs.tools.database import guests, omissions, sql_dump
from pmxcfs.tools.database.archives import (
    HOST_FILES,
    MIB,
    Kind,
    LimitError,
    Member,
    Stream,
    Walk,
    is_cpio,
    is_packed,
    is_within,
    join,
    refuse_oversized,
)
from pmxcfs.tools.database.catalog import DATABASE
from pmxcfs.tools.database.check import examine
from pmxcfs.tools.database.findings import Examination, ProblemKind, Severity
from pmxcfs.tools.database.import_extract import FileCopy
from pmxcfs.tools.database.links import SymbolicLinks
from pmxcfs.tools.database.page_recovery import MAGIC, SAMPLE_BYTES, has_rows
from pmxcfs.tools.database.snapshots import LOGS_AND_INDEX, build

FORMS = "a config.db, an SQL dump or the files of /etc/pve"
_UNKNOWN_FORM = (
    "If it is encrypted, a disk image, or an archive such as 7z, decrypt, mount or unpack it first"
)
_EMPTY_MOUNT = (
    "Its etc/pve is empty, because /etc/pve is a mount point: --one-file-system skips it, and it "
    "is empty on a host's disk. The files are stored in var/lib/pve-cluster/config.db"
)
_EMPTY_TREE = (
    "the backup contains no files, because /etc/pve was empty when it was made. To find an earlier "
    "backup, run pmxcfs-ctl backup --list"
)
_WITHOUT_LOG = (
    "the database was copied from a running or crashed daemon, without its -wal file. Unless "
    "sqlite3's .backup made this copy, it can lack the last minute of changes, such as a new "
    "guest. Copy config.db-wal too, or use pmxcfs-db snapshot on the original"
)

_COMPARED_MAX = 4
_LISTED_MAX = 50
_HEAD_BYTES = 4096
_PAGE_BYTES_MAX = 65536
_SLOW_BYTES = 100 * MIB
_NEIGHBOURS_MAX = 2000

_UNKNOWN_BYTES_MAX = 32 * MIB
"""A larger file without an SQLite header is only searched for rows if its beginning has some."""

# A rollback journal can name another file, which SQLite then deletes. The daemons never leave one.
_LOGS = [each.encode() for each in LOGS_AND_INDEX if each not in ("-shm", "-journal")]

_PACKED_SUFFIXES = re.compile(rb"(?:\.(?:gz|bz2|xz|lzma|zstd?|lz4|lzo))+$")
_SET_ASIDE_LOG = re.compile(rb"-wal\.[0-9]{10}$")
_UNRELATED_ARCHIVE = re.compile(
    rb"(?:^|/)(?:usr/(?:share|lib)/|lib/(?:modules|firmware)/|boot/|var/(?:cache|log)/"
    rb"|template/(?:cache|iso)/|vzdump-(?:lxc|qemu)-)"
)
"""The packed files of a host that are not searched, unless the path names them."""

_IN_STATE_DIRECTORY = re.compile(rb"pve-cluster[^/]*/config\.db$")

_IN_FILE_COPY = re.compile(
    rb"(?:^|/)(?:nodes/[^/]+/(?:qemu-server|lxc|openvz)(?:/|$)"
    rb"|(?:(?:local/)?(?:qemu-server|lxc|openvz)/[0-9]+\.conf"
    rb"|storage\.cfg|datacenter\.cfg|pve-root-ca\.pem|\.vmlist|\.members)$)"
    rb"|(?:(?<=^etc/pve)|(?<=/etc/pve))/"
)
"""Matches in a path where the directory ends that is a copy of /etc/pve."""


class Form(StrEnum):
    """What a candidate is."""

    DATABASE = "database"
    DUMP = "SQL dump"
    FILES = "files of /etc/pve"


@dataclass(slots=True)
class Backup:
    """An opened backup.

    Attributes:
        name: the path that selects exactly this candidate.
        form: what it is.
        location: where its database is: in the private directory, unless it is read in place.
        found: what opening it has found. For a copy of files, that includes their tree.
        host_files: those of ``archives.HOST_FILES`` that it has.
        hint: what to do instead of a repair, if it turns out to be damaged.
        lacks_node: whether it is a copy of files that does not show which node its guests are on.
        is_snapshot: whether ``pmxcfs-ctl backup`` made its database, which then needs no log.
        volumes: what the storages contained when it was made, if it records that.
    """

    name: Path
    form: Form
    location: Path
    found: Examination = field(default_factory=Examination)
    host_files: dict[bytes, bytes] = field(default_factory=dict)
    hint: str = ""
    lacks_node: bool = False
    is_snapshot: bool = False
    volumes: RecordedVolumes | None = None

    @property
    def database(self) -> Path:
        """The path of a database with the backup's content. It must not be changed."""
        if self.form is Form.FILES and not self.location.exists():
            build(self.found.tree, self.location)
        return self.location

    def examine(self) -> Examination:
        """Check the database, and add the problems of the backup itself."""
        is_complete = self.is_snapshot or self.form is not Form.DATABASE
        examination = examine(self.database, is_complete=is_complete)
        if self.is_snapshot and examination.is_sound and len(examination.tree) <= 1:
            examination.add_problem(ProblemKind.BACKUP, _EMPTY_TREE, Severity.WARNING)
        examination.problems[:0] = self.found.problems
        examination.unused_paths = self.found.unused_paths
        kinds = {problem.kind for problem in examination.problems}
        if ProblemKind.NOT_A_DATABASE in kinds and not examination.is_readable:
            sentence = f"it is not a backup in any known format either. {_UNKNOWN_FORM}"
            examination.add_problem(ProblemKind.BACKUP, sentence, Severity.WARNING)
        if self.hint and not examination.is_sound:
            examination.add_problem(ProblemKind.BACKUP, self.hint, Severity.WARNING)
        if not self.found.is_sound:
            examination.corrections.append("only the readable part of the backup is kept")
        return examination


@contextmanager
def open_backup(
    path: Path, *, prefers_files: bool = False, node: bytes | None = None
) -> Iterator[Backup]:
    """Open a backup, and tell the operator which of its parts are used. ``-`` is standard input.

    Args:
        prefers_files: choose a copy of files over a database. A directory without any candidate
            then counts as such a copy.
        node: the node on which a copy of files was made, if the operator has named it.

    Raises:
        StorageError: it cannot be read, exceeds a limit, or has no or several candidates.
    """
    with tempfile.TemporaryDirectory(prefix="pmxcfs-db-") as directory:
        private = Path(directory, "config.db")
        try:
            backup = _open(path, private, prefers_files=prefers_files, node=node)
        except LimitError as error:
            raise StorageError(f"{path} {error}") from error
        except OSError as error:
            raise StorageError(f"cannot read {path}: {error.strerror or error}") from error
        try:
            yield backup
        except StorageError as error:
            raise StorageError(str(error).replace(str(private), str(backup.name))) from error


def refuse_backup(path: Path) -> None:
    """Raise StorageError if a file is packed or a dump, for a command that works in place."""
    if path.is_file():
        with path.open("rb") as file:
            stream = Stream(Walk(), b"", file.read1, file)
            if is_packed(stream) or sql_dump.is_dump(stream.peek(_HEAD_BYTES)):
                raise StorageError(
                    f"{path} is a backup, but this command only works on a daemon's own database. "
                    "To create a database that includes all changes in the backup's logs, run "
                    f"pmxcfs-db snapshot {path_argument(path)} unpacked.db"
                )


def may_be_taken_for_backup(path: bytes, content: bytes) -> bool:
    """Whether a further member would affect which database or key is read from an archive.

    This must also hold for earlier releases, so never narrow it.
    """
    stream = Stream(Walk(), b"", io.BytesIO(content).read)
    is_like_host_file = path not in HOST_FILES and path.endswith(HOST_FILES)
    return bool(
        is_like_host_file
        or _IN_FILE_COPY.search(path)
        or _form_of(stream, path.rpartition(b"/")[2])
        or is_packed(stream)
        or is_cpio(stream)
    )


def _open(path: Path, private: Path, *, prefers_files: bool, node: bytes | None) -> Backup:
    source, inner = _split(path)
    shown = source
    if source == Path("-") and not source.exists():
        source = Path("/dev/stdin")
    if not (source.is_dir() or source.is_file()):
        source = _save_pipe(source, private.with_name("pipe") / "input")
    elif source.is_file():
        source = resolve_link(source)
        shown = shown if shown.is_relative_to("/dev") or shown == Path("-") else source
    survey = _Survey(source, shown, inner)
    chosen, form = survey.choose(prefers_files=prefers_files)
    backup = Backup(survey.name_of(chosen), form, private)
    backup.is_snapshot = survey.inventory.has_manifest and chosen == DATABASE.encode()
    if backup.is_snapshot and survey.inventory.volumes:
        try:
            backup.volumes = RecordedVolumes.from_json(survey.inventory.volumes)
        except ValueError:
            sentence = "its list of volumes is damaged, and is not used"
            backup.found.add_problem(ProblemKind.BACKUP, sentence, Severity.WARNING)
    if form is Form.FILES:
        damage = _read_files(backup, survey, chosen, node)
    else:
        damage = _read_database(backup, survey, chosen)
        if _lacks_log(backup.location):
            backup.found.add_problem(ProblemKind.NO_LOG, _WITHOUT_LOG, Severity.WARNING)
    for place, error in damage.items():
        sentence = f"{printable(bytes(place))} cannot be read completely: {error}"
        backup.found.add_problem(ProblemKind.BACKUP, sentence, Severity.WRONG)
    backup.host_files, backup.hint = (
        survey.inventory.host_files(chosen),
        omissions.split_hint(shown),
    )
    for sentence in [*_omissions(backup, survey, chosen, private)]:
        backup.found.add_problem(ProblemKind.BACKUP, sentence, Severity.WARNING)
    return backup


def _read_database(backup: Backup, survey: "_Survey", chosen: bytes) -> dict[Path, str]:
    is_file = os.path.isfile(survey.source / os.fsdecode(chosen))  # noqa: PTH113  # for any name
    return (_read_file if is_file else _read_member)(backup, survey, chosen)


def _lacks_log(database: Path) -> bool:
    """Whether a database without a write-ahead log has a mark, which a clean stop removes."""
    with suppress(FileNotFoundError), database.open("rb") as file:
        is_alone = file.read(len(MAGIC)) == MAGIC and not Path(f"{database}-wal").exists()
        return is_alone and mark_in(database) != 0
    return False


def _omissions(backup: Backup, survey: "_Survey", chosen: bytes, private: Path) -> Iterator[str]:
    """Yield what the chosen candidate lacks, also compared with the host's other current trees."""
    inventory = survey.inventory
    is_copy = backup.form is Form.FILES
    if is_copy:
        yield from inventory.gaps_of_copy(chosen, backup.found.tree)
    else:
        yield from inventory.incremental(chosen.rpartition(b"/")[0])
    others = [
        (path, form)
        for path, form in survey.candidates.items()
        if path != chosen and (form is Form.FILES or _IN_STATE_DIRECTORY.search(path))
    ]
    if not others:
        return
    used = omissions.guests_in(backup.found.tree if is_copy else examine(backup.database).tree)
    for number, (path, form) in enumerate(others[:_COMPARED_MAX]):
        other = Backup(survey.name_of(path), form, private.with_name(f"other-{number}.db"))
        theirs = inventory.guests_below(path)
        if form is not Form.FILES:
            with suppress(StorageError):  # it is listed anyway
                _read_database(other, survey, path)
                theirs = omissions.guests_in(examine(other.database).tree)
        yield from omissions.difference(used, theirs, other.name)


def _split(path: Path) -> tuple[Path, bytes]:
    """Split a path that continues into an archive: return the archive, and the rest."""
    if os.path.lexists(path):
        return path, b""
    for archive in path.parents:
        if os.path.lexists(archive):
            return (path, b"") if archive.is_dir() else (archive, bytes(path.relative_to(archive)))
        if archive == Path("-"):
            return archive, bytes(path.relative_to(archive))
    return path, b""


def _save_pipe(pipe: Path, copy: Path) -> Path:
    """Copy the content of a pipe or device to a file, which can be read twice."""
    with pipe.open("rb") as file:
        if file.isatty():
            raise OSError("it is a terminal")
        stream = Stream(Walk(), b"", file.read1, file)
        if not (is_packed(stream) or _form_of(stream, None) or has_rows(stream.peek(SAMPLE_BYTES))):
            raise OSError(f"it does not contain {FORMS}")
        copy.parent.mkdir()
        with copy.open("wb") as target:
            stream.save(target)
    return copy


def _form_of(content: Stream, name: bytes | None) -> Form | None:
    """Recognise a database or a dump. One with a ``name`` must also look like ours.

    That is for the members of an archive or directory, where other programs have theirs.
    """
    head = content.peek(_HEAD_BYTES)
    if head.startswith(MAGIC):
        head = content.peek(_PAGE_BYTES_MAX)
        # Until the first checkpoint, the table of a C daemon's database is only in its log.
        is_ours = (
            sql_dump.has_tree_table(head) if b"CREATE " in head else b"config" in (name or b"")
        )
        return Form.DATABASE if name is None or is_ours else None
    if sql_dump.is_dump(head):
        return Form.DUMP if name is None or sql_dump.has_tree_table(head) else None
    return Form.DATABASE if name is not None and _plain_name(name) == b"config.db" else None


def _plain_name(path: bytes) -> bytes:
    return _PACKED_SUFFIXES.sub(b"", path[-300:].rpartition(b"/")[2])


class _Survey:
    """The result of the first walk: what a backup contains at or below the path ``inner``.

    Attributes:
        plain: the candidates that are files of this host, and not packed.
        database_files: each database and each possible log, and whether it is a write-ahead log.
        links: the file to which each hard or symbolic link leads, if the backup has it.
        guest_files: the files that are named like the configuration of a guest.
    """

    def __init__(self, source: Path, shown: Path, inner: bytes) -> None:
        self.source = source
        self.plain: set[bytes] = set()
        self.database_files: dict[bytes, bool] = {}
        self.links: dict[bytes, bytes] = {}
        self.guest_files: list[bytes] = []
        self.candidates: dict[bytes, Form] = {}
        self.inventory = omissions.Inventory()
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
            self._add_link(path, target, is_candidate=bool(_IN_STATE_DIRECTORY.search(path)))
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
        if not forms and prefers_files and self.source.is_dir():
            return b"", Form.FILES
        if not forms:
            cause = _EMPTY_MOUNT if self.inventory.has_mountpoint else _UNKNOWN_FORM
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
        if member.kind is Kind.HARD_LINK and member.target != path:
            self._add_link(path, member.target, is_candidate=True)
        if content is None:
            return
        form = _form_of(content, None if path == self._inner else name)
        if form is None and path == self._inner and self._may_be_damaged_database(content):
            form = Form.DATABASE
        if form is not None:
            self._forms[path] = form
            if not content.is_unpacked:
                self.plain.add(path)
        head = content.peek(len(MAGIC))
        if form or head == MAGIC or is_log(head) or any(suffix in name for suffix in _LOGS):
            self.database_files[path] = is_log(head)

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
            for member in _walk_to_files(wanted).members(self.source):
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
    named = [path for path in databases if _plain_name(path) == b"config.db"]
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


def _neighbours(file: Path) -> Iterator["os.DirEntry[str]"]:
    """Yield the regular files in a file's directory: all logs, but only so many others."""
    with suppress(PermissionError), os.scandir(file.parent) as entries:
        for number, entry in enumerate(entries):
            name = os.fsencode(entry.name)
            is_wanted = number < _NEIGHBOURS_MAX or any(suffix in name for suffix in _LOGS)
            # Unlike ``entry.is_file``, this leaves out a damaged inode.
            if is_wanted and not entry.is_symlink() and os.path.isfile(entry):  # noqa: PTH113
                yield entry


def _is_log_file(path: Path) -> bool:
    with suppress(OSError), path.open("rb") as file:
        return is_log(file.read(len(MAGIC)))
    return False


def _logs_of(
    backup: Backup, name: bytes, beside: Collection[bytes], is_wal: Callable[[bytes], bool]
) -> dict[bytes, bytes]:
    """Return the names of a database's logs by their suffix, and warn of logs without a database.

    A log may have been renamed or compressed like its database: ``config.db-wal.bak`` belongs to
    ``config.db.bak``. Nothing in a write-ahead log proves whose it is, so no other one is used.
    """
    if backup.form is not Form.DATABASE:
        return {}
    logs = {suffix: name + suffix for suffix in _LOGS if name + suffix in beside}
    if b"-wal" in logs:
        return logs
    plain_names = {_plain_name(each) for each in beside}
    for other in sorted(beside):
        suffix = next((suffix for suffix in _LOGS if suffix in other), b"")
        owner = b"".join(other.rsplit(suffix, 1)) if suffix else None
        is_own = owner is not None and (
            owner == name or (owner not in beside and _plain_name(owner) == _plain_name(name))
        )
        if is_own and logs.setdefault(suffix, other) == other != name + suffix:
            notes.print(f"using the log {printable(other)}")
    if b"-wal" in logs:
        return logs
    for other in sorted(beside):
        has_owner = (
            b"-wal" in other and _plain_name(b"".join(other.rsplit(b"-wal", 1))) in plain_names
        )
        if not (has_owner or other == name or _SET_ASIDE_LOG.search(other)) and is_wal(other):
            sentence = (
                f"the write-ahead log '{printable(other)}' beside the database is not used. If it "
                "belongs to this database, changes are missing: rename it to "
                f"'{printable(name)}-wal'"
            )
            backup.found.add_problem(ProblemKind.STRAY_LOG, sentence, Severity.WARNING)
    return logs


def _walk_to(paths: Collection[bytes]) -> Walk:
    """Return a walk that unpacks some members, and the archives that contain them."""
    ways = _ways_to(paths)
    return Walk(unpacks=ways.__contains__, visits=ways.__contains__)


def _walk_to_files(files: Collection[bytes], directory: bytes | None = None) -> Walk:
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


def _copy_out(backup: Backup, source: Path, wanted: dict[bytes, bytes]) -> dict[bytes, str]:
    """Copy members to the backup's location, with a suffix each; return the damage on the way."""
    if backup.form is Form.DUMP:
        for member in _walk_to(wanted).members(source):
            if member.content is not None and member.path in wanted:
                sql_dump.refuse_oversized(member.content.chunks())
    walk = _walk_to(wanted)
    for member in walk.members(source):
        if member.content is None or member.path not in wanted:
            continue
        target = Path(os.fsdecode(bytes(backup.location) + wanted[member.path]))
        target.unlink(missing_ok=True)  # as in tar, the last member with a name counts
        if backup.form is Form.DATABASE:
            with target.open("wb") as file:
                member.content.save(file)
            continue
        try:
            faults = sql_dump.load(member.content.chunks(), target)
        except StorageError as error:
            raise StorageError(f"{backup.name} {error}") from error
        for fault in faults:
            backup.found.add_problem(ProblemKind.BACKUP, fault, Severity.WRONG)
    return walk.damage


def _read_file(backup: Backup, survey: _Survey, chosen: bytes) -> dict[Path, str]:
    """Open a database or dump that is a file of this host, with its logs; return the damage."""
    file = survey.source / os.fsdecode(chosen)
    beside = {os.fsencode(each.name): Path(each) for each in _neighbours(file)}
    logs = _logs_of(backup, os.fsencode(file.name), beside, lambda name: _is_log_file(beside[name]))
    paths = {b"": file} | {suffix: beside[name] for suffix, name in logs.items()}
    if chosen in survey.plain:
        refuse_oversized(max(each.stat().st_size for each in paths.values()))
        has_usual_names = all(bytes(each) == bytes(file) + end for end, each in paths.items())
        if backup.form is Form.DATABASE and has_usual_names:
            backup.location = file
            return {}
    return {
        each if suffix else backup.name: error
        for suffix, each in paths.items()
        for error in _copy_out(backup, each, {b"": suffix}).values()
    }


def _read_member(backup: Backup, survey: _Survey, chosen: bytes) -> dict[Path, str]:
    """Open a database or dump that is in an archive, with its logs; return the damage."""
    folder, _, name = chosen.rpartition(b"/")
    beside = {
        path.rpartition(b"/")[2]: is_wal
        for path, is_wal in survey.database_files.items()
        if path.rpartition(b"/")[0] == folder
    }
    names = {b"": name} | _logs_of(backup, name, beside, beside.__getitem__)
    wanted = {survey.origin_of(join(folder, each)): suffix for suffix, each in names.items()}
    damage = _copy_out(backup, survey.source, wanted)
    return {survey.name_of(path): error for path, error in damage.items()}


def _read_files(
    backup: Backup, survey: _Survey, root: bytes, node: bytes | None
) -> dict[Path, str]:
    """Read a copy of /etc/pve into the backup's tree; return the damage on the way."""
    start = len(root) + 1 if root else 0
    links = survey.links_by_origin(lambda path: is_within(path, root))
    walk = _walk_to_files(links, root)
    copy = FileCopy()
    for member in walk.members(survey.source):
        if member.kind is Kind.SYMBOLIC_LINK and member.path in survey.links:
            continue  # it is added together with its target
        is_inside = is_within(member.path, root) and member.path != root
        paths = [member.path] if is_inside else []
        paths += links.get(member.path, ())
        copy.add(member, [path[start:] for path in paths])
    for path in copy.generated:
        notes.print(f"left out, because the daemon generates this path itself: {printable(path)}")
    for path in sorted(copy.repositories):
        notes.print(f"left out, because it belongs to version control: {printable(path)}")
    if copy.attribute_files:
        notes.print(f"left out: {plural(copy.attribute_files, 'file')} with macOS metadata")
    found = backup.found
    copy.build_tree(found, now_s=int(time.time()))
    found.unused_paths += [path for path in survey.guest_files if not is_within(path, root)]
    backup.lacks_node = not guests.reveal(found, node or copy.node)
    for sentence in found.corrections:
        notes.print(sentence)
    for rejected in found.rejected_entries:
        sentence = f"'{printable(rejected.entry.name)}' {rejected.reason}"
        found.add_problem(ProblemKind.BACKUP, sentence, Severity.WRONG)
    return {survey.name_of(path): error for path, error in walk.damage.items()}
