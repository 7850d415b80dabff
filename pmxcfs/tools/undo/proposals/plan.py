"""Plans an undo: which paths go back, which are left out, and how to override each refusal.

1. ``differences`` finds the paths that differ from their state at the target.
2. ``cases`` judges each path by itself.
3. Paths that depend on a refused one are refused too.
4. ``settle`` checks the result. If that leaves more out, steps 3 and 4 are repeated.

The subject of each decision is a path, or an entry of a file. A path that is left out has an
``IMPOSSIBLE`` or a ``KEPT`` decision for each reason. Only the former makes the undo incomplete.
An entry that is left out stays as it is, while the rest of its file goes back.

Source: docs/history-rules.md, "What an undo changes".
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from pmxcfs.core.pve.entries import (
    entries_of,
    has_entries,
    meaning_of,
    unreadable_in,
    with_entries,
)
from pmxcfs.core.pve.files import LOGIN_SECRETS, kind_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check import Finding
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import DIRECTORY as A_DIRECTORY
from pmxcfs.tools.planner.plan import Consent, FileChange, Plan, unit_at
from pmxcfs.tools.planner.undo_reasons import UndoReason
from pmxcfs.tools.settling.consents import smallest_consents
from pmxcfs.tools.settling.settle import Draft, Proposal, settle
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, TargetState, ToRevision
from pmxcfs.tools.undo.proposals import cases
from pmxcfs.tools.undo.proposals.cases import as_fact, related_path
from pmxcfs.tools.undo.proposals.check_input import DUPLICATES, Period
from pmxcfs.tools.undo.proposals.differences import Difference, Facts, Request, find_differences
from pmxcfs.tools.undo.proposals.secrets import add_secrets

_Proposal = Proposal[FileChange]
_Differences = Mapping[bytes, Difference]
_Refusals = Mapping[bytes, Sequence[Decision]]

_FINAL: Final = (
    UndoReason.ONLY_ADVANCES,
    UndoReason.CONTENT_NOT_KEPT,
    UndoReason.REPLICA_OUTDATED,
    UndoReason.VMID_TAKEN,
    UndoReason.PART_OF_MOVE,
    Finding.HA_WITHOUT_GUEST,
)
"""The refusals that no other arguments can override."""


def plan_undo(facts: Facts, request: Request) -> Plan:
    """Plan the changes that return the requested paths to their state at ``request.target``."""
    differences = find_differences(facts, request)
    period = Period(facts, request, differences)
    files = {path: Proposal(path, path, each.change) for path, each in differences.items()}
    warnings: list[Decision] = []
    for path, difference in differences.items():
        decisions = _judge(difference, facts, request)
        objections = [each for each in decisions if each.kind is not Kind.WARNING]
        files[path].substitute = cases.harmless_part(difference, objections, request)
        files[path].reject(*objections)
        warnings += (each for each in decisions if each.kind is Kind.WARNING)
    entries = [
        proposal
        for path, difference in differences.items()
        if (change := files[path].version) and has_entries(path)
        for proposal in _entries_in(change, period.last_revision(difference))
    ]
    guests = {unit_at(path): path for path, each in files.items() if each.version}

    def draft() -> Draft:
        while dependent := dict(_dependent_refusals(differences, _refusals(files), facts, request)):
            for path, refusal in dependent.items():
                files[path].reject(refusal)
        return period.draft(_changes(files, entries))

    def is_forced(harm: Decision) -> bool:
        return request.is_forced and path_of(_about_path(harm, guests)) in request.named

    plan = settle(facts.present.files, [*files.values(), *entries], draft, is_forced)
    refusals = _refusals(files)
    left = [each for path in sorted(refusals) for each in refusals[path]]
    left += (each for entry in entries for each in entry.objections)
    places = {unit_at(path): path for path in facts.present.files} | guests
    plan.decisions = [
        *(each for each in warnings if each.subject not in refusals),
        *dict.fromkeys(_about_path(each, places) for each in (*plan.decisions, *left)),
    ]
    add_secrets(plan, differences, facts)
    plan.decisions[:0] = effects_of(plan.changes)
    return plan


def refusals_in(plan: Plan) -> dict[bytes, list[Decision]]:
    """Return the reasons for each path that a plan leaves out, entirely or in part."""
    refusals: dict[bytes, list[Decision]] = {}
    for decision in plan.decisions:
        if decision.kind in (Kind.IMPOSSIBLE, Kind.KEPT):
            refusals.setdefault(path_of(decision), []).append(decision)
    return refusals


def path_of(decision: Decision) -> bytes:
    """Return the path that a refusal or a warning is about."""
    subject = decision.subject
    assert isinstance(subject, bytes | EntryName)
    return subject.path if isinstance(subject, EntryName) else subject


def override_for(refusals: Sequence[Decision], facts: Facts, request: Request) -> Request | None:
    """Return the request that undoes these refused paths with the fewest options, if there is one.

    Each candidate is checked by planning it, so the result will not be refused for another reason.
    """
    if any(each.reason in _FINAL for each in refusals):
        return None
    paths = _paths_involved(refusals)
    # A guest that has moved gets its old configuration where it is now. Secrets follow their login.
    elsewhere = (UndoReason.GUEST_LEFT, UndoReason.LOGIN_STAYS_AWAY)
    paths -= {path_of(each) for each in refusals if each.reason in elsewhere}
    target = request.target
    refused = {path_of(each) for each in refusals}
    outgrows_to = isinstance(target, ToRevision) and paths != refused  # --to takes only one path
    if outgrows_to or refusals[0].reason is UndoReason.STATE_UNKNOWN:
        differences = find_differences(facts, request)
        oldest = min(differences[path].goal.undone[0].revision for path in refused)
        target = facts.timeline.just_before(oldest, paths)  # the nearest known state
    # Add related paths until nothing is refused with all options.
    while True:
        widest = plan_undo(facts, Request(target, sorted(paths), is_exact=True, is_forced=True))
        more = _paths_involved(x for each in refusals_in(widest).values() for x in each)
        if not more:
            break
        if more <= paths:
            return None
        paths |= more
    if not widest.changes:
        return None

    def request_with(consent: Consent) -> Request:
        return Request(target, sorted(paths), consent.is_exact, consent.is_forced)

    ladder = (Consent(exact, forced) for forced in (False, True) for exact in (False, True))
    (consent,) = smallest_consents(
        [(target, ladder)],
        lambda each, units: [] if refusals_in(plan_undo(facts, request_with(each))) else units,
    )
    return request_with(consent)


def _paths_involved(refusals: Iterable[Decision]) -> set[bytes]:
    pairs = ((path_of(each), related_path(each)) for each in refusals)
    return {path for pair in pairs for path in pair if path is not None}


def _judge(difference: Difference, facts: Facts, request: Request) -> list[Decision]:
    """Return the reasons to leave one path out, or else the warnings about undoing it."""
    path = difference.path
    if cases.is_skipped_swap_file(path, request):
        return [Kind.KEPT.of(path, UndoReason.SWAP_FILE)]
    if obstacle := cases.obstacle_to(difference, facts):
        return [obstacle]
    return [
        risk if cases.is_accepted(path, risk.reason, request) else risk.as_kind(Kind.IMPOSSIBLE)
        for risk in cases.risks_of(difference, facts, request)
    ]


def _refusals(files: Mapping[bytes, _Proposal]) -> _Refusals:
    return {path: each.objections for path, each in files.items() if each.objections}


def _about_path(finding: Decision, places: Mapping[int | bytes, bytes]) -> Decision:
    """Name the guests in a finding of the check by their paths, as an undo does."""
    if finding.reason in DUPLICATES and int(other := dict(finding.facts)["other"]) in places:
        finding = finding._replace(facts=(*finding.facts, ("path", as_fact(places[int(other)]))))
    if isinstance(finding.subject, int):
        return finding._replace(subject=places[finding.subject])
    return finding


def _entries_in(change: FileChange, last_revision: bytes) -> Iterator[_Proposal]:
    """Yield the entries that can stay, or get their last revision, while their file goes back."""
    path = change.path
    present, wanted = (entries_of(path, text) for text in change.texts)
    last = entries_of(path, last_revision)
    for name in sorted({name for name, _ in present.items() ^ wanted.items()}):
        entry = EntryName(path, name)
        if name not in present and _may_be_garbled(entry, change):
            continue  # leaving it out would delete its present text
        now = present.get(name)
        substitute = FileChange(path, now, last[name]) if last.get(name, now) != now else None
        yield Proposal(entry, path, FileChange(path, now, wanted.get(name)), substitute)


def _changes(files: Mapping[bytes, _Proposal], entries: Sequence[_Proposal]) -> list[FileChange]:
    """Return the changes in a safe order: removals last, and a directory after its files."""
    held: defaultdict[bytes, dict[bytes, bytes | None]] = defaultdict(dict)
    for each in entries:
        if each.wanted is None and each.asked and isinstance(each.subject, EntryName):
            text = each.substitute.texts[1] if each.substitute else each.asked.texts[0]
            held[each.path][each.subject.name] = text or None
    writes = []
    removals = []
    for path, proposal in files.items():
        if (change := proposal.version) is None:
            continue
        if path in held:
            change = change._replace(after=with_entries(path, change.texts[1], held[path]))
            if _meanings(path, change.texts[0]) == _meanings(path, change.texts[1]):
                continue
        if change.after is None or change.before is A_DIRECTORY:
            removals.append(change)
        else:
            writes.append(change)
    return writes + removals[::-1]


def _may_be_garbled(entry: EntryName, change: FileChange) -> bool:
    """Whether unreadable text that the undo would drop contains a part of an entry's name."""
    present, afterwards = (set(unreadable_in(entry.path, x)) for x in change.texts)
    return any(part in text for part in entry.name.split(b":") for text in present - afterwards)


