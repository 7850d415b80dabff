"""Plans the changes that bring a backup up to the moment at which the tree was lost.

The history is another file, and usually survives. Without its changes, a newer guest would be gone,
and a revoked token would work again.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from hashlib import sha256
from itertools import takewhile

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS, is_ticket_key, pair_of
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import FileChange, Files, Plan, is_restorable, places_of
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, UNKNOWN, State, Timeline, Transition

_Later = dict[bytes, list[Transition]]
"""The changes of each file after the backup."""


def plan_roll_forward(
    here: ThisHost, source: Source, timeline: Timeline | None, revisions: Sequence[Revision]
) -> Plan:
    """Return the changes to a backup's files. An intact tree is replaced on purpose."""
    backup, root = source.snapshot.files, source.tree.root
    is_damaged = not (here.is_sound and here.snapshot.files)
    if not is_damaged and places_of(here.snapshot.files):
        return Plan()
    if timeline is None or timeline.begins_ms > ((source.time_s or root.mtime) + 1) * 1000:
        return Plan([], [] if here.is_sound else [Kind.UNCHECKED.of(None, Reason.NO_LATER_CHANGES)])
    newer = (x for x in revisions if x.version > root.version and x.time_ms >= root.mtime * 1000)
    first = next((each.number for each in newer), None)
    if first is None:
        return Plan()
    recent = (
        x for changes in timeline.paths.values() for x in changes if x.revision.number >= first
    )
    changes_in_order = sorted(recent, key=lambda each: each.revision.number)
    wipe = _wipe_in(changes_in_order, backup, timeline)
    if not (is_damaged or any(each.before is DIRECTORY for each in wipe)):
        return Plan()
    later: _Later = {}
    for each in changes_in_order:
        if is_restorable(each.path) and not (
            wipe and each.revision.number >= wipe[0].revision.number
        ):
            later.setdefault(each.path, []).append(each)
    if not source.is_own and not all(
        _is_state_of(backup.get(x), later[x][0].before) for x in later
    ):
        return Plan([], [Kind.UNCHECKED.of(None, Reason.NO_LATER_CHANGES)])
    files, unknown = _replayed(backup, later, timeline, here.snapshot.files)
    paths = sorted(backup.keys() | files.keys(), key=lambda path: (path in files, path))
    changes = [
        FileChange(x, backup.get(x), files.get(x)) for x in paths if backup.get(x) != files.get(x)
    ]
    decisions = [*_decisions(changes, files, source)]
    decisions += (Kind.IMPOSSIBLE.of(_subject(x), Reason.LATER_CHANGE_UNKNOWN) for x in unknown)
    return Plan(changes, decisions)


def _start_of_wipe(timeline: Timeline, backup: Files) -> int:
    """Return the first revision of the action that has removed most of the backup's files."""
    removals = defaultdict(list)
    for path in backup.keys() & timeline.paths.keys():
        for each in timeline.paths[path]:
            if each.after is ABSENT:
                removals[each.action].append(each.revision.number)
    if not removals:
        return 0
    action = max(removals, key=lambda each: (len(removals[each]), max(removals[each])))
    transitions = (each for changes in timeline.paths.values() for each in changes)
    first = min(removals[action])
    earlier = (x for x in transitions if x.revision.number < first)
    return max((x.revision.number for x in earlier if _is_wanted(x, timeline)), default=0) + 1


def _is_wanted(change: Transition, timeline: Timeline) -> bool:
    """Tell a change just before a wipe from its beginning: it writes, or ends a `qm destroy`."""
    if change.after is not ABSENT:
        return True
    text = timeline.content_of(change.before) if isinstance(change.before, bytes) else None
    return lock_of(text or b"") == "destroyed"


def _wipe_in(changes: Sequence[Transition], backup: Files, timeline: Timeline) -> list[Transition]:
    """Return the removals by the command that took the last guest, unless that destroyed it.

    A daemon that finds no database starts with an empty one, and records the same removals.
    """
    guests = {*places_of(backup).values()}
    last = None
    for at, each in enumerate(changes):
        if parse_guest_path(each.path):
            (guests.discard if each.after is ABSENT else guests.add)(each.path)
            last = at
    if guests or last is None or lock_of(timeline.text_of(changes[last].before)) == "destroyed":
        return []
    action = changes[last].action
    earlier = (each for each in reversed(changes[:last]) if each.action == action)
    removals = [*takewhile(lambda x: x.revision.action == "delete" or x.revision.is_sync, earlier)]
    return [*reversed(removals), *(each for each in changes[last:] if each.action == action)]


def _is_state_of(text: bytes | None, state: State) -> bool:
    if state is UNKNOWN:
        return True
    return state in (ABSENT, DIRECTORY) if text is None else state == sha256(text).digest()


def _replayed(
    backup: Files, later: _Later, timeline: Timeline, readable: Files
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
        subject = _subject(change.path)
        if change.after is not None:
            yield Kind.EFFECT.of(subject, Reason.ROLLED_FORWARD)
        elif subject not in guests:
            yield Kind.EFFECT.of(subject, Reason.REMOVED_LATER, backup=source.argument)


def _subject(path: bytes) -> Subject:
    guest = parse_guest_path(path)
    return guest.vmid if guest else path
