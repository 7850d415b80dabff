"""Opens a backup in any form, as a database that the commands can read.

A first walk chooses one of its ``candidates``. A second one copies that into a private directory,
with its logs under their usual names. A plain database stays where it is, since a daemon may be
using it.
"""

import os
import re
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.options import resolve_link
from pmxcfs.core.pve.answers import RecordedVolumes
from pmxcfs.core.storage.wal import is_log, mark_in
from pmxcfs.core.terminal.output import notes, path_argument, plural, printable
from pmxcfs.core.tree.paths import is_within
from pmxcfs.tools.offline import guests, omissions, sql_dump
from pmxcfs.tools.offline.archive_reader import (
    Kind,
    LimitError,
    Stream,
    Walk,
    is_packed,
    join,
    refuse_oversized,
)
from pmxcfs.tools.offline.candidates import (
    FORMS,
    HEAD_BYTES,
    IN_STATE_DIRECTORY,
    LOG_SUFFIXES,
    UNKNOWN_FORM,
    Form,
    Survey,
    form_of,
    plain_name,
    walk_to,
    walk_to_files,
)
from pmxcfs.tools.offline.catalog import DATABASE
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.findings import Examination, ProblemKind, Severity
from pmxcfs.tools.offline.import_extract import FileCopy
from pmxcfs.tools.offline.page_recovery import MAGIC, SAMPLE_BYTES, has_rows
from pmxcfs.tools.offline.snapshots import build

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
_UNPLACED_LISTED_MAX = 20
_NEIGHBOURS_MAX = 2000
_SET_ASIDE_LOG = re.compile(rb"-wal\.[0-9]{10}$")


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
        is_loose: whether it has single files in a layout of its own, and so is not all of /etc/pve.
        unplaced: the files of such a layout that were not recognised, and are left out.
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
    is_loose: bool = False
    unplaced: Sequence[bytes] = ()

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
            sentence = f"it is not a backup in any known format either. {UNKNOWN_FORM}"
            examination.add_problem(ProblemKind.BACKUP, sentence, Severity.WARNING)
        if self.hint and not examination.is_sound:
            examination.add_problem(ProblemKind.BACKUP, self.hint, Severity.WARNING)
        if not self.found.is_sound:
            examination.corrections.append("only the readable part of the backup is kept")
        return examination


@contextmanager
def open_backup(
    path: Path,
    *,
    prefers_files: bool = False,
    node: bytes | None = None,
    node_of_loose: bytes | None = None,
) -> Iterator[Backup]:
    """Open a backup, and tell the operator which of its parts are used. ``-`` is standard input.

    Args:
        prefers_files: choose a copy of files over a database. A directory without any candidate
            then counts as such a copy.
        node: the node on which a copy of files was made, if the operator has named it.
        node_of_loose: otherwise, the node for the guests in a layout of its own, which shows none.

    Raises:
        StorageError: it cannot be read, exceeds a limit, or has no or several candidates.
    """
    with tempfile.TemporaryDirectory(prefix="pmxcfs-db-") as directory:
        private = Path(directory, "config.db")
        try:
            backup = _open(path, private, node, node_of_loose, prefers_files=prefers_files)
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
            if is_packed(stream) or sql_dump.is_dump(stream.peek(HEAD_BYTES)):
                raise StorageError(
                    f"{path} is a backup, but this command only works on a daemon's own database. "
                    "To create a database that includes all changes in the backup's logs, run "
                    f"pmxcfs-db snapshot {path_argument(path)} unpacked.db"
                )


def _open(
    path: Path,
    private: Path,
    node: bytes | None,
    node_of_loose: bytes | None,
    *,
    prefers_files: bool,
) -> Backup:
    source, inner = _split(path)
    shown = source
    if source == Path("-") and not source.exists():
        source = Path("/dev/stdin")
    if not (source.is_dir() or source.is_file()):
        source = _save_pipe(source, private.with_name("pipe") / "input")
    elif source.is_file():
        source = resolve_link(source)
        shown = shown if shown.is_relative_to("/dev") or shown == Path("-") else source
    survey = Survey(source, shown, inner)
    chosen, form = survey.choose(prefers_files=prefers_files)
    backup = Backup(survey.name_of(chosen), form, private)
    backup.is_snapshot = survey.inventory.has_manifest and chosen == DATABASE.encode()
    if backup.is_snapshot and survey.inventory.volumes:
        try:
            backup.volumes = RecordedVolumes.from_json(survey.inventory.volumes)
        except ValueError:
            sentence = "its list of volumes is damaged, and is not used"
            backup.found.add_problem(ProblemKind.BACKUP, sentence, Severity.WARNING)
    if survey.places:
        damage = _read_loose_files(backup, survey, node or node_of_loose)
    elif form is Form.FILES:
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


def _read_database(backup: Backup, survey: Survey, chosen: bytes) -> dict[Path, str]:
    is_file = os.path.isfile(survey.source / os.fsdecode(chosen))  # noqa: PTH113  # for any name
    return (_read_file if is_file else _read_member)(backup, survey, chosen)


