"""Removes the passwords, token secrets and second factors that were made for an undone login.

A later login of that name would inherit them.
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
        new = orphaned - _names_before(first, path, facts.timeline, orphaned)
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


def _names_before(
    first: Transition, path: bytes, timeline: Timeline, present: AbstractSet[bytes]
) -> AbstractSet[bytes]:
    """Return a file's entries before an action. Proxmox VE saves a password before its user."""
    for each in timeline.paths.get(path, ()):
        if each.action == first.action or each.revision.number > first.revision.number:
            if each.before is ABSENT:
                return set()
            old = timeline.content_of(each.before) if isinstance(each.before, bytes) else None
            return present if old is None else entries_of(path, old).keys()
    return present


def _leaves_out(decision: Decision, path: bytes) -> bool:
    return decision.subject == path and decision.kind in (Kind.IMPOSSIBLE, Kind.KEPT)
