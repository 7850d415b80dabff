"""Finds what Proxmox VE has removed from other files together with an entry."""

from pmxcfs.core.pve.entries import entries_of
from pmxcfs.tools.planner.plan import FileChange
from pmxcfs.tools.timeline.recorded import ABSENT, Timeline, Transition
from pmxcfs.tools.undo.proposals.differences import Difference
from pmxcfs.tools.undo.proposals.last_action import SERIES_PAUSE_MS


def removals_of(
    change: FileChange, difference: Difference, timeline: Timeline
) -> dict[bytes, Transition]:
    """Return the entries that a change brings back, each with the change that last removed it."""
    present, wanted = (entries_of(change.path, each).keys() for each in change.texts)
    missing = wanted - present
    found: dict[bytes, Transition] = {}
    for each in reversed(difference.goal.undone):
        if not missing:
            break
        own = missing & entries_of(change.path, timeline.text_of(each.before)).keys()
        found |= dict.fromkeys(sorted(own), each)
        missing -= own
    return found


def first_change_since(removal: Transition, path: bytes, timeline: Timeline) -> Transition | None:
    """Return another file's first change from the start of that action on, if there is one.

    The removal of that file shortly before counts too, since it may be part of the same accident.
    """
    changes = timeline.paths.get(path, ())
    count = sum(x.revision < removal.revision and x.action != removal.action for x in changes)
    if count and (last := changes[count - 1]).after is ABSENT:
        count -= removal.revision.time_ms - last.revision.time_ms <= SERIES_PAUSE_MS
    return changes[count] if count < len(changes) else None
