"""Repairs a database: finds the closest sound tree, and writes it to a new file.

Entries that have no place in the tree go to a directory beside the new database, and so do pages
that could not be read. Nothing is deleted.
"""

import json
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from pmxcfs.cli.db.copies import build, refuse_existing
from pmxcfs.cli.db.directories import DIRECTORY_MODE, FILE_MODE, write_file
from pmxcfs.cli.db.rows import (
    NOWHERE,
    VERSION_MAX,
    Claim,
    Claims,
    Contents,
    DatabaseProblem,
    Kind,
    Severity,
    entry_label,
    name_fault,
)
from pmxcfs.cli.output import printable
from pmxcfs.errors import StorageError
from pmxcfs.storage.opening import ROOT_NAME
from pmxcfs.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.tree.guests import KIND_OF_DIRECTORY, NODES_DIRECTORY, parse_guest_path
from pmxcfs.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

INODE_MAX = 2**62
"""Larger inode numbers count as damage, because they would use up the tree's versions."""

REPORT_NAME = "report.json"

FILE_NAME_BYTES_MAX = 255

_NAME_LETTERS_MAX = 100

SIDE_DIRECTORY_ENDING = ".lost+found"


@dataclass(frozen=True, slots=True)
class Misfit:
    """An entry that does not fit into the tree, with everything below it, and the reason.

    ``reason`` ends a sentence that begins with the entry. ``below`` has no order; the parent of
    each is in it too, or is the misfit itself.
    """

    entry: Entry
    reason: str
    below: tuple[Entry, ...] = ()


@dataclass(frozen=True, slots=True)
class Placement:
    """A sound tree, the entries that do not fit into it, and the corrections, as sentences."""

    tree: Tree
    misfits: tuple[Misfit, ...] = ()
    amendments: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class GuestFault:
    """An entry that breaks the rules for guests, and would have to be removed.

    ``reason`` ends a sentence that begins with the entry, which ``problem`` has as a whole.
    """

    entry: Entry
    reason: str
    problem: DatabaseProblem


@dataclass(frozen=True, slots=True)
class Examination:
    """The readable part of a database, and all its problems.

    Attributes:
        contents: the rows, and the problems of the file.
        placement: the sound tree that the rows form, and the entries that do not fit into it.
        problems: all findings, those of the file first, then by inode.
    """

    contents: Contents
    placement: Placement
    problems: tuple[DatabaseProblem, ...]

    @property
    def is_readable(self) -> bool:
        """Whether anything in the database is readable."""
        return bool(self.contents.rows)

    @property
    def is_sound(self) -> bool:
        """Whether there are no problems but warnings."""
        return all(problem.severity is Severity.WARNING for problem in self.problems)

    @property
    def is_refused(self) -> bool:
        """Whether the daemon refuses to start with it."""
        return any(problem.severity is Severity.REFUSED for problem in self.problems)


@dataclass(frozen=True, slots=True)
class Repair:
    """A sound tree made from a damaged database.

    Attributes:
        misfits: the old entries that are left out, and go to the side directory.
        amendments: all other changes, as sentences.
        lost_pages: the bytes of damaged pages, by number; empty for a missing page.
    """

    tree: Tree
    misfits: tuple[Misfit, ...]
    amendments: tuple[str, ...]
    lost_pages: tuple[tuple[int, bytes], ...]

    @property
    def has_losses(self) -> bool:
        """Whether the new database may lack something that the old one had."""
        return bool(self.misfits or self.lost_pages)


def plan_repair(examination: Examination) -> Repair:
    """Return the sound tree that is closest to the readable rows.

    After a loss the time of the tree is set to 0: should the database meet another node that is at
    the same version, the other one's tree wins.
    """
    placement = examination.placement
    tree, misfits = Tree.from_entries(placement.tree.entries()), list(placement.misfits)
    for fault in list(guest_faults(tree)):
        misfits.append(Misfit(tree.remove(fault.entry.inode), fault.reason))
    repair = Repair(tree, tuple(misfits), placement.amendments, examination.contents.lost_pages)
    if repair.has_losses or repair.amendments:
        tree.put(replace(tree.root, mtime=0))
    Memdb(tree, now_s=0)  # the daemon will do the same
    return repair


