"""Plans ``pmxcfs-ctl merge``: checks the result of the three-way merge, and states its decisions.

``pmxcfs.core.three_way`` merges each file. A change that causes a finding of the result check is
vetoed, and the merge is repeated, so that whatever depends on that change is held back too. So is a
change that would damage a unit which works in the cluster.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.three_way.files import ThreeTrees
from pmxcfs.core.three_way.plan import (
    directories_to_create,
    directories_to_remove,
    merge_files,
    skipped_files,
)
from pmxcfs.core.three_way.results import (
    Conflict,
    MergedFile,
    MergeNote,
    Removals,
    Veto,
)
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.tools.check import Ask, Context, ask_nothing
from pmxcfs.tools.merge.conflict_rows import decisions_of, withheld_by
from pmxcfs.tools.merge.damage import aftermath_of, no_versions
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import (
    DIRECTORY,
    FileChange,
    Files,
    Plan,
    files_after,
    members_of,
)
from pmxcfs.tools.settling.remaining import VersionsOf
from pmxcfs.tools.settling.settle import Draft, Proposal, settle

Objection = Callable[[bytes], str | None]
"""Returns why the guest at a path must stay there, for example because it is running."""


def plan_merge(
    trees: ThreeTrees,
    removals: Removals = Removals.LEAVE,
    objection: Objection = lambda _: None,
    ask: Ask = ask_nothing,
    versions_of: VersionsOf = no_versions,
) -> tuple[Plan, list[Conflict]]:
    """Plan the merge of a kept tree into the cluster.

    Each change that is left out is an ``IMPOSSIBLE`` decision, and so is each unit that is damaged
    afterwards. The second result has the file versions of the conflicts, which the command saves
    for the operator.
    """
    present, kept = files_of(trees)
    vetoes: dict[Veto, Decision] = {}
    while True:
        files, findings = _merge_in_mode(trees, removals, objection, vetoes, ask)
        changes = _file_changes(files)
        context = context_of(present, kept, changes, ask)
        breaking, damaged = aftermath_of(present, changes, context, versions_of)
        further = {_veto_of(unit, path): unit for unit, path in breaking.items()}
        if further.keys() <= vetoes.keys():
            break
        for veto, unit in further.items():
            vetoes[veto] = Kind.IMPOSSIBLE.of(unit, MergeNote.WOULD_BREAK)

    conflicts = [conflict for each in files for conflict in each.conflicts]
    decisions = [*effects_of(changes), *findings, *decisions_of(conflicts, vetoes)]
    decisions += (Kind.KEPT.of(path, reason) for path, reason in skipped_files(trees))
    broken = dict.fromkeys([*breaking, *damaged])
    decisions += (Kind.IMPOSSIBLE.of(unit, Reason.DAMAGED_AFTERWARDS) for unit in broken)
    withheld = withheld_by(conflicts)
    directories = [FileChange(x, None, DIRECTORY) for x in directories_to_create(trees, removals)]
    if trees.has_base:
        changes += directories
        changes += _emptied_directories(trees, files, changes, removals)
    else:
        for each in directories:
            decisions.append(Kind.IMPOSSIBLE.of(each.path, MergeNote.DIRECTORY_WITHOUT_BASE))
            withheld[each.path] = each
    return Plan(changes, decisions, withheld=withheld), conflicts


def _veto_of(unit: int | bytes | EntryName, path: bytes) -> Veto:
    return Veto(path, unit.name if isinstance(unit, EntryName) else None)


def _merge_in_mode(
    trees: ThreeTrees,
    removals: Removals,
    objection: Objection,
    vetoes: dict[Veto, Decision],
    ask: Ask,
) -> tuple[list[MergedFile], list[Decision]]:
    """What is harmful even with all removals is a conflict. Anything else can wait for them."""
    files, findings = _merge_safely(trees, Removals.TOO, objection, vetoes, ask)
    if removals is not Removals.TOO and any(each.versions.kept is None for each in files):
        files, findings = _merge_safely(trees, Removals.LEAVE, objection, vetoes, ask)
    if removals is Removals.ONLY:
        files, findings = _merge_safely(trees, Removals.ONLY, objection, vetoes, ask)
    return files, findings


def _merge_safely(
    trees: ThreeTrees,
    removals: Removals,
    objection: Objection,
    vetoes: dict[Veto, Decision],
    ask: Ask,
) -> tuple[list[MergedFile], list[Decision]]:
    """Merge what passes the result check. Each objection is added to ``vetoes``."""
    files = merge_files(trees, removals, objection, vetoes)
    present, origin = files_of(trees)
    proposals = [*_proposals(files, removals)]

    def draft() -> Draft:
        nonlocal files
        if rejected := {x.asked: x.objections[-1] for x in proposals if x.asked and x.objections}:
            vetoes.update(rejected)
            files = merge_files(trees, removals, objection, vetoes)
        changes = _file_changes(files)
        return Draft(changes, context_of(present, origin, changes, ask))

    findings = settle(present, proposals, draft).decisions
    return files, findings


def files_of(trees: ThreeTrees) -> tuple[Files, Files]:
    """Return the cluster's files, and those of the kept tree."""
    sides = (trees.current, trees.kept)
    present, kept = ({file.path: file.content for file in x.files.values()} for x in sides)
    return present, kept


def context_of(present: Files, kept: Files, changes: Sequence[FileChange], ask: Ask) -> Context:
    """Return what the result check knows about changes that come from a kept tree."""
    context = ask(present, files_after(present, changes))
    return replace(context, members=members_of(present), origin=kept, is_newer=True)


def _proposals(files: Sequence[MergedFile], removals: Removals) -> Iterator[Proposal[Veto]]:
    """Yield each changed file and entry, with the veto that would keep it out of the merge."""
    needs_removals = removals is Removals.LEAVE
    for each in files:
        if not each.is_changed:
            continue
        path = each.versions.path
        sides = (each.versions.current, each.result)
        for key in {file.key for file in sides if file}:
            yield Proposal(key, path, Veto(path, None, needs_removals))
        before, after = (entries_of(path, file.content if file else b"") for file in sides)
        for name in {name for name, _ in before.items() ^ after.items()}:
            yield Proposal(EntryName(path, name), path, Veto(path, name, needs_removals))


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
