"""Plans the changes that bring a backup up to the moment at which the tree was lost.

The history is another file, and usually survives. Without its changes, a newer guest would be gone,
and a revoked token would work again.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from hashlib import sha256

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS, is_ticket_key, pair_of
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import FileChange, Files, Plan, is_restorable, places_of
from pmxcfs.tools.restore.proposals.installations import Source, ThisHost, is_wiped
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, UNKNOWN, State, Timeline, Transition

_Later = dict[bytes, list[Transition]]
"""The changes of each file after the backup."""


def plan_roll_forward(
    here: ThisHost, source: Source, timeline: Timeline | None, revisions: Sequence[Revision]
) -> Plan:
    """Return the changes to a backup's files. An intact tree is replaced on purpose."""
    backup, root = source.snapshot.files, source.tree.root
    if here.is_sound and here.snapshot.files and not is_wiped(here.snapshot.files, backup):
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
    later: _Later = {}
    for each in _before_wipe(sorted(recent, key=lambda x: x.revision.number), backup, timeline):
        if is_restorable(each.path):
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
