"""Computes the three-way merge of each file, and finds the conflicts.

``kept`` is always the side that lost the synchronisation, and ``current`` the cluster. A conflict
arises in one of three passes:

1. within a file: ``_plan_entry`` for a section or another entry, ``_plan_whole_file`` for all else;
2. because a guest is in use: ``_protect_guest``;
3. between changes that depend on each other: ``dependencies.mark_conflicts``.

``pmxcfs.tools.merge.planning`` checks the result as a whole, and turns it into a plan.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from pmxcfs.core.pve.files import TICKET_KEY, Role, Syntax, is_ticket_key, kind_of
from pmxcfs.core.pve.kept_on_rollback import united_ids
from pmxcfs.core.three_way.by_entry import (
    entries_to_merge,
    is_covered_by,
    is_equivalent,
    with_merged_entries,
)
from pmxcfs.core.three_way.dependencies import Divergence, mark_conflicts
from pmxcfs.core.three_way.files import File, ThreeTrees, Versions
from pmxcfs.core.three_way.guests import (
    is_locked,
    is_node_independent,
    is_one_guest,
    is_other_guest,
)
from pmxcfs.core.three_way.references import links_of_entry, links_of_file
from pmxcfs.core.three_way.results import (
    Conflict,
    ConflictReason,
    MergedFile,
    Removals,
    Skipped,
    Veto,
)
from pmxcfs.core.three_way.settings import combined_entry, firewall_options_conflict
from pmxcfs.core.three_way.text import merged_text
from pmxcfs.core.tree.entry import split
from pmxcfs.core.tree.paths import CLUSTER_ID, MERGED_TREES, is_merged

_MERGED_BY_LINE: Final = (Syntax.TEXT, Syntax.FIREWALL, Syntax.CRON)

_OWN_FILES: Final = (CLUSTER_ID, MERGED_TREES)
"""The files that pmxcfs writes itself. A plan does not mention them."""


class _Entries(NamedTuple):
    """The texts of one file's entries by name, in each of the three trees."""

    base: Mapping[bytes, bytes]
    kept: Mapping[bytes, bytes]
    current: Mapping[bytes, bytes]


@dataclass(frozen=True, slots=True)
class _FilePlan:
    """The plan for merging one file from the losing side of a split brain into the cluster.

    Attributes:
        versions: the file in the merge base, on the losing side, and in the cluster.
        differences: the sections or entries in which the two sides differ.
        whole: the complete file to write if nothing conflicts. It is the cluster's unchanged file
            if the result has to be assembled from ``differences``.
        entries: None if the file is merged as a whole.
    """

    versions: Versions
    differences: list[Divergence]
    whole: File | None
    entries: _Entries | None = None

    def result(self) -> File | None:
        """Return the file as it will be after the merge; None if it will not exist."""
        versions = self.versions
        steps = [each for each in self.differences if each.is_step]
        # ``whole`` equals the cluster's file if no complete result was worked out in advance.
        if self.whole != versions.current and all(step.is_taken for step in steps):
            return self.whole
        taken = [step for step in steps if step.is_taken]
        if self.entries is None or not taken:
            return versions.current
        changes = {x.name: x.combined or self.entries.kept.get(x.name) for x in taken}
        content = with_merged_entries(versions.path, _content(versions.current), changes)
        return File(versions.path, content)

    def outcome(self) -> MergedFile:
        """Return the merged file, and its conflicts."""
        result = self.result()
        return MergedFile(self.versions, result, tuple(self.conflicts(result)))

    def conflicts(self, result: File | None) -> Iterator[Conflict]:
        """Yield the changes that are held back. ``result`` is the file after the merge."""
        versions = replace(self.versions, current=result)
        for each in self.differences:
            if each.reason is None or each.reason is ConflictReason.EARLIER:
                continue
            texts = self._texts(each.name)
            yield Conflict(each.reason, versions, each.name, texts, each.thing, each.objection)

    def _texts(self, name: bytes) -> tuple[bytes, bytes]:
        """Return the old text of an entry or the file, and the text in the kept tree."""
        if self.entries is not None:
            return self.entries.base.get(name, b""), self.entries.kept.get(name, b"")
        old = self.versions.base if self.versions.is_base_known else self.versions.current
        return _content(old), _content(self.versions.kept)


