"""Plans ``pmxcfs-ctl merge``: checks the result of the three-way merge, and states its decisions.

``pmxcfs.core.three_way`` merges each file. A change that causes a finding of the result check is
vetoed, and the merge is repeated, so that whatever depends on that change is held back too.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from pmxcfs.core.terminal.output import printable
from pmxcfs.core.three_way.files import ThreeTrees
from pmxcfs.core.three_way.plan import (
    directories_to_create,
    directories_to_remove,
    merge_files,
    skipped_files,
)
from pmxcfs.core.three_way.results import Conflict, MergedFile, MergeNote, Reason, Removals, Veto
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.tools.check import Ask, ask_nothing, check_result
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Subject
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import DIRECTORY, FileChange, Plan, Snapshot, members_of

Objection = Callable[[bytes], str | None]
"""Returns why the guest at a path must stay there, for example because it is running."""


def plan_merge(
    trees: ThreeTrees,
    removals: Removals = Removals.LEAVE,
    objection: Objection = lambda _: None,
    ask: Ask = ask_nothing,
) -> tuple[Plan, list[Conflict]]:
    """Plan the merge of a kept tree into the cluster.

    Each change that is left out is an ``IMPOSSIBLE`` decision. The second result has the file
    versions of these conflicts, which the command saves for the operator.
    """
    # What is harmful even with all removals is a conflict. Anything else can wait for them.
    vetoes: dict[Veto, Decision] = {}
    files, findings = _merge_safely(trees, Removals.TOO, objection, vetoes, ask)
    if removals is not Removals.TOO and any(each.versions.kept is None for each in files):
        files, findings = _merge_safely(trees, Removals.LEAVE, objection, vetoes, ask)
    if removals is Removals.ONLY:
        files, findings = _merge_safely(trees, Removals.ONLY, objection, vetoes, ask)

    changes = _file_changes(files)
    decisions = [*effects_of(changes), *findings]
    decisions += (note for each in files for note in _notes_on_parts(each))
    decisions += (Kind.KEPT.of(path, reason) for path, reason in skipped_files(trees))
    conflicts = [conflict for each in files for conflict in each.conflicts]
    decisions += map(decision_of, conflicts)
    decisions += (x.as_kind(Kind.NOTE) for veto, x in vetoes.items() if not veto.needs_removals)
    directories = directories_to_create(trees, removals)
    if trees.has_base:
        changes += (FileChange(path, None, DIRECTORY) for path in directories)
        changes += _emptied_directories(trees, files, changes, removals)
    else:
        decisions += (Kind.IMPOSSIBLE.of(x, MergeNote.DIRECTORY_WITHOUT_BASE) for x in directories)
    return Plan(changes, decisions), conflicts


def decision_of(conflict: Conflict) -> Decision:
    """Return the decision to leave a conflicting change out."""
    versions = conflict.versions
    subject: Subject = versions.path
    if conflict.label:
        subject = EntryName(versions.path, conflict.label)
    elif conflict.reason is Reason.NUMBER and versions.kept is not None:
        subject = versions.kept.key
    if conflict.objection is not None:
        return Kind.IMPOSSIBLE.of(subject, conflict.reason, [conflict.objection])
    if conflict.thing is not None:
        kind, name = conflict.thing
        return Kind.IMPOSSIBLE.of(subject, conflict.reason, [f"{kind} {printable(name)}"])
    return Kind.IMPOSSIBLE.of(subject, conflict.reason)


def _merge_safely(
    trees: ThreeTrees,
    removals: Removals,
    objection: Objection,
    vetoes: dict[Veto, Decision],
    ask: Ask,
) -> tuple[list[MergedFile], list[Decision]]:
    """Merge until the result check finds no harm. Each objection is added to ``vetoes``."""
    while True:
        files = merge_files(trees, removals, objection, vetoes)
        findings = _check(files, trees, ask)
        harm = [each for each in findings if each.kind is Kind.WARNING]
        if not harm:
            return files, findings
        earlier = set(vetoes)
        paths = _paths_by_key(files)
        for finding in harm:
            subject = finding.subject
            path, entry = subject if isinstance(subject, EntryName) else (paths[subject], None)
            veto = Veto(path, entry, needs_removals=removals is Removals.LEAVE)
            # The entry may be part of a file that can only be merged as a whole.
            vetoes[veto._replace(entry=None) if veto in earlier else veto] = finding
        assert len(vetoes) > len(earlier), "a change that is held back cannot cause a finding"


def _paths_by_key(files: Sequence[MergedFile]) -> dict[Subject, bytes]:
    """Return the path under which the merge knows each changed guest and file."""
    return {
        file.key: each.versions.path
        for each in files
        for file in (each.versions.current, each.result)
        if file and each.is_changed
    }


def _check(files: Sequence[MergedFile], trees: ThreeTrees, ask: Ask) -> list[Decision]:
    before = {file.path: file.content for file in trees.current.files.values()}
    origin = {file.path: file.content for file in trees.kept.files.values()}
    after = Snapshot(before).after(_file_changes(files)).files
    context = replace(ask(before, after), members=members_of(before), origin=origin, is_newer=True)
    return check_result(before, after, context)


def _file_changes(files: Sequence[MergedFile]) -> list[FileChange]:
    """Return the changes of files. Guests come first, because other files refer to them."""
    guests = []
    others = []
    for each in files:
        before = each.versions.current
        after = each.result
        file = after or before
        if not each.is_changed or file is None:
            continue
        source = before.path if before and before.path != file.path else None
        old, new = (x.content if x else None for x in (before, after))
        change = FileChange(file.path, old, new, source)
        if file.guest:
            guests.append(change)
        else:
            others.append(change)
    return guests + others


def _notes_on_parts(file: MergedFile) -> Iterator[Decision]:
    path = file.versions.path
    if file.merged_parts:
        yield Kind.NOTE.of(path, MergeNote.PARTS_MERGED, map(printable, file.merged_parts))
    if file.removed_parts:
        yield Kind.NOTE.of(path, MergeNote.PARTS_REMOVED, map(printable, file.removed_parts))


def _emptied_directories(
    trees: ThreeTrees,
    files: Sequence[MergedFile],
    changes: Sequence[FileChange],
    removals: Removals,
) -> list[FileChange]:
    paths = {*trees.current.directories, *(file.path for file in trees.current.files.values())}
    paths -= {each.source or each.path for each in changes}
    paths |= {each.path for each in changes if each.after is not None}
    emptied = []
    for path in directories_to_remove(trees, files, removals):
        if path != LOCK_DIRECTORY and not any(each.startswith(path + b"/") for each in paths):
            emptied.append(FileChange(path, DIRECTORY, None))
            paths.remove(path)
    return emptied