def _meanings(path: bytes, content: bytes) -> dict[bytes, Hashable]:
    return {name: meaning_of(path, text) for name, text in entries_of(path, content).items()}


# Dependencies between paths


def _dependent_refusals(
    differences: _Differences, refusals: _Refusals, facts: Facts, request: Request
) -> Iterator[tuple[bytes, Decision]]:
    """Yield the paths that must stay, mostly because of the refusals so far."""
    refuse = Kind.IMPOSSIBLE.of
    refused = [differences[path] for path in refusals]
    unrestored = {each.goal.state: each.path for each in refused}
    staying_files = {x.path.rpartition(b"/")[0]: x.path for x in refused if x.present is not ABSENT}
    stuck = {x.guest.move: x.guest.vmid for x in reversed(refused) if x.guest and x.guest.move}
    for path, difference in differences.items():
        if path in refusals:
            continue
        origin = _origin(difference.goal, facts, request)
        child = staying_files.get(path) if difference.present is DIRECTORY else None
        holds_new_file = child is not None and refusals[child][0].kind is Kind.KEPT
        if vmid := stuck.get(difference.goal.undone[0].action):  # it needs its storage and jobs
            yield path, refuse(path, UndoReason.PART_OF_MOVE, guest=str(vmid))
        elif difference.text and difference.present in unrestored:
            other = unrestored[difference.present]
            yield path, refuse(path, UndoReason.ONLY_COPY, path=as_fact(other))
        elif origin and _stays_missing(origin, differences, refusals, facts, request):
            yield path, refuse(path, UndoReason.ORIGIN_NOT_RESTORED, path=as_fact(origin))
        elif holds_new_file or _is_new(difference, origin, facts, request):
            yield path, _kept_as_new(difference, request)
        elif _has_secrets_without_login(difference, differences, refusals, facts, request):
            yield path, refuse(path, UndoReason.LOGIN_STAYS_AWAY, path=as_fact(USERS))
        elif child:
            yield path, refuse(path, UndoReason.NOT_EMPTY, path=as_fact(child))


