"""Lets secrets follow their login, storage, realm or target. All other secrets are not touched.

A login without its second factor is easier to use, and a later login inherits a secret that stays.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from pmxcfs.core.pve.entries import entries_of, has_entries, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS, kind_of, owner_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.planner.undo_reasons import UndoReason
from pmxcfs.tools.timeline.recorded import ABSENT, Transition
from pmxcfs.tools.undo.proposals.companions import first_change_since, removals_of
from pmxcfs.tools.undo.proposals.differences import Difference, Facts

_Differences = Mapping[bytes, Difference]
_Removals = Mapping[bytes, Transition]


def unknown_secrets(users: Difference, facts: Facts) -> Iterator[bytes]:
    """Yield the files whose secrets for the returning logins the history has not kept."""
    removals = removals_of(users.change, users, facts.timeline)
    logins = {name: each for name, each in removals.items() if b":" not in name}
    return (path for path in LOGIN_SECRETS if _last_secrets(logins, path, facts) is None)


def add_secrets(plan: Plan, differences: _Differences, facts: Facts) -> None:
    """Add their changes to a plan. A file that then has its old content is no longer left out."""
    for owner in [x for x in plan.changes if has_entries(x.path) and x.path not in LOGIN_SECRETS]:
        difference = differences[owner.path]
        removals = removals_of(owner, difference, facts.timeline)
        for path in LOGIN_SECRETS if owner.path == USERS else [b"priv/" + owner.path]:
            text = _planned_text(plan, path, facts)
            missing = {x: removals[x] for x in removals.keys() - entries_of(path, text).keys()}
            returning = _last_secrets(missing, path, facts)
            if returning is None and owner.path != USERS:
                plan.decisions.append(Kind.WARNING.of(path, UndoReason.SECRET_NOT_KEPT))
            going = _going(plan, owner, difference, path, facts) if owner.path == USERS else []
            if changes := {**dict.fromkeys(going), **(returning or {})}:
                content = with_entries(path, text, changes)
                change = FileChange(path, facts.present.files.get(path), content)
                _put(plan, change, owner, differences, is_first=bool(returning))
        for path, removal in _missing_files(plan, owner, difference, removals, facts):
            if (text_before := _text_at(removal, path, facts)) is None:
                plan.decisions.append(Kind.WARNING.of(path, UndoReason.SECRET_NOT_KEPT))
            elif text_before:
                _put(plan, FileChange(path, None, text_before), owner, differences, is_first=True)


def _missing_files(
    plan: Plan, owner: FileChange, difference: Difference, removals: _Removals, facts: Facts
) -> Iterator[tuple[bytes, Transition]]:
    """Yield the private files that went when an entry was removed or edited, with that change."""
    planned = {each.path for each in plan.changes}
    present, wanted = (entries_of(owner.path, each) for each in owner.texts)
    edits = {each.action: each for each in reversed(difference.goal.undone)}
    for path in facts.timeline.below([b"priv"]):
        what, name = owner_of(path) or (None, b"")
        if what != kind_of(owner.path).defines or path in facts.present.files or path in planned:
            continue
        if name in removals:
            yield path, removals[name]
        elif name in wanted and wanted[name] != present.get(name):
            action = facts.timeline.paths[path][-1].action
            if action in edits:
                yield path, edits[action]


def _going(
    plan: Plan, users: FileChange, difference: Difference, path: bytes, facts: Facts
) -> list[bytes]:
    """Return the secrets that were made for logins which go. The plan names older ones."""
    before, after = (entries_of(USERS, each).keys() for each in users.texts)
    logins = before - after - {b"root@pam"}  # which exists even without its line
    names = logins & entries_of(path, _planned_text(plan, path, facts)).keys()
    old = _text_at(difference.goal.undone[0], path, facts)
    if staying := names if old is None else names & entries_of(path, old).keys():
        details = sorted(map(printable, staying))
        plan.decisions.append(Kind.EFFECT.of(path, UndoReason.SECRET_STAYS, details))
    return sorted(names - staying)


def _last_secrets(removals: _Removals, path: bytes, facts: Facts) -> dict[bytes, bytes] | None:
    """Return what each entry had in a file when it was removed; None if that is unknown."""
    names = defaultdict(list)
    for name, removal in sorted(removals.items()):
        names[removal].append(name)
    found: dict[bytes, bytes] = {}
    for removal, own in names.items():
        if (text := _text_at(removal, path, facts)) is None:
            return None
        secrets = entries_of(path, text)
        found |= {name: secrets[name] for name in own if name in secrets}
    return found


def _text_at(removal: Transition, path: bytes, facts: Facts) -> bytes | None:
    """Return a file as it was before the action of a change; None if that is unknown."""
    change = first_change_since(removal, path, facts.timeline)
    if change is None:
        return facts.text_at(path)
    if change.before is ABSENT:
        return b""
    return facts.timeline.content_of(change.before) if isinstance(change.before, bytes) else None


def _planned_text(plan: Plan, path: bytes, facts: Facts) -> bytes:
    return next((x.texts[1] for x in plan.changes if x.path == path), facts.text_at(path))


def _put(
    plan: Plan, change: FileChange, owner: FileChange, differences: _Differences, *, is_first: bool
) -> None:
    """A secret is written before its entry returns, and is removed after its entry."""
    path, text = change.path, change.texts[1]
    plan.changes = [each for each in plan.changes if each.path != path]
    plan.changes.insert(plan.changes.index(owner) + (not is_first), change)
    wanted = differences[path].content if path in differences else None
    if wanted is not None and has_entries(path):
        wanted = text if entries_of(path, wanted) == entries_of(path, text) else None
    if wanted == text:
        plan.decisions = [each for each in plan.decisions if not _leaves_out(each, path)]


def _leaves_out(decision: Decision, path: bytes) -> bool:
    return decision.subject == path and decision.kind in (Kind.IMPOSSIBLE, Kind.KEPT)