def perform_repair(repair: Repair, target: Path) -> Path | None:
    """Write the repaired database, and what is left out beside it; return where, if anything."""
    side = side_directory_of(target)
    refuse_existing(target)
    if repair.has_losses:
        save(repair.misfits, repair.lost_pages, side)
    build(repair.tree, target)
    return side if repair.has_losses else None


def side_directory_of(target: Path) -> Path:
    """Return the directory for everything that does not fit into a repaired database."""
    return target.with_name(target.name + SIDE_DIRECTORY_ENDING)


def place(claims: Claims) -> Placement:
    """Build a tree from rows. A sound database stays as it is.

    Of two entries with one number or one place the one with the higher version stays, and one
    whose page is in use before one that is adrift. Rules about guests play no part.
    """
    winners, misfits = _one_for_each_inode(claims.others)
    below = _by_parent(winners.values())
    placed, reasons = _walk(below)
    root, amendments = _root_of(claims.root, placed.values(), winners.values())
    misfits += _misfits_of(winners, below, placed, reasons)
    if claims.root is not None and claims.root.entry.data:
        misfits.append(_content_of(claims.root.entry))
    misfits += [_content_of(entry) for entry in placed.values() if _has_odd_content(entry)]
    tree = Tree(root)
    for entry in placed.values():
        fitting, changes = _fit_entry(entry, root.version)
        amendments += [*winners[entry.inode].substitutions, *changes]
        tree.put(fitting)
    return Placement(tree, tuple(misfits), tuple(amendments))


def guest_faults(tree: Tree) -> Iterator[GuestFault]:
    """Yield the problems of a tree's guests.

    Of several configurations with one id the one with the highest version is right.

    Source: docs/protocol/filesystem.md, "Guest list".
    """
    first: dict[int, Entry] = {}
    configurations = []
    for directory, path in _guest_directories(tree):
        if directory.is_directory:
            configurations += tree.children(directory.inode)
        else:
            reason = "is a file, where only a directory can be"
            yield _fault(Kind.FILE_AS_GUEST_DIRECTORY, directory, path, reason)
    for entry in sorted(configurations, key=lambda entry: (-entry.version, entry.inode)):
        path = tree.path_of(entry.inode)
        guest = parse_guest_path(path)
        if guest is None or entry.is_directory:
            continue
        winner = first.setdefault(guest.vmid, entry)
        if winner is not entry:
            other = printable(tree.path_of(winner.inode))
            versions = f"version {winner.version} against {entry.version}"
            reason = f"has the VM id of '{other}', which is newer ({versions})"
            yield _fault(Kind.DUPLICATE_VMID, entry, path, reason)


def _guest_directories(tree: Tree) -> Iterator[tuple[Entry, bytes]]:
    """Yield entries at the paths of guest directories."""
    nodes = tree.child(ROOT_INODE, NODES_DIRECTORY)
    for node in tree.children(nodes.inode) if nodes else ():
        for name in KIND_OF_DIRECTORY:
            path = b"/".join((NODES_DIRECTORY, node.name, name))
            entry = tree.child(node.inode, name)
            if entry is not None and parse_guest_path(path + b"/1.conf"):
                yield entry, path


def _fault(kind: Kind, entry: Entry, path: bytes, reason: str) -> GuestFault:
    sentence = f"inode {entry.inode} ('{printable(path)}') {reason}"
    return GuestFault(entry, reason, DatabaseProblem(kind, Severity.REFUSED, sentence, entry.inode))


def _one_for_each_inode(others: Iterable[Claim]) -> tuple[dict[Inode, Claim], list[Misfit]]:
    winners: dict[Inode, Claim] = {}
    misfits = []
    for claim in sorted(others, key=_rank, reverse=True):
        winner = winners.setdefault(claim.entry.inode, claim)
        if winner is not claim:
            misfits.append(Misfit(claim.entry, f"has the number of {entry_label(winner.entry)}"))
    return winners, misfits


def _by_parent(claims: Iterable[Claim]) -> dict[Inode, list[Claim]]:
    below = defaultdict(list)
    for claim in sorted(claims, key=_rank, reverse=True):
        below[claim.entry.parent].append(claim)
    return dict(below)


def _rank(claim: Claim) -> tuple[bool, int, int]:
    """Return the key that decides which of two conflicting entries stays; the higher one does."""
    return not claim.is_adrift and not claim.missing_bytes, claim.entry.version, claim.entry.inode


