"""Plans the changes that bring a backup up to the moment at which the tree was lost.

The history is another file, and usually survives. Without its changes, a newer guest would be gone,
and a revoked token would work again.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import NamedTuple

from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS, is_ticket_key, pair_of
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.check import Ask, ask_nothing
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import (
    FileChange,
    Files,
    Plan,
    files_after,
    is_restorable,
    places_of,
    unit_at,
)
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost, is_wiped, snapshot_of
from pmxcfs.tools.restore.proposals.later_versions import Later, settle_later_versions
from pmxcfs.tools.timeline.recorded import (
    ABSENT,
    DIRECTORY,
    UNKNOWN,
    State,
    Timeline,
    Transition,
    in_order,
)


def is_tree_lost(here: ThisHost, source: Source) -> bool:
    """Whether the database is damaged, missing or wiped. An intact tree is replaced on purpose."""
    files = here.snapshot.files
    return not (here.is_sound and files) or is_wiped(files, source.snapshot.files)


def plan_roll_forward(
    here: ThisHost,
    source: Source,
    timeline: Timeline | None,
    ask: Ask = ask_nothing,
    *,
    earlier_end: int | None = None,
) -> Plan:
    """Return the changes to a backup's files. The plan's next steps are not proven yet.

    Args:
        here: this host.
        source: the backup.
        timeline: the history, if it can be read.
        ask: gives the result check the answers of Proxmox VE.
        earlier_end: the revision up to which an earlier restore has rolled this backup forward.
            Repeating that restore gives the same files, although the tree is intact by then.
    """
    is_lost = is_tree_lost(here, source)
    if not is_lost and earlier_end is None:
        return Plan()
    backup, root, present = source.snapshot.files, source.tree.root, here.snapshot.files
    unchecked = Plan([], [Kind.UNCHECKED.of(None, Reason.NO_LATER_CHANGES)])
    if timeline is None or timeline.begins_ms > ((source.time_s or root.mtime) + 1) * 1000:
        return Plan() if here.is_sound and is_lost else unchecked
    recent = _changes_after(root, timeline)
    if earlier_end is not None and not is_lost:
        recent = [each for each in recent if each.revision.number <= earlier_end]
    later = _by_path(_before_wipe(recent, backup, timeline))
    if not source.is_own and not _continues(backup, later):
        return unchecked
    files, unknown = _replayed(backup, later, timeline, present)
    if not is_lost:  # a secret that was set again since the earlier restore stays
        unknown = [path for path in unknown if present.get(path) == backup.get(path)]
    plan = settle_later_versions(backup, files, later, timeline, ask)
    plan.decisions[:0] = _decisions(plan.changes, files_after(backup, plan.changes), source)
    plan.decisions += (Kind.IMPOSSIBLE.of(unit_at(x), Reason.LATER_CHANGE_UNKNOWN) for x in unknown)
    return plan


class MissedChanges(NamedTuple):
    """The files that have a later state in the history than in a database.

    Attributes:
        first_dropped: the first revision of a wipe with which the history ends; None without one.
    """

    paths: list[bytes]
    first_dropped: int | None


def changes_missing_in(tree: Tree, timeline: Timeline) -> MissedChanges:
    """Return what a database lacks of the history that continues it."""
    files = snapshot_of(tree).files
    recent = _changes_after(tree.root, timeline)
    wanted = _before_wipe(recent, files, timeline)
    later = _by_path(wanted)
    paths = [x for x in sorted(later) if not _is_state_of(files.get(x), later[x][-1].after)]
    dropped = recent[len(wanted) :]
    return MissedChanges(paths, dropped[0].revision.number if dropped else None)


def _changes_after(root: Entry, timeline: Timeline) -> list[Transition]:
    """Return the changes since a tree had this root, oldest first."""
    changes = in_order(each for own in timeline.paths.values() for each in own)
    for at, each in enumerate(changes):
        if each.revision.version > root.version and each.revision.time_ms >= root.mtime * 1000:
            return changes[at:]
    return []


def _by_path(changes: Sequence[Transition]) -> Later:
    later: Later = {}
    for each in changes:
        if is_restorable(each.path):
            later.setdefault(each.path, []).append(each)
    return later


def _continues(backup: Files, later: Later) -> bool:
    """Whether each file's first change has replaced the backup's version."""
    return all(_is_state_of(backup.get(path), own[0].before) for path, own in later.items())


def _before_wipe(changes: list[Transition], backup: Files, timeline: Timeline) -> list[Transition]:
    """If the changes end with a wiped tree, drop the wipe and the keys that were made after it.

    A daemon that finds no database starts with an empty one, and records the same removals.
    """
    last = {each.path: each.after for each in changes}
    final = {path: text for path, text in backup.items() if path not in last}
    final |= {path: b"" for path, state in last.items() if state not in (ABSENT, DIRECTORY)}
    removals = Counter(each.action for each in reversed(changes) if each.after is ABSENT)
    if not (removals and is_wiped(final, backup)):
        return changes
    [(wipe, _)] = removals.most_common(1)
    end = max(at for at, x in enumerate(changes) if x.action == wipe and x.after is ABSENT)
    # The same session may have written files or destroyed a guest just before, which is wanted.
    for at in range(end, -1, -1):
        each = changes[at]
        if each.action != wipe:
            continue
        is_removal = each.after is ABSENT and lock_of(timeline.text_of(each.before)) != "destroyed"
        if not (is_removal or each.revision.is_sync):
            break
        end = at
    return changes[:end]


def _is_state_of(text: bytes | None, state: State) -> bool:
    if state is UNKNOWN:
        return True
    return state in (ABSENT, DIRECTORY) if text is None else state == sha256(text).digest()


def _replayed(
    backup: Files, later: Later, timeline: Timeline, readable: Files
) -> tuple[Files, list[bytes]]:
    """Return the files after the later changes, and the paths whose last content is not known."""

    def text_of(path: bytes, state: State) -> bytes | None:
        if not isinstance(state, bytes):
            return None
        copies = (x for x in (readable.get(path), backup.get(path), b"") if x is not None)
        return next((x for x in copies if _is_state_of(x, state)), timeline.content_of(state))

    files = dict(backup)
    unknown = []
    for path, changes in sorted(later.items()):
        last = changes[-1]
        if last.after in (ABSENT, DIRECTORY):
            files.pop(path, None)
        elif (text := text_of(path, last.after)) is not None:
            files[path] = text
        elif last.revision.size == 0:
            files[path] = b""
        else:
            unknown.append(path)
    # The history has no copy of a secret that is in use. But one that was only deleted can go.
    logins = {b"root@pam", *users.records_in(files.get(USERS, b""))}
    for path in {*unknown} & {*LOGIN_SECRETS} & files.keys():
        deleted = entries_of(path, files[path]).keys() - logins
        files[path] = with_entries(path, files[path], dict.fromkeys(deleted))
        if later[path][-1].after == sha256(files[path]).digest():
            unknown.remove(path)
    # A certificate must fit its key, so both stay the backup's.
    pairs = {pair_of(path) for path in unknown} - {None}
    for path in (each for each in later if pair_of(each) in pairs):
        files.pop(path, None)
        files |= {path: backup[path]} if path in backup else {}
    return files, [path for path in unknown if not is_ticket_key(path)]  # it is renewed daily


def _decisions(changes: Sequence[FileChange], files: Files, source: Source) -> Iterator[Decision]:
    guests = places_of(files)
    for change in changes:
        subject = unit_at(change.path)
        if change.after is not None:
            yield Kind.EFFECT.of(subject, Reason.ROLLED_FORWARD)
        elif subject not in guests:
            yield Kind.EFFECT.of(subject, Reason.REMOVED_LATER, backup=source.argument)