def merge_files(
    trees: ThreeTrees,
    removals: Removals,
    objection: Callable[[bytes], str | None],
    vetoes: Collection[Veto] = (),
) -> list[MergedFile]:
    """Merge each file in which the kept tree and the cluster differ, in the order of their paths.

    ``objection`` returns why the guest at a path must stay there, for example because it runs.
    """
    plans = [
        _plan_by_entry(versions, trees) or _plan_whole_file(versions, trees)
        for versions, skipped in _differing_files(trees)
        if skipped is None
    ]
    for plan in plans:
        _protect_guest(plan, objection)
    mark_conflicts([each for plan in plans for each in plan.differences], removals, vetoes)
    return [plan.outcome() for plan in plans]


def skipped_files(trees: ThreeTrees) -> Iterator[tuple[bytes, Skipped]]:
    """Yield the files that the kept tree has changed, and that are dropped without a conflict."""
    for versions, skipped in _differing_files(trees):
        is_removed_temporary = skipped is Skipped.TEMPORARY and versions.kept is None
        if skipped is not None and versions.kept != versions.base and not is_removed_temporary:
            yield versions.path, skipped


# Planning the changes within one file.


def _differing_files(trees: ThreeTrees) -> Iterator[tuple[Versions, Skipped | None]]:
    differing = (each for each in trees.differences() if each.path not in _OWN_FILES)
    files = sorted(differing, key=lambda versions: versions.path)
    rewritten_in_cluster = {each.path for each in files if each.current not in (None, each.base)}
    has_new_ticket_key = rewritten_in_cluster.issuperset(TICKET_KEY)
    for versions in files:
        if has_new_ticket_key and is_ticket_key(versions.path):
            yield versions, Skipped.TICKET_KEY
        elif _is_ignored(versions.path):
            yield versions, Skipped.TEMPORARY
        else:
            yield versions, None


def _is_ignored(path: bytes) -> bool:
    """Whether a change of this file is neither merged nor a conflict."""
    role = kind_of(path).role
    if role is Role.IDENTITY:
        return False  # it is never merged, but the operator has to know of the change
    return role is Role.RUNTIME or not is_merged(path)


def _plan_by_entry(versions: Versions, trees: ThreeTrees) -> _FilePlan | None:
    """Plan a file's merge entry by entry; None if that is not possible.

    For example, it is not possible if the file cannot be parsed, or was removed or renamed.
    """
    path = versions.path
    if not versions.is_base_known:
        return None
    if _is_removed_or_renamed(versions) or not _is_path_available(versions.kept, versions, trees):
        return None
    base = entries_to_merge(path, _content(versions.base))
    kept = entries_to_merge(path, _content(versions.kept))
    current = entries_to_merge(path, _content(versions.current))
    if base is None or kept is None or current is None:
        return None
    differences = [
        _plan_entry(versions, name, base.get(name), kept.get(name), current.get(name))
        for name in {**kept, **current, **base}
        if not is_covered_by(path, kept.get(name), current.get(name))
    ]
    whole = versions.kept if _is_only_changed_in_kept_tree(versions) else versions.current
    return _FilePlan(versions, differences, whole, _Entries(base, kept, current))


def _is_removed_or_renamed(versions: Versions) -> bool:
    if versions.kept is None or versions.current is None:
        return versions.base is not None
    return versions.kept.path != versions.current.path


def _is_only_changed_in_kept_tree(versions: Versions) -> bool:
    """Whether the cluster has left a file alone, and the kept tree changed more than its layout."""
    if versions.current != versions.base:
        return False
    if versions.base is None:
        return True
    return not is_equivalent(versions.path, _content(versions.kept), versions.base.content)


