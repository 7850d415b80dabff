"""Lists the reasons why an undo leaves one path unchanged, and the consent that overrides each.

An *obstacle* cannot be overridden. A *risk* can, and is then shown as a warning. Most risks are
accepted by naming the exact path on the command line. Those that can cost a guest its data also
need ``--force``. Who made a change is only shown.

Source: docs/history-rules.md, "Files that are skipped by default".
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from functools import partial
from typing import Final

from pmxcfs.core.history.db_reader import Revision
from pmxcfs.core.pve.entries import entries_of, has_entries
from pmxcfs.core.pve.files import Role, Syntax, kind_of
from pmxcfs.core.pve.guests import guest_of, is_same_guest, lock_of
from pmxcfs.core.pve.kept_on_rollback import rolled_back
from pmxcfs.core.pve.users import logins_in, widened_by
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.paths import COROSYNC_CONF, is_swap_file
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import FileChange, places_of
from pmxcfs.tools.planner.replicas import replica_objection
from pmxcfs.tools.planner.undo_reasons import UndoReason
from pmxcfs.tools.settling.substitutes import (
    EARLIER_MAX,
    begins_anew,
    is_cut_within_line,
    last_intact,
)
from pmxcfs.tools.settling.understood import (
    doubtful_keys,
    is_judged_by_entry,
    is_understood,
    was_removed_alone,
    with_understood_entries,
)
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, ToRevision, Transition
from pmxcfs.tools.undo.proposals.differences import Difference, Facts, GuestPast, Request
from pmxcfs.tools.undo.proposals.secrets import unknown_secrets

_NEED_FORCE: Final = (UndoReason.GUEST_IN_USE, UndoReason.LOGIN_INCOMPLETE, UndoReason.REMNANT)
_OF_ENTRIES: Final = (
    UndoReason.NOT_UNDERSTOOD,
    UndoReason.CREDENTIALS_IN_USE,
    UndoReason.ACCESS_RETURNS,
    UndoReason.LOGIN_INCOMPLETE,
)
_ONLY_SHOWN: Final = (UndoReason.SEVERAL_AUTHORS, UndoReason.UNKNOWN_AUTHOR)


def obstacle_to(difference: Difference, facts: Facts) -> Decision | None:
    """Return the reason why no option can undo this path."""
    path = difference.path
    guest = difference.guest
    refuse = Kind.IMPOSSIBLE.of
    if difference.only_advances:
        return refuse(path, UndoReason.ONLY_ADVANCES, what=kind_of(path).description)
    if difference.goal.gap is not None:
        return refuse(path, UndoReason.STATE_UNKNOWN)
    if difference.source:
        if replica_objection(difference.source, path, facts.present.files) is not None:
            return refuse(path, UndoReason.REPLICA_OUTDATED, path=as_fact(difference.source))
    elif guest and guest.now_at:
        reason = UndoReason.VMID_TAKEN if guest.is_reused else UndoReason.GUEST_LEFT
        return refuse(path, reason, path=as_fact(guest.now_at))
    elif guest and guest.came_from and difference.goal.state == difference.present:
        return refuse(path, UndoReason.GUEST_ARRIVED, path=as_fact(guest.came_from))
    if difference.content is None:
        return refuse(path, UndoReason.CONTENT_NOT_KEPT)
    return None


def is_skipped_swap_file(path: bytes, request: Request) -> bool:
    """Whether a path is an editor's swap file that the operator has not asked for."""
    return is_swap_file(path) and path not in request.named and not request.is_exact


def risks_of(difference: Difference, facts: Facts, request: Request) -> Iterator[Decision]:
    """Yield a warning for each way in which undoing this path may do harm."""
    path = difference.path
    warn = Kind.WARNING.of
    displaced = guest_that_must_be_idle(difference, facts)
    if displaced and (objection := facts.objection(displaced)):
        yield warn(path, UndoReason.GUEST_IN_USE, [objection], path=as_fact(displaced))
    if difference.source:  # the guest only moves back, with its present content
        return
    if not difference.is_recorded:
        yield warn(path, UndoReason.CHANGE_NOT_RECORDED)
    if not isinstance(request.target, ToRevision) and before_remnant(difference, facts):
        yield warn(path, UndoReason.REMNANT)
    if difference.changes_type:
        yield warn(path, UndoReason.CHANGES_TYPE)
    if _loses_secret_or_state(difference, request):
        kind = kind_of(path)
        if kind.secrets:
            yield warn(path, UndoReason.CREDENTIALS_IN_USE)
        else:
            yield warn(path, UndoReason.LASTING_FILE, what=kind.description)
    elif (
        not _is_asked_for(path, request)
        and (parts := _parts_not_understood(difference)) is not None
    ):
        yield warn(path, UndoReason.NOT_UNDERSTOOD, parts)
    elif not _is_asked_for(path, request) and _is_removed_unknown_file(difference, facts):
        yield warn(path, UndoReason.NOT_UNDERSTOOD)
    if kind_of(path).syntax is Syntax.USERS and difference.content:
        yield from _login_risks(difference, difference.content, facts)
    if reason := _mixed_authors(difference):
        yield warn(path, reason)
    if path == COROSYNC_CONF and difference.content != difference.last_text:
        yield warn(path, UndoReason.RECONFIGURES_CLUSTER)
    if difference.guest and DIRECTORY not in (difference.goal.state, difference.present):
        yield from _guest_risks(difference, difference.guest, facts)


