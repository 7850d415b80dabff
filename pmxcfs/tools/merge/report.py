"""Prints the plan and the result of ``pmxcfs-ctl merge``."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from pmxcfs.core.storage.kept.merge_bases import KeptTreeMetadata, has_older_base
from pmxcfs.core.terminal.output import format_period, join_words, out, plural, printable
from pmxcfs.core.three_way.results import Conflict, MergeNote
from pmxcfs.core.three_way.text import changed_lines
from pmxcfs.core.tree.paths import MERGED_TREES
from pmxcfs.tools.diff import difference
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.merge.conflict_commands import quote_path
from pmxcfs.tools.merge.conflict_rows import about_guests, unit_of
from pmxcfs.tools.planner.decisions import Decision, Kind, Subject
from pmxcfs.tools.planner.plan import Plan, unit_at
from pmxcfs.tools.system.proxmox import GuestActivity
from pmxcfs.tools.wording import text as wording


@dataclass(slots=True)
class Totals:
    """The totals of one ``pmxcfs-ctl merge`` run, over all kept trees that it handles.

    Attributes:
        merged: the number of changes that were applied, or would be in a dry run.
        left: the number of changes that were not applied, and of units that are damaged.
        directories: the shell-quoted directories in which conflicting files were saved.
        has_finished_any: whether the merge of at least one kept tree was finished.
    """

    merged: int = 0
    left: int = 0
    directories: list[str] = field(default_factory=list)
    has_finished_any: bool = False

    def add(self, merged: int, left: int, directory: Path | None = None) -> None:
        """Add the result of merging one kept tree: ``merged`` changes applied, ``left`` not.

        ``directory`` is where the conflicting files were saved, for the operator to merge by hand.
        """
        self.merged += merged
        self.left += left
        if left and directory is not None:
            self.directories.append(quote_path(directory))


def show_totals(totals: Totals, *, is_dry_run: bool) -> None:
    """Print the last line of a merge: how many changes were merged, and how many remain."""
    merged = f"{plural(totals.merged, 'change')} {'would be merged' if is_dry_run else 'merged'}"
    where = (
        f": see {join_words(totals.directories)}" if totals.directories and not is_dry_run else "."
    )
    out.print(f"\n{merged}, {totals.left or 'nothing'} left for you{where}")


def show_tree(path: Path, metadata: KeptTreeMetadata | None) -> None:
    """Print a line that names a kept tree and the period of this node's lost changes.

    The database at ``path`` was saved before the cluster's data overwrote these changes. The period
    is left out if ``metadata`` is None.
    """
    out.print(f"{quote_path(path)} contains changes that this node made{_period_text(metadata)}.")


def show_origin(
    plan: Plan, path: Path, metadata: KeptTreeMetadata | None, *, has_base: bool
) -> None:
    """Print which kept tree the changes of a merge come from."""
    if not (plan.changes or plan.failures):
        which = "all relevant changes" if plan.of_kind(Kind.KEPT) else "all changes"
        out.print(f"The cluster already has {which} that this node made{_period_text(metadata)}.")
    elif not has_base:
        out.print(
            f"The merge base of {path} (the last state that it shared with the cluster) is not "
            "known, so nothing is merged automatically."
        )
    else:
        out.print(f"The cluster is missing changes that this node made{_period_text(metadata)}.")
    if plan.changes and has_older_base(path):
        out.print(
            "This database copy was saved by an earlier pmxcfs release, so the merge may include "
            "changes from before the network partition. Check that the changes below were made "
            "during the partition."
        )


def show_plan(plan: Plan, activity: GuestActivity, *, is_recorded: bool) -> None:
    """Print the table and its reasons. ``is_recorded`` says that ``MERGED_TREES`` changes too."""
    decisions = [*plan.decisions, *_guests_that_may_run(plan, activity)]
    if is_recorded:
        decisions.append(Kind.NOTE.of(MERGED_TREES, MergeNote.IS_RECORDED))
    if plan.changes or decisions:
        out.print()
        Dialogue().show(replace(plan, decisions=decisions), "this node")


def conflict_summary(plan: Plan, conflicts: Sequence[Conflict]) -> str:
    """Return the reasons for all conflicts, and what this node had changed in each of them.

    The caller saves it as ``left.txt``, in the directory with the conflicting files.
    """
    lines = wording.text_of([*plan.failures, *plan.of_kind(Kind.NOTE)])
    lines += ["", "What this node had changed:"]
    for conflict in conflicts:
        lines.append(wording.name_of(unit_of(conflict)))
        lines += (f"    {printable(line.expandtabs(1))}" for line in _diff(conflict))
    return "".join(f"{line}\n" for line in lines)


def show_command(purpose: str, command: str) -> None:
    """Print a command on a line of its own, so that it can be copied."""
    out.print(f"\n{purpose}\n    {command}")


def _guests_that_may_run(plan: Plan, activity: GuestActivity) -> list[Decision]:
    """Name the guests that a merge moves or removes, although they are not known to be stopped."""
    in_use: dict[Subject, str] = {}
    unknown: dict[Subject, str] = {}
    for path in (x.source or x.path for x in plan.changes if x.source or x.after is None):
        if objection := activity.objection(path):
            in_use[unit_at(path)] = objection
        elif doubt := activity.doubt(path):
            unknown[unit_at(path)] = doubt
    return [
        *about_guests(Kind.WARNING, MergeNote.MAY_RUN, in_use),
        *about_guests(Kind.UNCHECKED, MergeNote.MAY_RUN, unknown),
    ]


def _diff(conflict: Conflict) -> list[bytes]:
    base, kept = conflict.versions.base, conflict.versions.kept
    moves = [b"moved to " + kept.path] if base and kept and base.path != kept.path else []
    if kept is None:
        return [b"removed"]
    source = base.path if base else None
    return moves + difference(kept.path, *conflict.texts, changed_lines, source=source)


def _period_text(metadata: KeptTreeMetadata | None) -> str:
    return "" if metadata is None else f" {format_period(metadata.began_s, metadata.ended_s)}"