def _plan_entry(
    versions: Versions, name: bytes, base: bytes | None, kept: bytes | None, current: bytes | None
) -> Divergence:
    """Decide about one section or entry in which the two sides differ."""
    path = versions.path
    old, ours, theirs = (
        None if text is None else links_of_entry(path, name, text) for text in (base, kept, current)
    )
    is_changed_in_cluster = not is_covered_by(path, current, base)
    step = Divergence(versions, name, old, ours, theirs, is_changed_in_cluster, is_step=True)
    if is_covered_by(path, kept, base):  # only the cluster has changed it
        return replace(step, is_step=False)
    if not is_changed_in_cluster:  # only the kept tree has changed it
        return step
    if kept is None:
        return replace(step, reason=ConflictReason.REMOVED_HERE)
    if current is None:
        return replace(step, reason=ConflictReason.REMOVED_IN_CLUSTER)
    if base is None:  # both sides have added it
        return replace(step, reason=ConflictReason.BOTH)
    combined = combined_entry(path, name, base, kept, current)
    if combined is None:
        return replace(step, reason=ConflictReason.BOTH)
    return replace(step, combined=combined, is_step=not is_covered_by(path, combined, current))


def _plan_whole_file(versions: Versions, trees: ThreeTrees) -> _FilePlan:
    """Plan the merge of a file as a whole, rather than section by section.

    ``versions`` is this one file as each of the three ``trees`` has it: the merge base, the losing
    side of the split brain, and the cluster.
    """
    outcome = _merge_whole_file(versions, trees)
    base, kept, current = (
        None if file is None else links_of_file(file, versions.base)
        for file in (versions.base, versions.kept, versions.current)
    )
    difference = Divergence(
        versions,
        b"",
        base,
        kept,
        current,
        is_changed_in_cluster=versions.current != versions.base,
        is_step=outcome != versions.current,
    )
    if isinstance(outcome, ConflictReason):
        difference.hold_back(outcome)
    elif obstacle := _obstacle_to_writing(outcome, versions, trees):
        difference.hold_back(obstacle)
    else:
        return _FilePlan(versions, [difference], whole=outcome)
    return _FilePlan(versions, [difference], whole=versions.current)


def _merge_whole_file(versions: Versions, trees: ThreeTrees) -> File | ConflictReason | None:
    """Return the file that the cluster should have, None for no file, or why that is a conflict."""
    kind = kind_of(versions.path)
    if kind.syntax is Syntax.ID_RANGES and trees.has_base:
        return _merge_used_ids(versions)
    if not versions.is_base_known:
        return ConflictReason.UNKNOWN_BASE
    if versions.kept == versions.base:  # only the cluster has changed it
        return versions.current
    if kind.role is Role.IDENTITY:
        return ConflictReason.NEVER
    if versions.current != versions.base:
        return _merge_changes_of_both(versions.base, versions.kept, versions.current)
    is_unknown_secret = kind.role is Role.SECRET and not kind.module
    if is_unknown_secret and _content(versions.current):
        return ConflictReason.UNKNOWN_SECRET
    return versions.kept


def _merge_used_ids(versions: Versions) -> File | None:
    """Return the list of all ids that either side has used."""
    if versions.kept is None:
        return versions.current
    return File(versions.path, united_ids(_content(versions.current), versions.kept.content))


def _merge_changes_of_both(
    base: File | None, kept: File | None, current: File | None
) -> File | ConflictReason:
    """Merge a file that both sides have changed, or return the reason for a conflict."""
    if kept is None:
        return ConflictReason.REMOVED_HERE
    if current is None:
        return ConflictReason.REMOVED_IN_CLUSTER
    if kept.guest or current.guest or kept.path != current.path:
        return _merge_guest_or_rename(base, kept, current)
    syntax = kind_of(current.path).syntax
    if syntax not in _MERGED_BY_LINE:
        return ConflictReason.BOTH
    texts = (_content(base), kept.content, current.content)
    if syntax is Syntax.FIREWALL and firewall_options_conflict(*texts):
        return ConflictReason.FIREWALL
    text = merged_text(*texts)
    return ConflictReason.OVERLAP if text is None else File(kept.path, text)


