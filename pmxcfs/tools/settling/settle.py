"""Settles proposed versions with the result check."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, NamedTuple, TypeVar

from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve.files import Role, kind_of
from pmxcfs.tools.check import ACCEPTABLE, Context, check_result
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import FileChange, Files, Plan, files_after, unit_at

Version = TypeVar("Version")


@dataclass(slots=True)
class Proposal(Generic[Version]):
    """The versions that a command proposes for one unit. Without any, the unit stays as it is.

    Attributes:
        subject: the unit. None stands for a whole plan, which is carried out or refused as one.
        wanted: the version that was asked for, until there is an objection to it.
        substitute: the last revision of a lost unit, which is tried next.
        objections: why it does not get a version.
        asked: the first version that was proposed, whatever becomes of it.
    """

    subject: Subject
    path: bytes
    wanted: Version | None
    substitute: Version | None = None
    objections: list[Decision] = field(default_factory=list)
    asked: Version | None = field(init=False)

    def __post_init__(self) -> None:
        self.asked = self.version

    @property
    def version(self) -> Version | None:
        """The version that it gets; None if it stays as it is."""
        return self.substitute if self.wanted is None else self.wanted

    def reject(self, *objections: Decision) -> None:
        """Go on to the next version, if there is any objection to this one."""
        if not objections:
            return
        self.objections += objections
        if self.wanted is None or self.wanted == self.substitute:
            self.substitute = None
        self.wanted = None


class Draft(NamedTuple):
    """The changes that give each unit its present version, and what the check knows about them.

    Attributes:
        doubts: objections that only the command can find. The operator may accept any of them.
    """

    changes: list[FileChange]
    context: Context
    doubts: Sequence[Decision] = ()


def settle(
    present: Files,
    proposals: Sequence[Proposal[Version]],
    draft: Callable[[], Draft],
    is_accepted: Callable[[Decision], bool] = lambda _: False,
) -> Plan:
    """Reject versions until the check has no objection. Return the changes, and its other findings.

    Args:
        present: the files of /etc/pve.
        proposals: each one ends with the version that its unit gets, and with all objections.
        draft: assembles the changes from the versions that the proposals have at that moment.
        is_accepted: whether the operator has consented to a harm. Some harms no consent covers.
    """
    while True:
        _hold_back_incomplete_groups(proposals)
        changes, context, doubts = draft()
        findings = check_result(present, files_after(present, changes), context) if changes else []
        certain = set(findings)
        findings += (each for each in doubts if each not in certain)
        objections = [
            each.as_kind(Kind.IMPOSSIBLE)
            for each in findings
            if each.kind is Kind.WARNING
            if not (is_accepted(each) and (each.reason in ACCEPTABLE or each not in certain))
        ]
        if not objections:
            return Plan(changes, findings)
        _reject(proposals, objections)


def settle_as_one(
    present: Files,
    changes: list[FileChange],
    context: Context,
    is_accepted: Callable[[Decision], bool] = lambda _: False,
) -> Plan:
    """Settle changes that only work together. After any objection, the plan has none of them."""
    whole = Proposal(None, b"", changes)
    plan = settle(present, [whole], lambda: Draft(whole.version or [], context), is_accepted)
    plan.decisions += whole.objections
    return plan


def _reject(proposals: Sequence[Proposal[Version]], objections: Sequence[Decision]) -> None:
    """Give each unit that causes an objection its next version."""
    by_unit: defaultdict[Subject, list[Proposal[Version]]] = defaultdict(list)
    by_file: defaultdict[Subject, list[Proposal[Version]]] = defaultdict(list)
    for each in proposals:
        if each.version is not None:
            unit = unit_at(each.subject) if isinstance(each.subject, bytes) else each.subject
            by_unit[unit].append(each)
            by_file[each.path].append(each)
    concerned: dict[int, tuple[Proposal[Version], list[Decision]]] = {}
    for objection in objections:
        subject = objection.subject
        path = subject.path if isinstance(subject, EntryName) else subject
        # An entry that is not proposed by itself goes with its file, and a file with its entries.
        for each in by_unit[subject] or by_unit[path] or by_file[path] or by_unit[None]:
            concerned.setdefault(id(each), (each, []))[1].append(objection)
    if not concerned:
        raise CommandError("the plan would do harm that it cannot leave out: name fewer files")
    # A substitute may only offend together with a wanted version, as after a renumbering.
    still_wanted = [pair for pair in concerned.values() if pair[0].wanted is not None]
    for each, reasons in still_wanted or concerned.values():
        each.reject(*reasons)


def _hold_back_incomplete_groups(proposals: Sequence[Proposal[Version]]) -> None:
    """Files that only work together, such as those of SDN, go back together or not at all."""
    members = [each for each in proposals if kind_of(each.path).group]
    incomplete = {
        kind_of(each.path).group
        for each in members
        if each.wanted is None and kind_of(each.path).role is Role.SETTING
        if any(objection.kind is Kind.IMPOSSIBLE for objection in each.objections)
    }
    for each in members:
        group = kind_of(each.path).group
        if group in incomplete and each.wanted is not None and each.wanted != each.substitute:
            each.reject(Kind.IMPOSSIBLE.of(each.subject, Reason.REST_STAYS, group=group))