def guest_that_must_be_idle(difference: Difference, facts: Facts) -> bytes | None:
    """Return the path of the guest that would lose its only configuration."""
    displaced = difference.displaced_guest
    return None if displaced is None or _is_copy(difference, facts) else displaced


def before_remnant(difference: Difference, facts: Facts) -> Revision | None:
    """If a file would return as the remnant of an accident, return the accident.

    For a file that is not lost, only a revision that ends within a line counts.
    """
    path, timeline = difference.path, facts.timeline
    content = difference.content if isinstance(difference.goal.state, bytes) else None
    if content is None or not kind_of(path).module:
        return None
    is_lost = not difference.text.strip() and content.strip() in (b"", difference.last_text.strip())
    if not is_lost and (content.endswith(b"\n") or not content.strip()):
        return None
    first = difference.goal.undone[0].revision.number
    saves: list[Transition] = []
    changes = timeline.paths[path]
    for at, each in reversed([*enumerate(changes)]):
        if each.revision.number >= first:
            continue
        if begins_anew(timeline, changes, at) or each.revision.is_sync or len(saves) == EARLIER_MAX:
            break  # an earlier file at this path may have been another guest's
        if timeline.text_of(each.before).strip():
            saves.insert(0, each)
    texts = [*(timeline.text_of(each.before) for each in saves), content]
    if not (is_lost or (saves and is_cut_within_line(content, texts[-2]))):
        return None
    intact = last_intact(path, texts, partial(facts.orphans.is_orphaned, path))
    return saves[intact].revision if intact < len(saves) else None


def is_accepted(path: bytes, reason: Enum, request: Request) -> bool:
    """Whether the command line gives the consent that a risk needs."""
    is_named = path in request.named
    if reason in _ONLY_SHOWN:
        return True
    if reason is UndoReason.CHANGE_NOT_RECORDED:
        return request.is_forced or isinstance(request.target, ToRevision)
    if reason is UndoReason.CHANGES_TYPE:
        return request.is_exact
    return is_named and (request.is_forced or reason not in _NEED_FORCE)


def harmless_part(
    difference: Difference, refusals: Sequence[Decision], request: Request
) -> FileChange | None:
    """Return what still goes back of an unnamed file that is refused for some of its entries."""
    path, now = difference.path, difference.text
    is_for_entries = bool(refusals) and all(each.reason in _OF_ENTRIES for each in refusals)
    if not (is_for_entries and now.strip() and difference.content) or path in request.named:
        return None
    content = with_understood_entries(path, now, difference.content)
    return None if content == now else FileChange(path, now, content)


def needs_no_force(reason: Enum) -> bool:
    """Whether a warning is of a risk that the operator accepts by naming the path."""
    return isinstance(reason, UndoReason) and reason not in _NEED_FORCE


def as_fact(path: bytes) -> str:
    """Convert a path into the value of a decision's fact, without losing a byte."""
    return path.decode(errors="surrogateescape")


def related_path(decision: Decision) -> bytes | None:
    """Return the other path that a decision involves, if any."""
    path = dict(decision.facts).get("path")
    return None if path is None else path.encode(errors="surrogateescape")


def _is_copy(difference: Difference, facts: Facts) -> bool:
    """Whether a guest's file was overwritten with that of another guest, which keeps its own."""
    if not (difference.content and difference.text) or difference.source:
        return False
    others = (x for x in places_of(facts.present.files).values() if x != difference.path)
    text = difference.text
    return any(x == text or is_same_guest(x, text) for x in map(facts.text_at, others))