def _has_secrets_without_login(
    difference: Difference,
    differences: _Differences,
    refusals: _Refusals,
    facts: Facts,
    request: Request,
) -> bool:
    """A password only returns with its user. A later user of that name would inherit it."""
    path = difference.path
    if path not in LOGIN_SECRETS or path in request.named:
        return False
    goes_back = USERS in differences and USERS not in refusals
    users = differences[USERS].content if goes_back else facts.text_at(USERS)
    present, wanted = (entries_of(path, text).keys() for text in difference.change.texts)
    return bool(wanted - present - entries_of(USERS, users or b"").keys() - {b"root@pam"})


def _is_new(difference: Difference, origin: bytes | None, facts: Facts, request: Request) -> bool:
    """Whether only ``--exact`` removes a path. A renamed file that goes back is not new."""
    if difference.goal.state is not ABSENT or request.is_exact:
        return False
    there = _requested_goal(origin, facts, request) if origin else None
    return there is None or there.state != difference.present


def _kept_as_new(difference: Difference, request: Request) -> Decision:
    """Keeping a new path is only a failure if it is a file that the operator has named."""
    is_named_file = difference.path in request.named and difference.present is not DIRECTORY
    kind = Kind.IMPOSSIBLE if is_named_file else Kind.KEPT
    return kind.of(difference.path, UndoReason.IS_NEW)


def _stays_missing(
    origin: bytes, differences: _Differences, refusals: _Refusals, facts: Facts, request: Request
) -> bool:
    """Whether the old path of a renamed file existed at the target, and does not return."""
    goal = _requested_goal(origin, facts, request)
    if goal is not None and goal.state is ABSENT:
        return False
    return origin in refusals if origin in differences else facts.state_at(origin) is ABSENT


def _origin(goal: TargetState, facts: Facts, request: Request) -> bytes | None:
    """Return the path from which a file was renamed to this one; None if there is none.

    A temporary file that one command creates and renames into place does not count. Neither does
    an unknown file, such as storage.cfg.new, that has replaced an existing one.
    """
    path = goal.path
    arrivals = (x for x in reversed(goal.undone) if x.before is ABSENT)
    if goal.state is not ABSENT:
        if parse_guest_path(path):  # it has migrated, or the result check protects its volumes
            return None
        renames = (x for x in reversed(goal.undone) if x.revision.target == path)
        arrivals = (x for x in renames if kind_of(x.revision.path).module)
    arrival = next(arrivals, None)
    while arrival is not None and arrival.revision.target == path:  # follow the renames back
        path = arrival.revision.path
        action = arrival.action
        arrival = next(each for each in facts.timeline.paths[path] if each.action == action)
        there = _requested_goal(path, facts, request)
        if arrival.before is not ABSENT or (there is not None and there.state is not ABSENT):
            return path
    return None


def _requested_goal(path: bytes, facts: Facts, request: Request) -> TargetState | None:
    """Return a path's state at the target, if the request covers it and it has changed since."""
    if not request.covers(path):
        return None
    goals = facts.timeline.goals([path], request.target)
    return next((goal for goal in goals if goal.path == path), None)
