"""Finds the trees that this node has lost, and merges them."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import typer

from pmxcfs.cli.ctl.merge import report
from pmxcfs.cli.ctl.merge.steps import carry_out, lay_out, merged_checksums, remember
from pmxcfs.cli.db.check import examine
from pmxcfs.cli.output import notes, out, plural, printable
from pmxcfs.errors import StorageError
from pmxcfs.merge.comparison import MergePlan, plan_merge
from pmxcfs.storage.database import write_database
from pmxcfs.storage.kept.common_trees import Note, bases_of, note_merged, note_of
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.newcomer import COROSYNC_CONF
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree


@dataclass(frozen=True, slots=True)
class Lost:
    """A tree that has lost, and what the cluster lacks of it; no plan without a common tree."""

    path: Path
    note: Note | None
    kept: Tree
    current: Tree
    plan: MergePlan | None
    has_own_corosync_conf: bool


def merge_all(
    database: Path, mountpoint: Path, *, is_agreed: bool, is_dry_run: bool, with_removals: bool
) -> bool:
    """Merge the kept trees beside a database, one by one; return whether nothing is left to do.

    Raises:
        StorageError: a tree cannot be read.
        OSError: the node is read-only, or the disk failed.
    """
    is_done, is_any = True, False
    for lost in _unmerged(database, mountpoint):
        is_any = True
        if lost.has_own_corosync_conf:
            report.show_corosync_conf(lost.path)
        if lost.plan is None:
            report.show_sides(lost.path, lost.kept, lost.current)
            is_done &= _is_dismissed(lost, is_agreed=is_agreed, is_dry_run=is_dry_run)
            continue
        if not (lost.plan.is_empty and lost.has_own_corosync_conf):
            report.show_plan(lost.plan, lost.note, with_removals=with_removals)
        if is_dry_run or not _is_confirmed(lost.plan, is_agreed, with_removals):
            is_done = False
            continue
        is_done &= _carry_out(lost, lost.plan, mountpoint, with_removals=with_removals)
    if not is_any:
        out.print("There is nothing to merge on this node.")
    return is_done


def _unmerged(database: Path, mountpoint: Path) -> Iterator[Lost]:
    """Yield the kept trees that nobody has merged, the oldest first."""
    for path in KeptTrees(database, write_database).kept():
        note = note_of(path)
        if note is not None and (note.is_merged or note.is_rescued):
            continue
        if note is not None and note.checksum in merged_checksums(mountpoint):
            note_merged(path, note)  # on another node, which had kept the same tree
            continue
        kept, current = _tree_of(path), _tree_of(database)  # which an earlier merge has changed
        bases = [_tree_of(base) for base in bases_of(path)]
        is_own = _corosync_conf_in(kept) not in map(_corosync_conf_in, (current, *bases[-1:]))
        yield Lost(path, note, kept, current, plan_merge(bases, kept, current), is_own)


def _corosync_conf_in(tree: Tree) -> bytes | None:
    entry = tree.find(COROSYNC_CONF)
    return None if entry is None else entry.data


def _tree_of(database: Path) -> Tree:
    examination = examine(database, is_complete=True)
    if not examination.is_sound:
        raise StorageError(f"{database} is damaged: see pmxcfs-db check {database}")
    return examination.placement.tree


def _is_confirmed(plan: MergePlan, is_agreed: bool, with_removals: bool) -> bool:
    count = len(plan.changes) + len(plan.directories) + len(plan.removals) * with_removals
    if is_agreed or not (count or plan.removals):
        return True
    question = f"Merge {plural(count, 'change')} into the cluster?"
    return typer.confirm(question if count else "Leave these files in the cluster?", err=True)


def _carry_out(lost: Lost, plan: MergePlan, mountpoint: Path, *, with_removals: bool) -> bool:
    """Merge a tree; return whether nothing is left to do."""
    failed = carry_out(plan, mountpoint, with_removals=with_removals)
    for change, reason in failed:
        notes.print(f"not merged: {printable(change.path)}: {reason}")
    if failed:
        notes.print("The rest is merged. Run pmxcfs-ctl merge again.")
        return False
    if plan.conflicts:
        directory = _free_directory(lost.path)
        lay_out(plan.conflicts, directory)
        guests = (*Memdb(lost.kept, 0).guests, *Memdb(lost.current, 0).guests)
        report.show_ways_out(plan.conflicts, directory, mountpoint, {each.vmid for each in guests})
    if lost.note is not None:
        remember(lost.note.checksum, mountpoint)
        note_merged(lost.path, lost.note)
    out.print("Merged." if plan.changes or plan.directories else "Done.")
    return not plan.conflicts and not lost.has_own_corosync_conf


def _free_directory(kept: Path) -> Path:
    """Return a new directory beside the database, named after the date of the kept tree."""
    name = kept.name.replace(".lost-", ".merge-")
    names = (name, *(f"{name}.{number}" for number in range(2, 1000)))
    return next(place for each in names if not (place := kept.with_name(each)).exists())


def _is_dismissed(lost: Lost, *, is_agreed: bool, is_dry_run: bool) -> bool:
    """Ask whether a tree need not be shown again."""
    if is_dry_run or is_agreed:  # nobody has looked at it
        return False
    if not typer.confirm("Do you have all you need of it? It is not shown again.", err=True):
        return False
    note_merged(lost.path, lost.note)
    return True