def _lacks_log(database: Path) -> bool:
    """Whether a database without a write-ahead log has a mark, which a clean stop removes."""
    with suppress(FileNotFoundError), database.open("rb") as file:
        is_alone = file.read(len(MAGIC)) == MAGIC and not Path(f"{database}-wal").exists()
        return is_alone and mark_in(database) != 0
    return False


def _omissions(backup: Backup, survey: Survey, chosen: bytes, private: Path) -> Iterator[str]:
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
        if path != chosen and (form is Form.FILES or IN_STATE_DIRECTORY.search(path))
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
        if not (is_packed(stream) or form_of(stream, None) or has_rows(stream.peek(SAMPLE_BYTES))):
            raise OSError(f"it does not contain {FORMS}")
        copy.parent.mkdir()
        with copy.open("wb") as target:
            stream.save(target)
    return copy


def _neighbours(file: Path) -> Iterator["os.DirEntry[str]"]:
    """Yield the regular files in a file's directory: all logs, but only so many others."""
    with suppress(PermissionError), os.scandir(file.parent) as entries:
        for number, entry in enumerate(entries):
            name = os.fsencode(entry.name)
            is_wanted = number < _NEIGHBOURS_MAX or any(suffix in name for suffix in LOG_SUFFIXES)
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
    logs = {suffix: name + suffix for suffix in LOG_SUFFIXES if name + suffix in beside}
    if b"-wal" in logs:
        return logs
    plain_names = {plain_name(each) for each in beside}
    for other in sorted(beside):
        suffix = next((suffix for suffix in LOG_SUFFIXES if suffix in other), b"")
        owner = b"".join(other.rsplit(suffix, 1)) if suffix else None
        is_own = owner is not None and (
            owner == name or (owner not in beside and plain_name(owner) == plain_name(name))
        )
        if is_own and logs.setdefault(suffix, other) == other != name + suffix:
            notes.print(f"using the log {printable(other)}")
    if b"-wal" in logs:
        return logs
    for other in sorted(beside):
        has_owner = (
            b"-wal" in other and plain_name(b"".join(other.rsplit(b"-wal", 1))) in plain_names
        )
        if not (has_owner or other == name or _SET_ASIDE_LOG.search(other)) and is_wal(other):
            sentence = (
                f"the write-ahead log '{printable(other)}' beside the database is not used. If it "
                "belongs to this database, changes are missing: rename it to "
                f"'{printable(name)}-wal'"
            )
            backup.found.add_problem(ProblemKind.STRAY_LOG, sentence, Severity.WARNING)
    return logs


def _copy_out(backup: Backup, source: Path, wanted: dict[bytes, bytes]) -> dict[bytes, str]:
    """Copy members to the backup's location, with a suffix each; return the damage on the way."""
    if backup.form is Form.DUMP:
        for member in walk_to(wanted).members(source):
            if member.content is not None and member.path in wanted:
                sql_dump.refuse_oversized(member.content.chunks())
    walk = walk_to(wanted)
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


def _read_file(backup: Backup, survey: Survey, chosen: bytes) -> dict[Path, str]:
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


def _read_member(backup: Backup, survey: Survey, chosen: bytes) -> dict[Path, str]:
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


def _read_files(backup: Backup, survey: Survey, root: bytes, node: bytes | None) -> dict[Path, str]:
    """Read a copy of /etc/pve into the backup's tree; return the damage on the way."""
    start = len(root) + 1 if root else 0
    links = survey.links_by_origin(lambda path: is_within(path, root))
    walk = walk_to_files(links, root)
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
    _build_tree(backup, copy, node)
    backup.found.unused_paths += [path for path in survey.guest_files if not is_within(path, root)]
    return {survey.name_of(path): error for path, error in walk.damage.items()}


def _read_loose_files(backup: Backup, survey: Survey, node: bytes | None) -> dict[Path, str]:
    """Read each recognised file into its place in the backup's tree; return the damage."""
    places = defaultdict(list)
    for path, place in survey.places.items():
        places[survey.origin_of(path)].append(place)
    walk = walk_to(places)
    copy = FileCopy()
    for member in walk.members(survey.source):
        if member.kind is not Kind.DIRECTORY:
            copy.add(member, places.get(member.path, []))
    notes.print(f"recognised by name and content: {plural(len(survey.places), 'file')}")
    _build_tree(backup, copy, node)
    backup.is_loose, backup.unplaced = True, survey.unplaced
    if survey.unplaced:
        names = abbreviate_names([*map(printable, survey.unplaced)], _UNPLACED_LISTED_MAX)
        sentence = f"left out, because their place in /etc/pve is unknown: {names}"
        backup.found.add_problem(ProblemKind.BACKUP, sentence, Severity.WARNING)
    return {survey.name_of(path): error for path, error in walk.damage.items()}


def _build_tree(backup: Backup, copy: FileCopy, node: bytes | None) -> None:
    found = backup.found
    copy.build_tree(found, now_s=int(time.time()))
    backup.lacks_node = not guests.reveal(found, node or copy.node)
    for sentence in found.corrections:
        notes.print(sentence)
    for rejected in found.rejected_entries:
        sentence = f"'{printable(rejected.entry.name)}' {rejected.reason}"
        found.add_problem(ProblemKind.BACKUP, sentence, Severity.WRONG)
