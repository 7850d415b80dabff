"""Finds requested units that are damaged although they equal the backup's: it was made too late."""

from collections.abc import Iterator
from dataclasses import replace

from pmxcfs.tools.check.present import Damage, Evidence, PresentTree
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import Files, Plan, files_after, is_restorable, unit_at
from pmxcfs.tools.restore.proposals.evidence import LastChange, last_change_of
from pmxcfs.tools.restore.proposals.selection import Scene
from pmxcfs.tools.settling.substitutes import last_intact


def damage_in_backup(scene: Scene, plan: Plan) -> Iterator[Decision]:
    """Yield a failure for each such file that was named, or that its previous revision repairs.

    Other damage may be old and accepted, and would make every rollback fail. ``explain`` lists it.
    """
    result = files_after(scene.present.files, plan.changes)
    if not (suspects := _suspects(scene, result)):
        return
    read = scene.context.read
    context = replace(scene.context, members=scene.nodes, is_single_file=False)
    if read is not None:
        context = replace(context, read=lambda x: read({p: x[p] for p in x.keys() & suspects}))
    tree = PresentTree(result, Evidence(context))
    damaged = {
        path
        for damage in tree.damage()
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
    """Return the selected files that equal the backup's, and are named or have been edited."""
    timeline = scene.observed.timeline
    recorded = timeline.paths if timeline else {}
    return {
        path
        for path, text in scene.backup.files.items()
        if result.get(path) == text == scene.present.files.get(path)
        if path in scene.selection.named
        or any(isinstance(each.before, bytes) for each in recorded.get(path, ()))
        if scene.selection.covers(path) and is_restorable(path)
    }


def _counts(damage: Damage, path: bytes, scene: Scene, tree: PresentTree) -> bool:
    unit = damage.unit
    is_own = path == (unit.path if isinstance(unit, EntryName) else tree.path_of(unit))
    if is_own and damage.is_certain and path in scene.selection.named:
        return True
    previous = _last_change(scene, path).previous
    return bool(previous) and tree.is_repaired_by(damage, unit_at(path), path, previous)


def _last_change(scene: Scene, path: bytes) -> LastChange:
    return last_change_of(scene.observed.timeline, path)
