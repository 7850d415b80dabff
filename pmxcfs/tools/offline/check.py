"""Reads a possibly damaged config.db, and checks its SQLite structure.

The module ``row_checks`` checks the rows. An undamaged file is read with SQLite. If its pages or
its schema look damaged, the pages are parsed directly, since a query might end early, never end, or
return wrong rows.
"""

import shlex
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from pmxcfs.core.advice import Advice
from pmxcfs.core.errors import ChangingDatabaseError, StorageError
from pmxcfs.core.host.start_checks import repair_advice
from pmxcfs.core.storage import schema
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.migration import has_foreign_log
from pmxcfs.core.terminal.output import plural
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.findings import ROWS_MAX, Examination, ProblemKind, Row, Severity
from pmxcfs.tools.offline.guests import check_links
from pmxcfs.tools.offline.page_recovery import (
    AT_ENCODING,
    MAGIC,
    UTF8,
    DatabaseImage,
    Value,
    carve,
)
from pmxcfs.tools.offline.row_checks import check_rows
from pmxcfs.tools.offline.snapshots import private_connection, private_copy

PAGE_FAULTS_MAX = 100
PROBLEMS_SHOWN_MAX = 3


def examine(database: Path, *, is_complete: bool = False) -> Examination:
    """Check a database without changing it, even while its daemon runs, and return all problems.

    An empty database without a ``-wal`` file is reported as a problem, because that file was
    probably forgotten when the database was copied. Set ``is_complete`` to skip this test.

    Raises:
        StorageError: the file can't be read at all.
    """
    found = Examination()
    with private_copy(database) as copy:
        _read_rows(found, copy)
        if found.rows:
            check_rows(found)
            check_links(found)
        _check_limits(found)
        found.problems.sort(key=lambda problem: -1 if problem.inode is None else problem.inode)
        if not found.is_refused:
            _load_like_the_daemon(found, copy)
    _check_log(found, database, is_complete=is_complete)
    return found


def load_undamaged_tree(database: Path) -> Tree:
    """Load the file tree from a daemon's database; raise StorageError if it is damaged."""
    examination = examine(database, is_complete=True)
    faults = {each.kind for each in examination.problems if each.severity is not Severity.WARNING}
    if faults - {ProblemKind.HIDDEN}:  # hidden files are a part of the tree like any others
        raise StorageError(f"{database} is damaged; for details, run pmxcfs-db check {database}")
    return examination.tree


def damage_advice(database: Path, *, has_cluster: bool) -> Iterator[Advice]:
    """Yield repair instructions for the operator if the daemon would refuse this database."""
    if not database.exists():
        return  # the daemon creates it at startup
    name = shlex.quote(str(database))
    try:
        examination = examine(database)
    except (StorageError, OSError) as error:
        code = "database-busy" if isinstance(error, ChangingDatabaseError) else "database"
        yield Advice(code, f"{database} cannot be read: {error}", (), (f"ls -l {name}",))
        return
    faults = [each for each in examination.problems if each.severity is Severity.REFUSED]
    if not faults:
        return
    found = [each.sentence for each in faults[:PROBLEMS_SHOWN_MAX]]
    if len(faults) > PROBLEMS_SHOWN_MAX:
        found.append(f"and {plural(len(faults) - PROBLEMS_SHOWN_MAX, 'more problem')}")
    advice = repair_advice(database, has_cluster=has_cluster, is_readable=examination.is_readable)
    yield replace(advice, details=tuple(found))


def _read_rows(found: Examination, copy: Path) -> None:
    """Read the rows of a temporary copy of a database into ``found``, and check its pages.

    This may modify the copy, by checkpointing its write-ahead log.
    """
    image = DatabaseImage.of(copy)
    _check_header(found, image, copy.stat().st_size)
    try:
        with private_connection(copy) as connection:
            kind, faults = ProblemKind.SCHEMA, schema.schema_faults(connection)
            if not faults:
                kind, faults = ProblemKind.CORRUPT, schema.page_faults(connection, PAGE_FAULTS_MAX)
            for fault in faults:
                found.add_problem(kind, fault)
            if not faults:
                for spare in schema.spare_objects(connection):
                    found.add_problem(ProblemKind.SCHEMA, spare, Severity.WARNING)
            if not found.is_refused and (page_count := connection.pragma("page_count")):
                rows = connection.execute(f"{schema.SELECT} LIMIT {ROWS_MAX + 1}")
                found.rows = [Row(*values) for values in rows]
                if not found.rows and page_count > schema.pages_without_rows(image.page_size):
                    found.add_problem(
                        ProblemKind.NO_ROWS,
                        "the database's table is empty, although the file size shows that it "
                        "once had rows",
                    )
                elif not found.rows:
                    sentence = (
                        "the database's table is empty; the daemon treats such a file as a new "
                        "database"
                    )
                    found.add_problem(ProblemKind.NO_ROWS, sentence, Severity.WRONG)
    except StorageError as error:
        if not found.is_refused:
            found.add_problem(ProblemKind.CORRUPT, f"SQLite cannot read it: {error}")
    if len(found.rows) > ROWS_MAX:
        raise StorageError(f"the database has more than {ROWS_MAX} rows, which is the limit")
    if found.is_refused:
        _carve_rows(found, image)