def _walk(below: Mapping[Inode, list[Claim]]) -> tuple[dict[Inode, Entry], dict[Inode, str]]:
    """Return all entries that are reachable from the root, and why some of them cannot stay."""
    placed: dict[Inode, Entry] = {}
    reasons: dict[Inode, str] = {}
    waiting = [ROOT_INODE]
    while waiting:
        taken: dict[bytes, Entry] = {}
        for claim in below.get(waiting.pop(), ()):
            entry = claim.entry
            if reason := _unfit(claim):
                reasons[entry.inode] = reason
            elif entry.name in taken:
                reasons[entry.inode] = f"has the path of {entry_label(taken[entry.name])}"
            else:
                taken[entry.name] = placed[entry.inode] = entry
        waiting += [entry.inode for entry in taken.values() if entry.is_directory]
    return placed, reasons


def _unfit(claim: Claim) -> str | None:
    entry = claim.entry
    if claim.missing_bytes:
        return f"lacks the last {claim.missing_bytes} bytes of its content"
    if fault := name_fault(entry.name):
        return fault
    if entry.inode > INODE_MAX or entry.version > INODE_MAX:
        return "has an invalid inode number"
    if entry.size > FILE_SIZE_BYTES_MAX and not entry.is_directory:
        return "is larger than a file can be"
    return None


def _root_of(
    claim: Claim | None, placed: Collection[Entry], known: Iterable[Claim]
) -> tuple[Entry, list[str]]:
    """Return the root of the new tree, and its corrections.

    Where the version row does not say it, the version is the highest that any row has.
    """
    amendments = list(claim.substitutions) if claim else []
    stored = claim.entry.version if claim else 0
    version = stored if 0 < stored <= VERSION_MAX else 1
    if version != stored or any(entry.inode > version for entry in placed):
        numbers = [max(claim.entry.inode, claim.entry.version) for claim in known]
        version = max([version, *(number for number in numbers if number <= INODE_MAX)])
    if claim is None:
        amendments.append(f"the version row is missing, and recreated with version {version}")
    elif version != stored:
        amendments.append(f"the version of the tree is changed from {stored} to {version}")
    if claim and claim.entry.name != ROOT_NAME:
        amendments.append(f"the row of inode 0 gets the name {ROOT_NAME.decode()} again")
    writer, mtime = (claim.entry.writer, claim.entry.mtime) if claim else (0, 0)
    root = Entry(ROOT_INODE, ROOT_INODE, version, writer, mtime, EntryType.DIRECTORY, b"")
    return root, amendments


def _fit_entry(entry: Entry, version: int) -> tuple[Entry, list[str]]:
    """Return an entry that is valid in a tree of this version, and its corrections."""
    changes = []
    if _has_odd_content(entry):
        entry = replace(entry, size=0, data=b"")
        changes.append(f"{entry_label(entry)} is a directory, and loses its content")
    if entry.version > version:
        changes.append(f"{entry_label(entry)} gets the version {version}, it had {entry.version}")
        entry = replace(entry, version=version)
    return entry, changes


def _has_odd_content(entry: Entry) -> bool:
    return entry.is_directory and bool(entry.data)


def _misfits_of(
    winners: Mapping[Inode, Claim],
    below: Mapping[Inode, list[Claim]],
    placed: Mapping[Inode, Entry],
    reasons: Mapping[Inode, str],
) -> list[Misfit]:
    """Return the remaining entries, grouped by their topmost ancestor."""
    left = {inode: claim.entry for inode, claim in winners.items() if inode not in placed}
    missing = {entry.parent for entry in left.values()} - winners.keys() - {ROOT_INODE, NOWHERE}
    results = [
        Misfit(top, "is missing", _take_below(top, below, left))
        for top in map(_missing_directory, sorted(missing))
    ]
    misfits = []
    for inode in sorted(left):
        reason = reasons.get(inode) or _reason_of(left[inode], winners)
        if reason is not None:
            misfits.append((left[inode], reason))
    for top, _ in misfits:
        left.pop(top.inode)
    results += [Misfit(top, reason, _take_below(top, below, left)) for top, reason in misfits]
    while left:
        top = left.pop(_lowest_of_a_ring(left))
        results.append(Misfit(top, "is its own ancestor", _take_below(top, below, left)))
    return results


def _reason_of(entry: Entry, winners: Mapping[Inode, Claim]) -> str | None:
    parent = winners.get(entry.parent)
    if parent is None:
        return "has no parent directory"
    if not parent.entry.is_directory:
        return f"has a file as its parent: {entry_label(parent.entry)}"
    return None


