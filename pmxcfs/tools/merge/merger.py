"""Finds this node's kept trees, and merges them into the cluster or dismisses them.

Such a copy (a *kept tree*) is saved before a synchronisation replaces the node's database.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.history.author_lookup import MERGE_NAME
from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from pmxcfs.core.storage.kept.merge_bases import bases_of, branch_of, mark_merged, read_metadata
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import has_unsaved_tree
from pmxcfs.core.terminal.output import notes, out, plural, printable
from pmxcfs.core.three_way.files import ThreeTrees, Versions
from pmxcfs.core.three_way.results import Conflict, ConflictReason, Removals
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Ask
from pmxcfs.tools.executor.dialogue import ask_yes_no
from pmxcfs.tools.executor.run import Job, OutdatedPlanError, execute
from pmxcfs.tools.merge import records, report
from pmxcfs.tools.merge.conflict_commands import abridged, instructions, quote_path, text_of
from pmxcfs.tools.merge.planning import Objection, files_of, plan_merge
from pmxcfs.tools.merge.suggestions import free_vmids, objections_to, renumbered
from pmxcfs.tools.offline.check import load_undamaged_tree
from pmxcfs.tools.planner.decisions import Reason
from pmxcfs.tools.planner.plan import FileChange, Files, Plan, files_after
from pmxcfs.tools.system.check_facts import CheckFacts
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import GuestActivity
from pmxcfs.tools.timeline.lookup import versions_of

_REMOVALS_MARKER = "removals-offered"
"""A marker file in a conflict directory: ``--removals`` can still apply skipped removals."""


class _Sides(NamedTuple):
    """What the suggestions for conflicts are checked with. ``present`` is after the merge."""

    present: Files
    kept: Files
    ask: Ask
    objection: Objection


@dataclass(slots=True)
class Merger:
    """Carries out one run of ``pmxcfs-ctl merge``, with its command line options.

    Attributes:
        assume_yes: whether to merge without asking for confirmation (``--yes``).
        is_forced: whether to move and remove guests even if they are in use (``--force``).
    """

    database: Path
    mountpoint: Path
    assume_yes: bool
    is_dry_run: bool
    is_forced: bool = False
    _totals: report.Totals = field(default_factory=report.Totals)

    def command(self, *options: str) -> str:
        """Return a ``pmxcfs-ctl merge`` command line with these options, as a suggestion."""
        words = ["pmxcfs-ctl merge", *options]
        if self.is_forced:
            words.append("--force")
        if self.database.parent != STATE_DIR:
            words += ["--state-dir", quote_path(self.database.parent)]
        if self.mountpoint != MOUNTPOINT:
            words += ["--mountpoint", quote_path(self.mountpoint)]
        return " ".join(words)

    def merge(self, *, with_removals: bool) -> bool:
        """Merge the changes that this node lost in a split brain back into the cluster.

        They are read from the node's kept trees, oldest first. With ``with_removals``, files
        that this node deleted during the split are deleted in the cluster too. Returns whether
        everything was merged.

        Raises:
            StorageError: the node's current database cannot be read.
            OSError: the node is read-only, or the disk failed.
        """
        offers = sorted(
            self.database.parent.glob(f"{self.database.name}.merge-*/{_REMOVALS_MARKER}")
        )
        paths = list(self._unmerged())
        removals = Removals.TOO if with_removals else Removals.LEAVE
        if with_removals and not paths:
            kept = KeptTrees(self.database).kept()
            paths = [
                path for path in kept if _conflict_directory(path) / _REMOVALS_MARKER in offers
            ]
            removals = Removals.ONLY
        if not paths:
            self._report_nothing()
            return True
        results = [self._merge(path, removals) for path in paths]
        if self._totals.has_finished_any:  # --removals only applies to the latest merge
            for offer in offers:
                offer.unlink()
        report.show_totals(self._totals, is_dry_run=self.is_dry_run)
        return all(results)

    def dismiss(self) -> bool:
        """Stop warning about the changes that this node lost in a split brain; do not merge them.

        The kept trees that hold these changes stay on disk. Returns false if the warning
        remains, because this is a dry run or the operator declined.
        """
        paths = list(self._unmerged())
        for path in paths:
            report.show_tree(path, read_metadata(path))
        if not paths:
            self._report_nothing()
            return True
        if self.is_dry_run:
            report.show_command("To dismiss these changes:", self.command("--dismiss"))
            return False
        question = "Dismiss these changes? They will not be offered for merging again."
        if not self.assume_yes and not self._ask(question, "--dismiss"):
            return False
        for path in paths:
            mark_merged(path, read_metadata(path))
        out.print(
            f"Dismissed the changes in {plural(len(paths), 'kept tree')}. Kept trees "
            "stay on disk; to list them, run pmxcfs-db files"
        )
        return True

    def _unmerged(self) -> Iterator[Path]:
        """Yield the kept trees that no node has merged yet."""
        merged = records.merged_trees(self.mountpoint)
        for path in KeptTrees(self.database).kept():
            metadata = read_metadata(path)
            if metadata is None or (metadata.is_unmerged and metadata.checksum not in merged):
                yield path
            elif metadata.is_unmerged and not self.is_dry_run:
                mark_merged(path, metadata)  # another node with the same tree has merged it

    def _report_nothing(self) -> None:
        if has_unsaved_tree(self.database):
            raise CommandError(
                "this node's changes are only in memory, because the disk has not stored them yet. "
                "Try again. If this persists, run 'pmxcfs-ctl explain', and do not reboot"
            )
        out.print("There is nothing to merge on this node. To check the others: pmxcfs-ctl explain")

    def _merge(self, path: Path, removals: Removals) -> bool:
        """Show the changes that this node lost in a split brain, and apply them once confirmed.

        ``path`` is the kept tree that holds these changes. ``removals`` says whether files
        that this node deleted during the split are deleted in the cluster too. Return True if no
        conflicts, unapplied changes or damage remain, or if the operator has dismissed them.
        """
        options = () if removals is Removals.LEAVE else ("--removals",)
        try:
            kept = load_undamaged_tree(path)
        except StorageError as error:
            notes.print(f"{error}. To dismiss this kept tree, run {self.command('--dismiss')}")
            self._totals.left += 1
            return False
        bases = self._bases(path, removals)
        mount = Mount(self.mountpoint)
        trees = ThreeTrees(bases, kept, load_undamaged_tree(self.database))
        activity = GuestActivity(mount.text)
        ask = CheckFacts(host.name for host in settings_of(mount.text(COROSYNC_CONF)).hosts)
        plan, conflicts = self._plan(trees, removals, activity, ask)

        def plan_again() -> Plan:
            nonlocal trees, conflicts  # the conflicts are saved as they are now
            trees = ThreeTrees(bases, kept, load_undamaged_tree(self.database))
            now = activity if self.assume_yes else GuestActivity(mount.text)
            latest, conflicts = self._plan(trees, removals, now, ask)
            return latest

        def offer_removals(now: ThreeTrees, mode: Removals) -> None:
            """Print the command if it would merge one of the changes that wait for it."""
            waiting = {(x.versions.path, x.name) for x in conflicts if x.is_removal}
            left = self._plan(now, mode, activity, ask)[1] if waiting else []
            if waiting - {(x.versions.path, x.name) for x in left}:
                command = self.command("--removals")
                report.show_command("To apply this node's removals too:", command)

        report.show_origin(plan, path, read_metadata(path), has_base=trees.has_base)
        is_first = removals is not Removals.ONLY  # the second run applies the skipped removals
        report.show_plan(plan, activity, is_recorded=trees.has_base and is_first)
        if not trees.has_base:
            sides = _Sides(*files_of(trees), ask, activity.objection)
            return self._save_without_base(path, plan, conflicts, sides)
        count = len(plan.changes)
        has_removals = any(each.is_removal for each in conflicts)
        if self.is_dry_run:
            self._totals.add(count, _count_left(plan, conflicts))
            purpose = "To run this merge:" if count or conflicts else "To clear the warning:"
            report.show_command(purpose, self.command(*options))
            offer_removals(trees, Removals.TOO)
            return not (count or conflicts)
        if not self.assume_yes and (count or has_removals):
            question = f"Merge {plural(count, 'change')} into the cluster?"
            if not self._ask(
                question
                if count
                else "Finish the merge without applying this node's file removals?",
                *options,
            ):
                offer_removals(trees, Removals.TOO)
                report.show_command("To discard this node's changes:", self.command("--dismiss"))
                self._totals.add(0, count + len(conflicts))
                return False
        try:
            failed = execute(plan, Job(MERGE_NAME, plan_again, goes_on=_goes_on), mount)
        except OutdatedPlanError:
            out.print(
                "\nThe cluster's files changed in the meantime. This is the updated merge plan."
            )
            return self._merge(path, removals)
        if failed:
            for change, reason in failed.items():
                notes.print(f"not merged: {printable(change.path)}: {reason}")
            report.show_command("To merge the rest:", self.command(*options))
            self._totals.add(max(0, count - len(failed)), len(failed) + len(conflicts))
            return False
        present, kept_files = files_of(trees)
        sides = _Sides(files_after(present, plan.changes), kept_files, ask, activity.objection)
        left = _count_left(plan, conflicts)
        self._finish(path, plan, conflicts, sides, is_first=is_first)
        self._totals.add(count, left, _conflict_directory(path) if conflicts else None)
        if any(each.is_removal for each in conflicts):
            merged = ThreeTrees(bases, kept, load_undamaged_tree(self.database))
            offer_removals(merged, Removals.ONLY)
        return not left

    def _plan(
        self, trees: ThreeTrees, removals: Removals, activity: GuestActivity, ask: Ask
    ) -> tuple[Plan, list[Conflict]]:
        look_up = partial(versions_of, state_dir=self.database.parent, mountpoint=self.mountpoint)
        if self.is_forced:
            return plan_merge(trees, removals, ask=ask, versions_of=look_up)
        return plan_merge(trees, removals, activity.objection, ask, look_up)

    def _bases(self, path: Path, removals: Removals) -> list[Tree]:
        """Load the possible common ancestors for a three-way merge of the kept tree ``path``.

        The daemon has saved them as files next to that tree. If they cannot be used, print the
        reason and return an empty list.

        ``removals`` is the merge's mode for deleted files: whether to apply the tree's deletions.
        """
        merged = records.merged_trees(self.mountpoint).values()
        if removals is not Removals.ONLY and any(branch_of(path) in words for words in merged):
            # An earlier merge has given the cluster changes from this side of the partition, so the
            # stored base is out of date. Removals.ONLY is exempt: the earlier merge was of this
            # very tree, and only its deletions are left to apply.
            out.print(
                "Another kept tree from this node's side of the partition has already been "
                "merged, so the merge base (the last state that both sides shared) is out of "
                "date."
            )
            return []
        try:
            return [load_undamaged_tree(base) for base in bases_of(path)]
        except StorageError as error:
            notes.print(
                f"The merge base (the last state that both sides shared) cannot be read: {error}"
            )
            return []

    def _finish(
        self,
        path: Path,
        plan: Plan,
        conflicts: Sequence[Conflict],
        sides: _Sides,
        *,
        is_first: bool,
    ) -> None:
        """Finish the merge of the kept tree ``path``: save its conflicts, and mark it merged.

        The warning about its unmerged changes then disappears on all nodes.

        ``is_first`` is false for a second run, which applies the file deletions that the first
        merge left out. No VMIDs are suggested then.
        """
        directory = _conflict_directory(path)
        metadata = read_metadata(path)
        vmids = free_vmids(sides.present, sides.kept, records.proposed_vmids(self.mountpoint))
        vmid_conflicts = [
            each.versions for each in conflicts if each.reason is ConflictReason.NUMBER
        ]
        offered = dict(zip(vmid_conflicts, vmids, strict=False)) if is_first else {}
        if conflicts:
            self._save_conflicts(plan, conflicts, directory, offered, sides)
        if is_first and any(each.is_removal for each in conflicts):
            (directory / _REMOVALS_MARKER).touch(0o600)
        # The record is in /etc/pve, for all nodes to see. The mark is in a file beside ``path``.
        if is_first and metadata is not None:
            records.record_merged(
                metadata.checksum, branch_of(path), offered.values(), self.mountpoint
            )
        mark_merged(path, metadata)
        self._totals.has_finished_any = True

    def _save_without_base(
        self, path: Path, plan: Plan, conflicts: Sequence[Conflict], sides: _Sides
    ) -> bool:
        """Save the files that differ between a kept tree and the cluster, to merge by hand.

        This is the fallback when there is no common ancestor for a three-way merge. ``path`` is the
        kept tree. Return True if the operator confirms that it is no longer needed.
        """
        directory = _conflict_directory(path)
        if self.is_dry_run:
            report.show_command("To save all versions of these files:", self.command("--yes"))
        else:
            self._save_conflicts(plan, conflicts, directory, {}, sides)
            # By default the tree stays marked as unmerged: another node may have the merge base.
            question = (
                "Have you copied everything you need from the saved files? If so, these changes "
                "will not be offered for merging again."
            )
            if not self.assume_yes and self._ask(question, "--dismiss"):  # --yes must not dismiss
                mark_merged(path, read_metadata(path))
                return True
            report.show_command(
                "Once you have copied everything you need, dismiss these changes:",
                self.command("--dismiss"),
            )
        self._totals.add(0, len(plan.failures), directory)
        return False

    def _save_conflicts(
        self,
        plan: Plan,
        conflicts: Sequence[Conflict],
        directory: Path,
        vmids: dict[Versions, int],
        sides: _Sides,
    ) -> None:
        records.save_conflicts(conflicts, directory)
        check = partial(objections_to, sides.present, renumbered(sides.kept, vmids), ask=sides.ask)
        commands = instructions(
            conflicts, directory, self.mountpoint, vmids, check, sides.objection
        )
        summary = directory / "left.txt"
        text = report.conflict_summary(plan, conflicts) + text_of(commands)
        write_atomically(summary, text.encode())
        out.print(text_of(abridged(commands, summary)), end="")

    def _ask(self, question: str, *options: str) -> bool:
        """Ask a yes/no question, and return whether the operator agreed.

        If not, print how to run without the question: ``pmxcfs-ctl merge OPTIONS --yes``, where
        OPTIONS are the command line flags in ``options``.
        """
        if ask_yes_no(question):
            return True
        report.show_command("To run this without confirmation:", self.command(*options, "--yes"))
        return False


def _count_left(plan: Plan, conflicts: Sequence[Conflict]) -> int:
    """Count the conflicts, and the units that are damaged afterwards."""
    return len(conflicts) + sum(x.reason is Reason.DAMAGED_AFTERWARDS for x in plan.failures)


def _goes_on(change: FileChange, failed: Collection[FileChange]) -> bool:
    """After a guest has failed, only other guests are merged."""
    return bool(parse_guest_path(change.path)) or not any(parse_guest_path(x.path) for x in failed)


def _conflict_directory(kept: Path) -> Path:
    """Return the directory for the conflicting files from the merge of a kept tree."""
    return kept.with_name(".merge-".join(kept.name.rsplit(".lost-", 1)))
