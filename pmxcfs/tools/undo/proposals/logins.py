"""Lets passwords, token secrets and second factors return and go together with their logins.

A login without its second factor is easier to use, and a later login inherits a secret that stays.
The secrets of all other logins are not touched.
"""

from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet

from pmxcfs.core.pve.entries import entries_of, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.planner.undo_reasons import UndoReason
from pmxcfs.tools.timeline.recorded import ABSENT, Transition
from pmxcfs.tools.undo.proposals.differences import Difference, Facts
from pmxcfs.tools.undo.proposals.last_action import SERIES_PAUSE_MS

_Secrets = Mapping[bytes, bytes]


def unknown_secrets(users: Difference, facts: Facts) -> Iterator[bytes]:
    """Yield the files whose secrets for the returning logins the history has not kept."""
    returning = _logins_in(users.content or b"") - _logins_in(users.text)
    return (x for x in LOGIN_SECRETS if _last_secrets(returning, x, users, facts) is None)


def add_secrets(plan: Plan, differences: Mapping[bytes, Difference], facts: Facts) -> None:
    """Add their changes to a plan. A file that then has its old entries is no longer left out."""
    users = next((each for each in plan.changes if each.path == USERS), None)
    if users is None:
        return
    before, after = map(_logins_in, users.texts)
    going = before - after - {b"root@pam"}  # which exists even without its line
    for path in LOGIN_SECRETS:
        planned = next((each for each in plan.changes if each.path == path), None)
        text = planned.texts[1] if planned else facts.text_at(path)
        names = entries_of(path, text).keys()
        returning = _last_secrets(after - before - names, path, differences[USERS], facts) or {}
        older = _secrets_at(differences[USERS].goal.undone[0], path, facts)
        staying = going & names if older is None else going & names & older.keys()
        if staying:
            details = sorted(map(printable, staying))
            plan.decisions.append(Kind.EFFECT.of(path, UndoReason.SECRET_STAYS, details))
        if not (changes := {**dict.fromkeys((going & names) - staying), **returning}):
            continue
        change = FileChange(path, facts.present.files.get(path), with_entries(path, text, changes))
        plan.changes = [each for each in plan.changes if each is not planned]
        plan.changes.insert(plan.changes.index(users) + (not returning), change)
        wanted = differences[path].content if path in differences else None
        if wanted is not None and entries_of(path, wanted) == entries_of(path, change.texts[1]):
            plan.decisions = [each for each in plan.decisions if not _leaves_out(each, path)]


def _logins_in(text: bytes) -> AbstractSet[bytes]:
    """Return the users and tokens, even if they are disabled."""
    return {name for name in entries_of(USERS, text) if b":" not in name}


def _last_secrets(
    logins: AbstractSet[bytes], path: bytes, users: Difference, facts: Facts
) -> _Secrets | None:
    """Return what each login had when it was last removed; None if that is unknown."""
    found: dict[bytes, bytes] = {}
    for change in reversed(users.goal.undone):
        if not logins:
            break
        if own := logins & _logins_in(facts.timeline.text_of(change.before)):
            if (secrets := _secrets_at(change, path, facts)) is None:
                return None
            found |= {name: secrets[name] for name in sorted(own & secrets.keys())}
            logins = logins - own
    return found


def _secrets_at(of_users: Transition, path: bytes, facts: Facts) -> _Secrets | None:
    """Return a file's entries before the action that changed user.cfg; None if they are unknown.

    Proxmox VE changes the secrets before their login. A file that was removed shortly before may be
    part of the same accident.
    """
    changes = facts.timeline.paths.get(path, ())
    count = sum(x.revision < of_users.revision and x.action != of_users.action for x in changes)
    if count and (last := changes[count - 1]).after is ABSENT:
        count -= of_users.revision.time_ms - last.revision.time_ms <= SERIES_PAUSE_MS
    if count == len(changes):
        return entries_of(path, facts.text_at(path))
    if (state := changes[count].before) is ABSENT:
        return {}
    old = facts.timeline.content_of(state) if isinstance(state, bytes) else None
    return None if old is None else entries_of(path, old)


def _leaves_out(decision: Decision, path: bytes) -> bool:
    return decision.subject == path and decision.kind in (Kind.IMPOSSIBLE, Kind.KEPT)
