"""Tells how a test or a run came to fail: the changes in /etc/pve, with the faults between them."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.catalogue import from_json, to_words
from pmxcfs_lab.runs.run_data import HEALED, FaultInterval, Recording
from pmxcfs_lab.runs.run_format import HIT, LAST_CHANGE, Change, Violation

CHANGES_SHOWN_MAX = 30
VIOLATION_CHARACTERS_MAX = 160

NO_HISTORY = (
    "No node keeps a history, so only the last change of each file is known, and its time only to "
    "the second. These changes are listed last, since their order among the faults is unknown."
)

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
    moments = [Moment(each.t, CHANGE, each.text, each.node, each.program) for each in shown]
    if any(each.action == LAST_CHANGE for each in shown):
        remarks.append(NO_HISTORY)
        return Story([*sorted(events, key=lambda each: each.t), *moments], " ".join(remarks))
    return Story(sorted([*moments, *events], key=lambda each: each.t), " ".join(remarks))


def concerned(changes: Sequence[Change], text: str) -> list[Change]:
    """Return the changes of the files that a text names, by their path or their name."""
    paths = {each.path for each in changes}
    named = {path for path in paths if is_named(path, text)}
    return [each for each in changes if each.path in named]


def is_named(path: str, text: str) -> bool:
    """Whether a text has a path, or the name at its end as a word that is not only a number."""
    name = path.rpartition("/")[2]
    word = path if name.isdigit() else name
    return word in text and bool(re.search(rf"(?<![\w.-]){re.escape(word)}(?![\w-])", text))


def story_of(recording: Recording, shown_max: int = CHANGES_SHOWN_MAX) -> Story | None:
    """Return what led to the first violation of a run, if its changes were recorded."""
    if not (recording.changes and recording.run.violations):
        return None
    first = recording.run.violations[0]
    events = [Moment(first.t, VIOLATION, " ".join(first.text.split())[:VIOLATION_CHARACTERS_MAX])]
    for span in recording.spans:
        words = _words_of(span)
        events.append(Moment(span.began_s, FAULT, words))
        if span.state == HEALED:
            events.append(Moment(span.ended_s, FAULT, f"healed {words}"))
    hits = [Moment(each.t, FAULT, each.summary) for each in recording.changes if each.action == HIT]
    earlier = [each for each in (*events, *hits) if each.t <= first.t]
    changes = [each for each in recording.changes if each.action != HIT]
    return tell(changes, earlier, subject_of(first, recording), shown_max)


def _words_of(span: FaultInterval) -> str:
    try:
        return to_words(from_json(span.fault))
    except LabError:  # its class is the user's own, or has changed since the run
        return span.title


def subject_of(violation: Violation, recording: Recording) -> str:
    """Return a text that names the files which a violation concerns."""
    paths = [call.path for call in recording.calls if call.id == violation.op]
    return " ".join([violation.text, *paths])


def story_text(recording: Recording) -> list[str]:
    """Return the lines that tell what led to the first violation of a run, if that is known."""
    story = story_of(recording)
    return ["What led to it:", *story.lines("{:8.3f} s".format)] if story else []