def _obstacle_to_writing(
    merged: File | None, versions: Versions, trees: ThreeTrees
) -> ConflictReason | None:
    """Return why the cluster cannot get the merged file now; None if it can, or has it."""
    if merged == versions.current:
        return None
    if is_locked(versions.kept) or is_locked(versions.current):
        return ConflictReason.LOCKED
    if not _is_path_available(merged, versions, trees):
        return ConflictReason.NO_PLACE
    return None


def _protect_guest(plan: _FilePlan, objection: Callable[[bytes], str | None]) -> None:
    """Make it a conflict to move, remove or replace the configuration of a guest that is in use."""
    before = plan.versions.current
    after = plan.whole
    if before is None or before.guest is None:
        return
    if after is None or after.path != before.path or is_other_guest(before, after):
        (difference,) = plan.differences
        difference.objection = objection(before.path)
        if difference.objection is not None:
            difference.hold_back(ConflictReason.IN_USE)


def _merge_guest_or_rename(base: File | None, kept: File, current: File) -> File | ConflictReason:
    """Merge a guest, or a renamed file, that both sides have changed.

    That only succeeds if one side moved a guest to another node, and the other reconfigured it.

    The arguments are its configuration file in the merge base, on the losing side of the split
    brain (``kept``), and in the cluster (``current``). Either side may be the one that moved it.
    Return the merged file, or the reason for a conflict.
    """
    if base is None:
        return ConflictReason.NUMBER
    if kept.key != current.key:
        return ConflictReason.BOTH
    if not is_one_guest(base, kept) or not is_one_guest(base, current):
        return ConflictReason.OTHER_GUEST
    path = _changed_value(base.path, kept.path, current.path)
    content = _changed_value(base.content, kept.content, current.content)
    if path is None or content is None:
        return ConflictReason.BOTH
    merged = File(path, content)
    if merged in (kept, current) or is_node_independent(base, merged):
        return merged
    return ConflictReason.BOTH


def _changed_value(base: bytes, kept: bytes, current: bytes) -> bytes | None:
    """Return the value of the side that has changed it; None if each has another new one."""
    if kept == base:
        return current
    if current in (base, kept):
        return kept
    return None


def _content(file: File | None) -> bytes:
    return b"" if file is None else file.content


def _is_path_available(file: File | None, versions: Versions, trees: ThreeTrees) -> bool:
    """Whether a file from the losing side of a merge can be written to its path in the cluster."""
    if file is None:
        return True
    if versions.current is not None and versions.current.path == file.path:
        return True
    return _is_free(file.path, trees)


def _is_free(path: bytes, trees: ThreeTrees) -> bool:
    """Whether a merge may create a new file or directory at ``path`` in the cluster.

    The path must be unused, and none of its parents may be a file. Also, the merge must not bring
    back a parent directory that the cluster may have removed since the two sides diverged.
    """
    tree = trees.current.tree
    if tree.find(path) is not None:
        return False
    for parent in _parents(path):
        entry = tree.find(parent)
        if entry is None and parent in trees.possible_base_directories:
            return False
        if entry is not None and not entry.is_directory:
            return False
    return True


def directories_to_create(trees: ThreeTrees, removals: Removals) -> tuple[bytes, ...]:
    """Return the empty directories that the losing side has created."""
    if removals is Removals.ONLY:
        return ()
    created = trees.kept.directories.keys() - trees.base_directories
    filled = {parent for file in trees.kept.files.values() for parent in _parents(file.path)}
    return tuple(sorted(path for path in created - filled if _is_free(path, trees)))


def directories_to_remove(
    trees: ThreeTrees, files: Sequence[MergedFile], removals: Removals
) -> list[bytes]:
    """Return the directories that the losing side has removed, the deepest first.

    The cluster may have added files to them, so only those that end up empty can be removed.
    """
    gone = (trees.base_directories & trees.current.directories.keys()) - set(trees.kept.directories)
    if removals is Removals.LEAVE:  # remove only directories whose files have moved
        changed = (each.versions.current for each in files if each.is_changed)
        gone &= {parent for file in changed if file for parent in _parents(file.path)}
    return sorted(gone, reverse=True)


def _parents(path: bytes) -> Iterator[bytes]:
    while path := split(path)[0]:
        yield path
