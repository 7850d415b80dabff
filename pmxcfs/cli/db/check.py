"""Checks a database as a whole. The checks of single rows are in ``rows``."""

import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from pmxcfs.advice import Advice
from pmxcfs.cli.db.copies import private_copy
from pmxcfs.cli.db.repair import Examination, Placement, guest_faults, place
from pmxcfs.cli.db.rows import (
    NOWHERE,
    Claims,
    DatabaseProblem,
    Kind,
    Severity,
    claims_of,
    entry_label,
    read_contents,
    refusal,
)
from pmxcfs.cli.output import moment, plural
from pmxcfs.errors import StorageError
from pmxcfs.process.start_checks import repair_advice
from pmxcfs.storage.database import Database
from pmxcfs.storage.leftovers import has_foreign_log, mark_in
from pmxcfs.tree.entry import ROOT_INODE, Entry, Inode
from pmxcfs.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

PROBLEMS_SHOWN_MAX = 3

_AT_LOG_MODE = 18
_WITHOUT_LOG = b"\1"
"""Source: SQLite's file format, "File format version numbers"."""


def examine(database: Path, *, is_complete: bool = False) -> Examination:
    """Check a database without changing it, even while its daemon runs, and return all problems.

    With ``is_complete`` an empty tree is not taken as a sign of a missing log.

    Raises:
        StorageError: the file can't be read at all.
    """
    with private_copy(database) as copy:
        contents = read_contents(copy)
        claims = claims_of(contents.rows)
        placement = place(claims)
        problems = list(contents.problems)
        if contents.rows:
            problems += sorted(_problems_of_rows(claims, placement), key=_inode_of)
        of_origin = list(_missing_journal_problems(copy, placement.tree))
        if not any(problem.severity is Severity.REFUSED for problem in problems):
            problems += _what_the_daemon_says(copy)
        if len(placement.tree) > 1 and all(each.severity is Severity.WARNING for each in problems):
            problems += of_origin
        problems += _foreign_log_problems(database)
        if not (is_complete or problems or database.with_name(f"{database.name}-wal").exists()):
            problems += _missing_log_problems(placement.tree)
    return Examination(contents, placement, tuple(problems))


def damage_of(database: Path, *, other: str | None) -> Iterator[Advice]:
    """Yield why the daemon refuses a database, if it does, and what to do.

    ``other`` is the name of another node that may have the tree, if there is one.
    """
    if not database.exists():
        return  # a start makes one
    name = shlex.quote(str(database))
    try:
        examination = examine(database)
    except (StorageError, OSError) as error:
        yield Advice("database", f"{database} cannot be read: {error}", (), (f"ls -l {name}",))
        return
    faults = [each for each in examination.problems if each.severity is Severity.REFUSED]
    if not faults:
        return
    found = [each.sentence for each in faults[:PROBLEMS_SHOWN_MAX]]
    if len(faults) > PROBLEMS_SHOWN_MAX:
        found.append(f"and {plural(len(faults) - PROBLEMS_SHOWN_MAX, 'more problem')}")
    advice = repair_advice(
        database,
        has_cluster=other is not None,
        is_readable=examination.is_readable,
        other=shlex.quote(other or ""),
    )
    yield replace(
        advice,
        details=(*found, *advice.details),
        commands=(f"pmxcfs-db check {name}", *advice.commands),
    )


def _problems_of_rows(claims: Claims, placement: Placement) -> Iterator[DatabaseProblem]:
    if claims.root is None:
        sentence = "the version row (inode 0) is missing"
        yield DatabaseProblem(Kind.NO_VERSION_ROW, Severity.REFUSED, sentence, ROOT_INODE)
    yield from claims.problems
    yield from _structure_problems([claim.entry for claim in claims.others])
    yield from (fault.problem for fault in guest_faults(placement.tree))
    yield from _limit_problems(placement.tree)


def _structure_problems(entries: list[Entry]) -> Iterator[DatabaseProblem]:
    by_inode: dict[Inode, Entry] = {}
    by_place: dict[tuple[Inode, bytes], Entry] = {}
    for entry in entries:
        if entry.inode in by_inode:
            sentence = (
                f"{entry_label(entry)} has the inode number of {entry_label(by_inode[entry.inode])}"
            )
            yield refusal(Kind.DUPLICATE_INODE, sentence, entry)
            continue
        by_inode[entry.inode] = entry
        twin = by_place.setdefault((entry.parent, entry.name), entry)
        if twin is not entry:
            sentence = (
                f"{entry_label(entry)} has the same directory and name as {entry_label(twin)}"
            )
            yield refusal(Kind.DUPLICATE_NAME, sentence, entry)
    yield from _parent_problems(by_inode)
    yield from _cycle_problems(by_inode)