def _loses_secret_or_state(difference: Difference, request: Request) -> bool:
    path = difference.path
    stays_anyway = difference.goal.state is ABSENT and not request.is_exact
    has_own_rule = path == COROSYNC_CONF or kind_of(path).syntax in (Syntax.ID_RANGES, Syntax.GUEST)
    if stays_anyway or has_own_rule:
        return False
    if kind_of(path).is_journal and difference.present is ABSENT:
        return True
    old = difference.content or b""
    if kind_of(path).role is Role.SECRET and has_entries(path) and difference.text.strip():
        return entries_of(path, old) != entries_of(path, difference.text)
    return rolled_back(path, difference.text, old) != old


def _is_asked_for(path: bytes, request: Request) -> bool:
    """A file of SDN, or one that Proxmox VE does not know, is also asked for with its directory."""
    kind = kind_of(path)
    if path in request.named or (kind.group and kind.group.encode() in request.named):
        return True
    return not (kind.module or b"" in request.named)


def _parts_not_understood(difference: Difference) -> list[str] | None:
    """Return the entries that may not be replaced unasked; an empty list for a whole file."""
    path, now, old = difference.path, difference.text, difference.content
    kind = kind_of(path)
    exists = difference.present is not ABSENT if kind.group else bool(now.strip())
    is_replaced = exists and isinstance(difference.goal.state, bytes)
    if not is_replaced or kind.role is not Role.SETTING or is_understood(path):
        return None
    if not is_judged_by_entry(path):
        return []
    present, wanted = (entries_of(path, text) for text in (now, old or b""))
    names = [x for x in present if x in wanted and doubtful_keys(path, present[x], wanted[x])]
    if not kind.reverts:  # nor is it known to be safe to remove a newer entry
        names += present.keys() - wanted.keys()
    return sorted(map(printable, names)) or None


def _is_removed_unknown_file(difference: Difference, facts: Facts) -> bool:
    path = difference.path
    is_removed = difference.present is ABSENT and isinstance(difference.goal.state, bytes)
    return is_removed and not kind_of(path).module and was_removed_alone(facts.timeline, path)


def _login_risks(difference: Difference, old: bytes, facts: Facts) -> Iterator[Decision]:
    """A revoked login only returns on request, and then with its password and second factors."""
    path, now = difference.path, difference.last_text
    logins = logins_in(old) - logins_in(now)
    if revoked := logins | widened_by(old, now):
        yield Kind.WARNING.of(path, UndoReason.ACCESS_RETURNS, sorted(map(printable, revoked)))
    for private in unknown_secrets(difference, facts):
        yield Kind.WARNING.of(path, UndoReason.LOGIN_INCOMPLETE, [printable(private)])


def _mixed_authors(difference: Difference) -> UndoReason | None:
    if difference.goal.state is DIRECTORY and difference.present is ABSENT:
        return None  # creating a directory discards nobody's work
    revisions = (each.revision for each in difference.goal.undone)
    people = {_person(each) for each in revisions if each.action != "touch"}
    if sum(isinstance(each, str) for each in people) > 1:
        return UndoReason.SEVERAL_AUTHORS
    return UndoReason.UNKNOWN_AUTHOR if len(people) > 1 else None


def _person(revision: Revision) -> str | int | None:
    """Return the name of the person who made a change; the node's id if the author is unknown."""
    author = revision.author
    if author.program is None:
        return revision.writer
    name = author.guess or ("web" if author.is_web else author.account or author.user or "root")
    if author.user not in (None, "root@pam"):
        name = author.user
    return name.removesuffix("@pam")


def _guest_risks(difference: Difference, guest: GuestPast, facts: Facts) -> Iterator[Decision]:
    path = difference.path
    warn = Kind.WARNING.of
    if difference.goal.state is ABSENT:
        yield warn(path, UndoReason.GUEST_IS_NEW)
        return
    if guest.came_from:
        yield warn(path, UndoReason.GUEST_STAYS_ON_NODE)
    elif difference.present is ABSENT and guest.changes[-1].path != path:
        yield warn(path, UndoReason.GUEST_WAS_ELSEWHERE)
    has_other_marks = is_same_guest(difference.content or b"", difference.last_text) is False
    if guest.is_reused and not has_other_marks:
        yield warn(path, UndoReason.VMID_REUSED)  # which the result check cannot see
    locks = (lock_of(facts.timeline.text_of(each.after)) for each in guest.changes)
    if difference.content and "rollback" in locks:
        disks = guest_of(difference.content).disks.values()
        attached = [f"{disk.key}={disk.volume}" for disk in disks if disk.is_attached]
        yield warn(path, UndoReason.SNAPSHOT_ROLLBACK, attached)