def _missing_directory(inode: Inode) -> Entry:
    """Return a substitute for a directory without a row."""
    return Entry(inode, NOWHERE, 0, 0, 0, EntryType.DIRECTORY, b"missing-directory")


def _take_below(
    top: Entry, below: Mapping[Inode, list[Claim]], left: dict[Inode, Entry]
) -> tuple[Entry, ...]:
    """Remove an entry and all below it from the remaining ones, and return them."""
    taken = []
    waiting = [top]
    while waiting:
        directory = waiting.pop()
        if not directory.is_directory:
            continue
        for claim in below.get(directory.inode, ()):
            if left.pop(claim.entry.inode, None) is not None:
                taken.append(claim.entry)
                waiting.append(claim.entry)
    return tuple(taken)


def _lowest_of_a_ring(left: Mapping[Inode, Entry]) -> Inode:
    """Return an entry that is its own ancestor. All remaining entries are below such cycles."""
    inode = next(iter(left))
    trail: dict[Inode, None] = {}
    while inode not in trail:
        trail[inode] = None
        inode = left[inode].parent
    numbers = list(trail)
    return min(numbers[numbers.index(inode) :])


def _content_of(entry: Entry) -> Misfit:
    content = replace(entry, type=EntryType.FILE)
    return Misfit(content, "is a directory and had this as its content")


def save(misfits: Sequence[Misfit], pages: Iterable[tuple[int, bytes]], side: Path) -> None:
    """Write everything that a repair leaves out to a new directory.

    Each misfit is named after its inode, so that nothing can get lost among equal or impossible
    names; what is below keeps its name where it can. ``report.json`` has a line for every entry,
    with its fields, the reason, and its file.
    """
    try:
        side.mkdir(mode=DIRECTORY_MODE)
        lines = [line for misfit in misfits for line in _save_misfit(misfit, side)]
        for number, content in pages:
            name = f"page-{number}.bin" if content else None
            lines.append({"page": number, "saved": name})
            if name:
                (side / name).write_bytes(content)
        report = side / REPORT_NAME
        report.write_text("".join(json.dumps(line) + "\n" for line in lines))
        for path in (report, *side.glob("page-*.bin")):
            path.chmod(FILE_MODE)
    except FileExistsError as error:
        raise StorageError(f"{error.filename} exists; nothing is overwritten") from error
    except OSError as error:
        raise StorageError(f"cannot write {error.filename}: {error.strerror}") from error


def _save_misfit(misfit: Misfit, side: Path) -> Iterator[dict[str, object]]:
    below: Mapping[Inode, list[Entry]] = defaultdict(list)
    for entry in misfit.below:
        below[entry.parent].append(entry)
    waiting = [(misfit.entry, _free_path(misfit.entry, side), misfit.reason)]
    while waiting:
        entry, path, reason = waiting.pop()
        yield _line_of(entry, reason, path.relative_to(side))
        if not entry.is_directory:
            write_file(entry, path)
            continue
        path.mkdir(mode=DIRECTORY_MODE)
        names = Counter(child.name for child in below[entry.inode])
        reason = f"is below inode {entry.inode}"
        for child in below[entry.inode]:
            is_plain = names[child.name] == 1 and _is_file_name(child.name)
            place = path / os.fsdecode(child.name) if is_plain else _free_path(child, path)
            waiting.append((child, place, reason))


def _is_file_name(name: bytes) -> bool:
    return name_fault(name) is None and len(name) <= FILE_NAME_BYTES_MAX


def _free_path(entry: Entry, directory: Path) -> Path:
    """Return an unused path that begins with the inode number."""
    name = printable(entry.name).replace("/", "\\x2f")[:_NAME_LETTERS_MAX]
    path = directory / f"{entry.inode}-{name}"
    count = 1
    while path.exists():
        count += 1
        path = directory / f"{entry.inode}-{name}-{count}"
    return path


def _line_of(entry: Entry, reason: str, path: Path) -> dict[str, object]:
    return {
        "saved": str(path),
        "reason": f"{entry_label(entry)} {reason}",
        "inode": entry.inode,
        "parent": entry.parent,
        "version": entry.version,
        "writer": entry.writer,
        "mtime": entry.mtime,
        "type": int(entry.type),
        "name": entry.name.hex(),
        "size": entry.size,
    }
