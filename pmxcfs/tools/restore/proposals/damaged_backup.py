"""Finds requested units that are damaged although they equal the backup's: it was made too late."""

from collections.abc import Iterator
from dataclasses import replace

from pmxcfs.tools.check.present import Damage, Evidence, PresentTree
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import Files, Plan, files_after, is_restorable, unit_at
from pmxcfs.tools.restore.proposals.evidence import LastChange, last_change_of
from pmxcfs.tools.restore.proposals.selection import Scene
from pmxcfs.tools.settling.substitutes import last_intact


def damage_in_backup(scene: Scene, plan: Plan) -> Iterator[Decision]:
    """Yield a failure for each such file, as ``explain`` would report it."""
    result = files_after(scene.present.files, plan.changes)
    if not (suspects := _suspects(scene, result)):
        return
    context = replace(scene.context, members=scene.nodes, is_single_file=False)
    tree = PresentTree(result, Evidence(context))
    reported = {each.subject for each in plan.failures}
    damaged = {
        path
        for damage in tree.damage_in(suspects)
        if damage.unit not in reported
        if all(result.get(x) == scene.backup.files.get(x) for x in map(tree.path_of, damage.causes))
        for cause in damage.causes
        if (path := tree.path_of(cause)) in suspects
        if _counts(damage, path, scene, tree)
    }
    for path in suspects & scene.selection.named:
        previous = _last_change(scene, path).previous
        if previous and last_intact(path, [previous, result[path]]) == 0:
            damaged.add(path)
    for path in sorted(damaged):
        yield Kind.IMPOSSIBLE.of(unit_at(path), Reason.BACKUP_HAS_DAMAGE)


def _suspects(scene: Scene, result: Files) -> set[bytes]:
    """Return the selected files that equal the backup's, before and after the plan."""
    return {
        path
        for path, text in scene.backup.files.items()
        if result.get(path) == text == scene.present.files.get(path)
        if scene.selection.covers(path) and is_restorable(path)
    }


def _counts(damage: Damage, path: bytes, scene: Scene, tree: PresentTree) -> bool:
    """A file is to blame if its previous revision repairs a damage, or else if it has it."""

    def is_repaired_by_undo(cause: bytes) -> bool:
        previous = _last_change(scene, cause).previous
        return bool(previous) and tree.is_repaired_by(damage, unit_at(cause), cause, previous)

    if is_repaired_by_undo(path):
        return True
    is_own = damage.is_certain and path == tree.path_of(damage.unit)
    return is_own and not any(is_repaired_by_undo(tree.path_of(each)) for each in damage.causes)


def _last_change(scene: Scene, path: bytes) -> LastChange:
    return last_change_of(scene.observed.timeline, path)
