"""Turns the names on undo's command line into paths, or else into a command for a backup."""

import shlex
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.db_reader import History
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.timeline.arguments import change_in
from pmxcfs.tools.timeline.names import Name, recorded_paths
from pmxcfs.tools.timeline.recorded import (
    BeforeRevision,
    Target,
    Timeline,
    ToRevision,
    Transition,
    in_order,
)
from pmxcfs.tools.undo.proposals.differences import Facts


def paths_of(
    name: Name, history: History, facts: Facts, target: Target | None, *, has_keys: bool
) -> list[bytes]:
    """Return the paths to undo for a name. ``target`` is None for the last action."""
    present = [*filter(name.covers, facts.present.files)] if name.vmid else []
    if has_keys and present:  # a key is set where the guest is now
        return present
    paths = recorded_paths(name, history)
    if name.scope or name.vmid is None:
        return paths
    changes = _changes(facts.timeline, paths)
    if not changes:
        return present or [name.argument]
    if target is None:
        undone = [each for each in changes if each.action == changes[-1].action]
    else:
        goals = facts.timeline.goals(paths, target)
        undone = in_order(change for goal in goals for change in goal.undone)
    # A guest stays on the node to which it has migrated, but one that was only moved goes back.
    if undone and _is_plain_move(undone[0], facts.timeline):
        return [undone[0].path]
    return [changes[-1].path]


def target_of(name: Name, history: History, timeline: Timeline, target: ToRevision) -> Target:
    """Return the target of ``--to``. A revision of a guest's former node has another path."""
    if name.scope or name.vmid is None:
        return target
    changes = _changes(timeline, recorded_paths(name, history))
    change = change_in(changes, str(name), target.number)
    if change.path == changes[-1].path:
        return target
    return BeforeRevision(changes[changes.index(change) + 1].revision.number)


def _changes(timeline: Timeline, paths: Sequence[bytes]) -> list[Transition]:
    return in_order(change for path in paths for change in timeline.paths.get(path, ()))


def _is_plain_move(change: Transition, timeline: Timeline) -> bool:
    target = change.revision.target
    is_move = target is not None and target != change.path and parse_guest_path(target) is not None
    return is_move and not lock_of(timeline.text_of(change.before))


def from_backup(since_ms: int, words: Sequence[str], keys: Sequence[str], state_dir: Path) -> str:
    """Return the command that uses the last backup before a time; empty if there is none."""
    from pmxcfs.tools.timeline.backups import Backups

    with suppress(CommandError), closing(Backups(state_dir)) as backups:
        if earlier := [each for each in backups.archives()[0] if each.time_s * 1000 <= since_ms]:
            only = ["--only", ",".join(keys)] if keys else []
            verb = ["restore", *only] if words else ["diff"]
            return shlex.join(["pmxcfs-ctl", *verb, str(earlier[-1].path), *words])
    return ""
