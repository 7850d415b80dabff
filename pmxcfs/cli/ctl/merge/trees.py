"""Finds the kept trees of this node, and merges or dismisses them."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import typer

from pmxcfs.cli.ctl.merge import report, steps
from pmxcfs.cli.db.check import sound_tree_of
from pmxcfs.cli.output import notes, out, plural, printable
from pmxcfs.errors import StorageError
from pmxcfs.merge.plan import MergePlan, Reason, Removals, plan_merge
from pmxcfs.storage.kept.common_trees import bases_of, branch_of, note_merged, note_of
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

_OFFER = "removals-offered"
"""Marks the directories of the last merge that skipped removals, which can be made later."""


@dataclass(slots=True)
class Merger:
    """One run of the command.

    Attributes:
        is_agreed: whether to merge without asking.
    """

    database: Path
    mountpoint: Path
    is_agreed: bool
    is_dry_run: bool
    _tally: report.Tally = field(default_factory=report.Tally)

    def merge(self, *, with_removals: bool) -> bool:
        """Merge the kept trees one by one, the oldest first; return whether all is done.

        Raises:
            StorageError: the cluster's tree cannot be read.
            OSError: the node is read-only, or the disk failed.
        """
        offers = sorted(self.database.parent.glob(f"{self.database.name}.merge-*/{_OFFER}"))
        paths, removals = list(self._unmerged()), Removals.TOO if with_removals else Removals.LEAVE
        if with_removals and not paths:
            kept = KeptTrees(self.database).kept()
            paths = [path for path in kept if _directory_of(path) / _OFFER in offers]
            removals = Removals.ONLY
        if not paths:
            out.print("There is nothing to merge on this node.")
            return True
        results = [self._merge(path, removals) for path in paths]
        if self._tally.has_finished_any:  # only the removals of the latest merge stay on offer
            for offer in offers:
                offer.unlink()
        report.show_tally(self._tally, is_dry_run=self.is_dry_run)
        return all(results)

    def dismiss(self) -> bool:
        """End the alarms for the kept trees without merging them; return whether none is left."""
        paths = list(self._unmerged())
        for path in paths:
            report.show_tree(path, note_of(path))
        if not paths:
            out.print("There is nothing to merge on this node.")
            return True
        if not self._is_confirmed("Dismiss these changes? They will not be offered again."):
            return False
        for path in paths:
            note_merged(path, note_of(path))
        out.print(f"{plural(len(paths), 'tree')} dismissed. The files stay: see pmxcfs-db files.")
        return True

    def _unmerged(self) -> Iterator[Path]:
        merged = steps.merged_trees(self.mountpoint)
        for path in KeptTrees(self.database).kept():
            note = note_of(path)
            if note is None or (note.is_unmerged and note.checksum not in merged):
                yield path
            elif note.is_unmerged and not self.is_dry_run:
                note_merged(path, note)  # another node with the same tree has merged it

    def _merge(self, path: Path, removals: Removals) -> bool:
        """Show what the cluster lacks of a tree, ask, and merge; return whether all is done."""
        bases: list[Tree] = []
        try:
            kept = sound_tree_of(path)
        except StorageError as error:
            notes.print(f"{error}. To dismiss this tree, run pmxcfs-ctl merge --dismiss")
            self._tally.left += 1
            return False
        merged = steps.merged_trees(self.mountpoint).values()
        if removals is not Removals.ONLY and any(branch_of(path) in words for words in merged):
            # The cluster has changes of this side by now, so it no longer began with the base.
            out.print(
                "An earlier or later tree of this node's side of the split was merged already."
            )
        else:
            try:
                bases = [sound_tree_of(base) for base in bases_of(path)]
            except StorageError as error:
                notes.print(f"The tree that both sides began with cannot be read: {error}")
        current = sound_tree_of(self.database)
        plan = plan_merge(bases, kept, current, removals)
        report.show_plan(plan, path, note_of(path))
        if not plan.has_base:
            return self._lay_out_all(path, plan)
        count = len(plan.changes) + len(plan.directories)
        if self.is_dry_run:
            self._tally.add(count, len(plan.conflicts))
            return False
        if not self.is_agreed and (count or any(each.is_removal for each in plan.conflicts)):
            question = f"Merge {plural(count, 'change')} into the cluster?"
            if not self._is_confirmed(question if count else "Leave these files in the cluster?"):
                self._tally.add(0, count + len(plan.conflicts))
                return False
            current = sound_tree_of(self.database)
            if plan_merge(bases, kept, current, removals) != plan:
                out.print("\nThe cluster has changed these files in the meantime.")
                return self._merge(path, removals)
        failed = steps.carry_out(plan, self.mountpoint)
        if failed:
            for change, reason in failed:
                notes.print(f"not merged: {printable(change.file.path)}: {reason}")
            notes.print("Run the command again. If this node is read-only, see pmxcfs-ctl explain.")
            self._tally.add(count - len(failed), len(failed) + len(plan.conflicts))
            return False
        guests = {guest.vmid for tree in (kept, current) for guest in Memdb(tree, 0).guests}
        self._finish(path, plan, guests, is_first=removals is not Removals.ONLY)
        return all(each.is_removal for each in plan.conflicts)

    def _finish(self, path: Path, plan: MergePlan, guests: set[int], *, is_first: bool) -> None:
        """Write a tree's conflicts to files, and end its alarm on all nodes."""
        directory, note = _directory_of(path), note_of(path)
        numbers = steps.free_numbers(guests, self.mountpoint)
        twins = [each.versions for each in plan.conflicts if each.reason is Reason.NUMBER]
        offered = dict(zip(twins, numbers, strict=False)) if is_first else {}
        if plan.conflicts:
            steps.lay_out(plan.conflicts, report.text_of(plan.conflicts), directory)
            report.show_ways_out(directory, self.mountpoint, offered)
        if is_first and any(each.is_removal for each in plan.conflicts):
            (directory / _OFFER).touch(0o600)
        if is_first and note is not None:
            steps.remember(note.checksum, branch_of(path), offered.values(), self.mountpoint)
        note_merged(path, note)
        self._tally.add(len(plan.changes) + len(plan.directories), len(plan.conflicts), directory)
        self._tally.has_finished_any = True

    def _lay_out_all(self, path: Path, plan: MergePlan) -> bool:
        """Write out a tree that has no base. It stays on offer, as another node may have one."""
        directory = _directory_of(path)
        self._tally.add(0, len(plan.conflicts) + len(plan.directories), directory)
        if self.is_dry_run:
            return False
        steps.lay_out(plan.conflicts, report.text_of(plan.conflicts), directory)
        report.show_ways_out(directory, self.mountpoint, {})
        question = "Have you copied all that you need? This tree will not be shown again."
        if self.is_agreed or not self._is_confirmed(question):  # with --yes nobody has read it
            out.print("When you have copied all that you need, run pmxcfs-ctl merge --dismiss")
            return False
        note_merged(path, note_of(path))
        return True

    def _is_confirmed(self, question: str) -> bool:
        return not self.is_dry_run and (self.is_agreed or typer.confirm(question, err=True))


def _directory_of(kept: Path) -> Path:
    """Return the directory to which the conflicts of a kept tree are written."""
    return kept.with_name(".merge-".join(kept.name.rsplit(".lost-", 1)))