def _check_header(found: Examination, image: DatabaseImage, size: int) -> None:
    first = image.page(1)
    if size == 0:
        sentence = "the file is empty; the daemon would initialise it as a new database"
        found.add_problem(ProblemKind.NO_ROWS, sentence, Severity.WRONG)
    elif not first.startswith(MAGIC):
        found.add_problem(
            ProblemKind.NOT_A_DATABASE, "the file does not start with an SQLite header"
        )
    elif len(first) < image.page_size:
        found.add_problem(ProblemKind.TRUNCATED, f"the file is truncated: it has only {size} bytes")
    elif image.number(first, AT_ENCODING) & 3 not in UTF8:
        found.add_problem(ProblemKind.SCHEMA, "the database's text encoding is not UTF-8")
    if first.startswith(MAGIC) and (missing := image.missing_pages):
        sentence = (
            f"the file is truncated: {missing} of its {image.page_count + missing} pages are "
            "missing"
        )
        found.add_problem(ProblemKind.TRUNCATED, sentence)
    if image.log.fault:
        found.add_problem(ProblemKind.LOG, image.log.fault, Severity.WARNING)
    if image.log.ignored_frames:
        sentence = (
            f"{image.log.ignored_frames} pages at the end of the write-ahead log are ignored: "
            "either they belong to an interrupted transaction, or the log is damaged"
        )
        found.add_problem(ProblemKind.LOG, sentence, Severity.WARNING)


def _carve_rows(found: Examination, image: DatabaseImage) -> None:
    """Recover the rows of a damaged database by parsing its pages, and store them in ``found``."""
    carved = carve(image)
    found.lost_pages = [(number, image.page(number)) for number in carved.damaged_pages]
    found.rows = []
    for cells, is_unreferenced in ((carved.rows, False), (carved.unreferenced, True)):
        for cell in cells:
            match cell.record:
                case (_, parent, version, writer, mtime, type_, name, data, *_):
                    numbers = (cell.rowid, parent, version, writer, mtime, type_)
                    row = Row(
                        *numbers, _bytes(name), _bytes(data), is_unreferenced, cell.missing_bytes
                    )
                    found.rows.append(row)


def _bytes(value: Value) -> bytes | None:
    """Convert a column value to bytes, as SQLite's cast to BLOB does. NULL stays None."""
    return value if value is None or isinstance(value, bytes) else str(value).encode()


def _check_limits(found: Examination) -> None:
    tree = found.tree
    if tree.content_size_bytes > CONTENT_BYTES_MAX:
        sentence = (
            f"the files total {tree.content_size_bytes} bytes, more than the limit of "
            f"{CONTENT_BYTES_MAX}"
        )
        found.add_problem(ProblemKind.TOO_MUCH, sentence, Severity.WARNING)
    if len(tree) > ENTRIES_MAX:
        sentence = f"there are {len(tree)} entries, more than the limit of {ENTRIES_MAX}"
        found.add_problem(ProblemKind.TOO_MUCH, sentence, Severity.WARNING)


def _load_like_the_daemon(found: Examination, copy: Path) -> None:
    """Load a temporary copy of a database with the daemon's own code; add any error to ``found``.

    This catches problems that stop the daemon, but that the other checks do not detect.
    """
    try:
        with closing(Database.open(copy, now_s=0)) as database:
            database.load_memdb(now_s=0)
    except StorageError as error:
        found.add_problem(
            ProblemKind.DAEMON, str(error).replace(str(copy), "it").partition(". List all")[0]
        )


def _check_log(found: Examination, database: Path, *, is_complete: bool) -> None:
    """Add a problem to ``found`` if the SQLite WAL belongs to another database, or seems missing.

    The WAL seems missing if there is none and the database is empty. Set ``is_complete`` to skip
    that test, if the database is known not to be a partial copy.
    """
    log = database.with_name(f"{database.name}-wal")
    with suppress(OSError):  # the daemon may just have removed a file
        if has_foreign_log(database):
            sentence = (
                f"{log.name} belongs to an earlier database that was replaced; pmxcfs will not "
                "apply this write-ahead log"
            )
            found.add_problem(ProblemKind.FOREIGN_LOG, sentence, Severity.WARNING)
    # Until its first checkpoint, a new node's data is all in the WAL. A copy without it is empty.
    if len(found.tree) > 1 or is_complete or found.problems or log.exists():
        return
    if found.tree.root.version > 1:  # the file itself has recorded changes, so it is not that case
        sentence = "the database contains no files: all of them had been deleted"
        found.add_problem(ProblemKind.NO_LOG, sentence, Severity.WARNING)
    else:
        sentence = (
            "the database contains no files: was config.db copied without its config.db-wal? "
            "Copy both, or use pmxcfs-db snapshot"
        )
        found.add_problem(ProblemKind.NO_LOG, sentence, Severity.WRONG)
