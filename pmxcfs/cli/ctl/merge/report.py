"""What ``pmxcfs-ctl merge`` prints."""

import os
from collections.abc import Sequence
from itertools import count
from pathlib import Path

from pmxcfs.cli.ctl.merge.steps import SIDES
from pmxcfs.cli.output import out, period, printable, shell_word
from pmxcfs.merge.comparison import Conflict, MergeChange, MergePlan, Reason, files_of
from pmxcfs.storage.kept.common_trees import Note
from pmxcfs.tree.tree import Tree

VMID_MIN = 100

SHOWN_MAX = 40
"""How many files to list if the common tree is unknown."""

_REASONS = {
    Reason.OVERLAP: "both sides have changed the same part",
    Reason.REMOVED_HERE: "the cluster has removed it, this node has changed it",
    Reason.REMOVED_THERE: "this node has removed it, the cluster has changed it",
    Reason.MOVED: "both sides have moved it, to different places",
    Reason.GUEST: "both sides have given this number to a new guest",
    Reason.OCCUPIED: "the cluster has something else there",
    Reason.PAIR: "both sides have renewed this key or its certificate",
}


def show_plan(plan: MergePlan, note: Note | None, *, with_removals: bool) -> None:
    """Print what a merge would do, as a list."""
    when = "" if note is None else f" {period(note.began_s, note.ended_s)}"
    if plan.is_empty:
        out.print(f"The cluster has all changes that this node made{when}.")
        return
    out.print(f"This node has changes{when} that the cluster does not have.")
    changes = sorted(_change_line(change) for change in plan.changes)
    changes += [f"{_path(path)}/: new directory" for path in plan.directories]
    _show_list("To merge:", changes)
    removed = [f"{_path(change.path)}: removed on this node" for change in plan.removals]
    title = "To remove:" if with_removals else "Stays in the cluster (--removals removes it):"
    _show_list(title, removed)
    conflicts = [f"{_name(each)}: {_REASONS[each.reason]}" for each in plan.conflicts]
    _show_list("Stays as the cluster has it, for you to decide:", conflicts)


def _show_list(title: str, lines: list[str], most: int = 100_000) -> None:
    if lines:
        out.print(f"\n{title}")
        for line in lines[:most]:
            out.print(f"  {line}")
        if len(lines) > most:
            out.print(f"  ... and {len(lines) - most} more")


def _change_line(change: MergeChange) -> str:
    before, after = change.before, change.after
    assert after is not None, "removals are shown elsewhere"
    what = "changed on both sides, at different places" if change.is_by_text else "changed"
    if before is None:
        return f"{_path(after.path)}: new"
    if before.path == after.path:
        return f"{_path(after.path)}: {what}"
    also = "" if before.content == after.content else f", and {what}"
    return f"{_path(before.path)}: moved to {_path(after.path)}{also}"


def _name(conflict: Conflict) -> str:
    kept = conflict.versions.kept
    guest = None if kept is None else kept.guest
    is_number = conflict.reason is Reason.GUEST and guest is not None
    return f"guest {guest.vmid}" if is_number and guest else _path(conflict.path)


def show_ways_out(
    conflicts: Sequence[Conflict], directory: Path, mountpoint: Path, numbers: set[int]
) -> None:
    """Print what to do about conflicts, whose files are in a directory.

    Args:
        conflicts: what was not merged.
        directory: where its versions are.
        mountpoint: where the cluster's files are.
        numbers: of all guests.
    """
    out.print("\nBoth versions are in files. To compare them:")
    before, ours, theirs = (_word(directory / side) for side in SIDES)
    out.print(f"    diff -r {ours} {theirs}")
    out.print(f"    ls -R {before}   # as it was before the split")
    taken = set(numbers)
    for conflict in conflicts:
        kept = conflict.versions.kept
        if conflict.reason is not Reason.GUEST or kept is None or kept.guest is None:
            continue
        free = next(number for number in count(VMID_MIN) if number not in taken)
        taken.add(free)
        source = directory / SIDES[1] / os.fsdecode(kept.path)
        target = mountpoint / os.fsdecode(kept.path)
        out.print(f"\nTo have this node's guest {kept.guest.vmid} as {free}, which is free:")
        out.print(f"    cp {_word(source)} {_word(target.with_name(f'{free}.conf'))}")


def show_corosync_conf(path: Path) -> None:
    """Say that a kept tree has a corosync.conf of its own, which is never merged."""
    out.print("This node had another corosync.conf, which is never merged. To get it:")
    out.print(f"    pmxcfs-db extract {_word(path)} /root/kept corosync.conf\n")


def show_sides(path: Path, kept_tree: Tree, current_tree: Tree) -> None:
    """List the differences of two trees whose common one is not known."""
    out.print(
        f"This node does not have the tree that {path} and the cluster's tree began with. "
        "So nothing of it is merged automatically."
    )
    kept, current = (files_of(tree) for tree in (kept_tree, current_tree))
    both = kept.keys() & current.keys()
    different = {path for path in both if kept[path] != current[path]}
    for title, paths in (
        ("Only in the kept tree:", kept.keys() - both),
        ("Only in the cluster:", current.keys() - both),
        ("Different:", different),
    ):
        _show_list(title, [_path(path) for path in sorted(paths)], SHOWN_MAX)
    out.print("\nTo get its files:")
    out.print(f"    pmxcfs-db extract {_word(path)} /root/kept")


def _path(path: bytes) -> str:
    return printable(path)


def _word(place: Path) -> str:
    return shell_word(os.fsencode(place))
