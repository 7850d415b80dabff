"""Tells how a test or a run came to fail: the changes in /etc/pve, with the faults between them."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from pmxcfs_lab.cluster.changes import LAST_CHANGE, NO_HISTORY, Change, concerned
from pmxcfs_lab.runs.run_data import HEALED, Recording
from pmxcfs_lab.runs.run_format import Violation

CHANGES_SHOWN_MAX = 30
VIOLATION_CHARACTERS_MAX = 160

FAULT, VIOLATION, CHANGE = "fault", "violation", "change"


@dataclass(frozen=True, slots=True)
class Moment:
    """One line of a story."""

    t: float
    kind: str  # FAULT, VIOLATION or CHANGE
    text: str
    node: str = ""
    program: str = ""


@dataclass(frozen=True, slots=True)
class Story:
    """What happened, in order, and a sentence about what is left out."""

    moments: list[Moment]
    remark: str

    def lines(self, clock: Callable[[float], str]) -> list[str]:
        """Return the story as aligned text. `clock` formats a time."""
        authors = [f"{each.node} {each.program}".strip() for each in self.moments]
        width = max(map(len, authors), default=0)
        marks = {FAULT: "***", VIOLATION: "!!!"}
        lines = [
            f"{clock(each.t)}  {author:{width}}  {each.text}"
            if each.kind == CHANGE
            else f"{clock(each.t)}  {marks[each.kind]} {each.text}"
            for each, author in zip(self.moments, authors, strict=True)
        ]
        return [f"({self.remark})", *lines] if self.remark else lines


def tell(
    changes: Sequence[Change],
    events: Iterable[Moment],
    failure: str = "",
    shown_max: int = CHANGES_SHOWN_MAX,
) -> Story:
    """Merge changes and events. Of many changes, prefer the files that `failure` names."""
    shown = changes
    if len(changes) > shown_max:
        shown = (concerned(changes, failure) or changes)[-shown_max:]
    remarks = []
    if len(shown) < len(changes):
        remarks.append(f"{len(changes) - len(shown)} earlier or unrelated changes are left out.")
    if any(each.action == LAST_CHANGE for each in shown):
        remarks.append(NO_HISTORY)
    moments = [Moment(each.t, CHANGE, each.text, each.node, each.program) for each in shown]
    return Story(sorted([*moments, *events], key=lambda each: each.t), " ".join(remarks))


def story_of(recording: Recording, shown_max: int = CHANGES_SHOWN_MAX) -> Story | None:
    """Return what led to the first violation of a run, if its changes were recorded."""
    if not (recording.changes and recording.run.violations):
        return None
    first = recording.run.violations[0]
    events = [Moment(first.t, VIOLATION, " ".join(first.text.split())[:VIOLATION_CHARACTERS_MAX])]
    for span in recording.spans:
        has_details = span.details and not span.hits_a_program
        words = f"{span.title} ({span.details})" if has_details else span.title
        events.append(Moment(span.began_s, FAULT, words))
        if span.state == HEALED:
            events.append(Moment(span.ended_s, FAULT, f"healed {span.title}"))
    earlier = [each for each in events if each.t <= first.t]
    return tell(recording.changes, earlier, subject_of(first, recording), shown_max)


def subject_of(violation: Violation, recording: Recording) -> str:
    """Return a text that names the files which a violation concerns."""
    paths = [call.path for call in recording.calls if call.id == violation.op]
    return " ".join([violation.text, *paths])


def story_text(recording: Recording) -> list[str]:
    """Return the lines that tell what led to the first violation of a run, if that is known."""
    story = story_of(recording)
    return ["What led to it:", *story.lines("{:8.3f} s".format)] if story else []
