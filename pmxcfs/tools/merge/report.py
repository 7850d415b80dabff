"""Prints the plan and the result of ``pmxcfs-ctl merge``."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pmxcfs.core.storage.kept.merge_bases import KeptTreeMetadata, has_older_base
from pmxcfs.core.terminal.output import format_period, join_words, out, plural, printable
from pmxcfs.core.three_way.results import Conflict, MergeNote
from pmxcfs.core.three_way.text import changed_lines
from pmxcfs.tools.diff import difference
from pmxcfs.tools.merge.conflict_commands import quote_path
from pmxcfs.tools.merge.planning import decision_of
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind
from pmxcfs.tools.planner.plan import DIRECTORY, Plan
from pmxcfs.tools.system.proxmox import GuestActivity
from pmxcfs.tools.wording import table
from pmxcfs.tools.wording import text as wording

SHOWN_MAX = 6
"""The maximum number of diff lines printed per conflict."""

SEPARATE_MAX = 3
"""If more conflicts than this have the same reason, it is printed only once."""


@dataclass(slots=True)
class Totals:
    """The totals of one ``pmxcfs-ctl merge`` run, over all kept trees that it handles.

    Attributes:
        merged: the number of changes that were applied, or would be in a dry run.
        left: the number of conflicts and other changes that were not applied.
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
    """Print the effects of a merge, and which kept tree its changes come from."""
    for line in table.lines_below([*plan.of_kind(Kind.EFFECT), *plan.of_kind(Kind.UNCHECKED)]):
        out.print(line)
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


def show_plan(plan: Plan, conflicts: Sequence[Conflict]) -> None:
    """Print the table of the changes, and then everything that is not merged."""
    changes = (each for each in plan.changes if each.before is not DIRECTORY)
    if rows := table.rows_of(changes, lambda *_: ("this node",)):
        out.print("\n".join(["", *table.table_lines(rows)]))
    directories = (x for x in plan.failures if x.reason is MergeNote.DIRECTORY_WITHOUT_BASE)
    _show_list("Only on this node:", (f"{wording.name_of(x.subject)}/" for x in directories))
    removals = _conflict_lines([each for each in conflicts if each.is_removal], 0)
    _show_list("These files stay in the cluster, unless you add --removals:", removals)
    others = _conflict_lines([each for each in conflicts if not each.is_removal], SHOWN_MAX)
    _show_list("Conflicts (the cluster's version is kept until you resolve them):", others)
    _show_list("If these conflicts were merged:", _avoided_harm(plan))
    _show_list("Skipped:", (line for _, line in wording.lines_of(plan.of_kind(Kind.KEPT))))


def warn_of_guests(plan: Plan, activity: GuestActivity) -> None:
    """Name the guests that a merge moves or removes, although they are not known to be stopped."""
    paths = [each.source or each.path for each in plan.changes if each.source or each.after is None]
    warnings = (activity.objection(path) or activity.doubt(path) for path in paths)
    _show_list("Make sure that these guests are stopped:", filter(None, warnings))


def conflict_summary(plan: Plan, conflicts: Sequence[Conflict]) -> str:
    """Return text that lists each merge conflict, its reason, and what this node had changed.

    The caller saves it as ``left.txt``, in the directory with the conflicting files.
    """
    lines = (*_conflict_lines(conflicts, None), *_avoided_harm(plan))
    return "".join(f"{line}\n" for line in lines)


def show_command(purpose: str, command: str) -> None:
    """Print a command on a line of its own, so that it can be copied."""
    out.print(f"\n{purpose}\n    {command}")


def _show_list(title: str, lines: Iterable[str]) -> None:
    if text := "\n  ".join(lines):
        out.print(f"\n{title}\n  {text}")


def _avoided_harm(plan: Plan) -> list[str]:
    return [line for _, line in wording.lines_of(plan.of_kind(Kind.NOTE))]


def _conflict_lines(conflicts: Sequence[Conflict], shown_max: int | None) -> Iterator[str]:
    """Yield the report's lines for each conflict: its reason, then a diff of this node's changes.

    Each diff is cut off after ``shown_max`` lines. With a limit, many conflicts that have the same
    reason are only listed; ``left.txt`` has their diffs.
    """
    groups = defaultdict(list)
    for conflict in conflicts:
        decision = decision_of(conflict)
        groups[decision.reason, decision.details].append((decision, conflict))
    for group in groups.values():
        reason = wording.sentence_of(group[0][0])
        if shown_max is not None and len(group) > SEPARATE_MAX:
            yield f"{reason}, for each of these:"
            yield from (f"    {_name(decision)}" for decision, _ in group)
            continue
        for decision, conflict in group:
            yield f"{_name(decision)}: {reason}"
            lines = _diff(conflict) if shown_max != 0 else []
            yield from (f"    {printable(line.expandtabs(1))}" for line in lines[:shown_max])
            if shown_max is not None and len(lines) > shown_max:
                yield f"    ... and {plural(len(lines) - shown_max, 'more line')}"


def _name(decision: Decision) -> str:
    subject = decision.subject
    if isinstance(subject, EntryName):
        return f"{printable(subject.path)}, {printable(subject.name)}"
    return wording.name_of(subject)


def _diff(conflict: Conflict) -> list[bytes]:
    base, kept = conflict.versions.base, conflict.versions.kept
    moves = [b"moved to " + kept.path] if base and kept and base.path != kept.path else []
    if kept is None:
        return moves
    source = base.path if base else None
    return moves + difference(kept.path, *conflict.texts, changed_lines, source=source)


def _period_text(metadata: KeptTreeMetadata | None) -> str:
    return "" if metadata is None else f" {format_period(metadata.began_s, metadata.ended_s)}"
