"""Keeps passwords, token secrets and second factors together with the logins of an undo.

A login without its second factor is easier to use, and a later login inherits a secret that stays.
"""

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet

from pmxcfs.core.pve.entries import entries_of, with_entries
from pmxcfs.core.pve.files import LOGIN_SECRETS
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.planner.undo_reasons import UndoReason
from pmxcfs.tools.timeline.recorded import ABSENT, Timeline, Transition
from pmxcfs.tools.undo.proposals.differences import Difference, Facts


def change_of_secrets(first: Transition, path: bytes, timeline: Timeline) -> Transition | None:
    """Return the change before which a file had the secrets for user.cfg as it was at ``first``.

    Proxmox VE changes the secrets before their login, and never removes such a file. None means
    that the file has not changed since.
    """
    changes = timeline.paths.get(path, ())
    earlier = [x for x in changes if x.revision < first.revision and x.action != first.action]
    if earlier and earlier[-1].after is ABSENT:
        return earlier[-1]
    return changes[len(earlier)] if len(earlier) < len(changes) else None


def secrets_before(change: Transition, timeline: Timeline) -> Mapping[bytes, bytes] | None:
    """Return the entries that a change has found; None if the history has not kept them."""
    if change.before is ABSENT:
        return {}
    old = timeline.content_of(change.before) if isinstance(change.before, bytes) else None
    return None if old is None else entries_of(change.path, old)


def remove_secrets_with_logins(
    plan: Plan, differences: Mapping[bytes, Difference], facts: Facts
) -> None:
    """Add these removals to a plan. A file that then has its old entries is no longer left out."""
    if not (logins := _removed_logins(plan.changes)):
        return
    first = differences[USERS].goal.undone[0]
    for path in LOGIN_SECRETS:
        planned = next((each for each in plan.changes if each.path == path), None)
        text = planned.texts[1] if planned else facts.text_at(path)
        orphaned = entries_of(path, text).keys() & logins
        change = change_of_secrets(first, path, facts.timeline)
        old = None if change is None else secrets_before(change, facts.timeline)
        new = set() if old is None else orphaned - old.keys()
        if older := sorted(map(printable, orphaned - new)):
            plan.decisions.append(Kind.EFFECT.of(path, UndoReason.SECRET_STAYS, older))
        if not new:
            continue
        content = with_entries(path, text, dict.fromkeys(new))
        plan.changes = [each for each in plan.changes if each is not planned]
        plan.changes.append(FileChange(path, facts.present.files.get(path), content))
        wanted = differences[path].content if path in differences else None
        if wanted is not None and entries_of(path, wanted) == entries_of(path, content):
            plan.decisions = [each for each in plan.decisions if not _leaves_out(each, path)]


def _removed_logins(changes: Sequence[FileChange]) -> AbstractSet[bytes]:
    """``root@pam`` exists even without its line."""
    texts = next((each.texts for each in changes if each.path == USERS), (b"", b""))
    before, after = (entries_of(USERS, each).keys() for each in texts)
    return before - after - {b"root@pam"}


def _leaves_out(decision: Decision, path: bytes) -> bool:
    return decision.subject == path and decision.kind in (Kind.IMPOSSIBLE, Kind.KEPT)