def _parent_problems(by_inode: Mapping[Inode, Entry]) -> Iterator[DatabaseProblem]:
    orphans: dict[Inode, list[Entry]] = defaultdict(list)
    for entry in by_inode.values():
        parent = by_inode.get(entry.parent)
        if entry.parent == ROOT_INODE:
            continue
        if entry.parent == NOWHERE:
            yield refusal(
                Kind.MISSING_PARENT, f"{entry_label(entry)} has no parent directory", entry
            )
        elif parent is None:
            orphans[entry.parent].append(entry)
        elif not parent.is_directory:
            sentence = f"{entry_label(entry)} has a file as its parent: {entry_label(parent)}"
            yield refusal(Kind.FILE_AS_PARENT, sentence, entry)

    for inode, entries in orphans.items():
        more = f" and {len(entries) - 1} more" if len(entries) > 1 else ""
        sentence = f"inode {inode} is missing, the directory of {entry_label(entries[0])}{more}"
        yield DatabaseProblem(Kind.MISSING_PARENT, Severity.REFUSED, sentence, inode)


def _cycle_problems(by_inode: Mapping[Inode, Entry]) -> Iterator[DatabaseProblem]:
    """Yield each cycle of directories once, at its lowest inode."""
    settled: set[Inode] = set()
    for start in by_inode:
        trail: dict[Inode, None] = {}
        inode = start
        while inode in by_inode and inode not in settled and inode not in trail:
            trail[inode] = None
            inode = by_inode[inode].parent
        if inode in trail:
            numbers = list(trail)
            ring = numbers[numbers.index(inode) :]
            first = by_inode[min(ring)]
            others = ", ".join(str(number) for number in sorted(ring) if number != first.inode)
            through = f" through inode {others}" if others else ""
            sentence = f"{entry_label(first)} is its own ancestor{through}"
            yield refusal(Kind.CYCLE, sentence, first)
        settled.update(trail)


def _foreign_log_problems(database: Path) -> Iterator[DatabaseProblem]:
    try:
        is_foreign = has_foreign_log(database)
    except OSError:
        return  # whoever copies it says why
    if is_foreign:
        sentence = (
            f"{database.name}-wal belongs to another database, which this one has replaced: "
            "the next start renames it"
        )
        yield DatabaseProblem(Kind.FOREIGN_LOG, Severity.WARNING, sentence)


def _missing_journal_problems(copy: Path, tree: Tree) -> Iterator[DatabaseProblem]:
    """Detect a copy that another program has made of a running daemon's database.

    A private copy loses its mark when it gets the changes of the journal. A dump has no mark at
    all, but a database that is made from one has no write-ahead log, unlike any of a daemon.
    """
    with copy.open("rb") as file:
        header = file.read(_AT_LOG_MODE + 1)
    if mark_in(copy):
        origin = "it was copied from a running or crashed daemon without its journal, so it"
    elif header[_AT_LOG_MODE:] == _WITHOUT_LOG:
        origin = "it was made from a dump; if that is of a running daemon, it"
    else:
        return
    sentence = (
        f"{origin} may lack the changes of the last minute before that, even synced ones. Its last "
        f"change is from {moment(tree.root.mtime)}. pmxcfs-db snapshot makes complete copies"
    )
    yield DatabaseProblem(Kind.NO_JOURNAL, Severity.WARNING, sentence)


def _missing_log_problems(tree: Tree) -> Iterator[DatabaseProblem]:
    """Detect a file that was copied without its log, where a young node has all its data."""
    if len(tree) <= 1:
        sentence = (
            "the tree is empty: was config.db copied without its config.db-wal? "
            "Copy both, or use pmxcfs-db snapshot"
        )
        yield DatabaseProblem(Kind.NO_LOG, Severity.WRONG, sentence)


def _limit_problems(tree: Tree) -> Iterator[DatabaseProblem]:
    if tree.content_size_bytes > CONTENT_BYTES_MAX:
        sentence = f"all files have {tree.content_size_bytes} bytes, more than {CONTENT_BYTES_MAX}"
        yield DatabaseProblem(Kind.TOO_MUCH, Severity.WARNING, sentence)
    if len(tree) > ENTRIES_MAX:
        sentence = f"there are {len(tree)} entries, more than {ENTRIES_MAX}"
        yield DatabaseProblem(Kind.TOO_MUCH, Severity.WARNING, sentence)


def _what_the_daemon_says(copy: Path) -> Iterable[DatabaseProblem]:
    """Load the database like the daemon; whatever it refuses must be among the problems."""
    try:
        with closing(Database.open(copy, now_s=0)) as database:
            Memdb(database.load(), now_s=0)
    except StorageError as error:
        sentence = str(error).replace(str(copy), "it").partition(". List all")[0]
        return [refusal(Kind.DAEMON, sentence)]
    return []


def _inode_of(problem: DatabaseProblem) -> int:
    return -1 if problem.inode is None else problem.inode
