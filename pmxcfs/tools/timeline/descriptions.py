"""Words a step by key: what has changed, who has changed it, and which command reverts it."""

import os
from collections.abc import Collection, Sequence
from typing import NamedTuple

from pmxcfs.core.pve.entries import entries_of, has_entries
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.pve.key_changes import ITSELF, KeyChange, without_common_entries
from pmxcfs.core.pve.secrets import is_private_file
from pmxcfs.core.terminal.output import format_time, path_argument, printable, shell_quote
from pmxcfs.tools.change_summary import joined_phrases, key_changes, phrases_of
from pmxcfs.tools.paths import entries_named
from pmxcfs.tools.timeline.arguments import directory_options
from pmxcfs.tools.timeline.authors import format_author
from pmxcfs.tools.timeline.names import Name
from pmxcfs.tools.timeline.past import Past
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY
from pmxcfs.tools.timeline.steps import Step

PHRASES_MAX = 12
"""A line lists at most this many changes."""


class Description(NamedTuple):
    """The part of a step that the operator has asked for, without secrets.

    Attributes:
        event: what has happened to the file as a whole, such as "added"; empty for an edit.
        texts: the file before and after; None if one of them is not kept.
        entries: the selected entries; None if the whole file is selected.
    """

    step: Step
    event: str
    changes: Sequence[KeyChange]
    texts: tuple[bytes, bytes] | None
    entries: Collection[bytes] | None = None

    @property
    def path(self) -> bytes:
        """The unit's path afterwards, or its last one."""
        return self.step.new.path or self.step.old.path

    @property
    def label(self) -> str:
        """The unit's name, as commands accept it."""
        step = self.step
        if isinstance(step.unit, int):
            return str(step.unit)
        return printable(step.unit) + ("/" if DIRECTORY in (step.old.state, step.new.state) else "")

    @property
    def summary(self) -> str:
        """What has changed, in one line. A new or removed file is listed without its keys."""
        is_whole = self.event in ("added", "removed") and not has_entries(self.path)
        phrases = [*filter(None, [self.event]), *(() if is_whole else phrases_of(self.changes))]
        return joined_phrases(phrases, PHRASES_MAX)

    @property
    def guest_name(self) -> str:
        """The name of a guest; empty for any other unit."""
        if not isinstance(self.step.unit, int) or self.texts is None:
            return ""
        main = guest_of(self.texts[1] or self.texts[0]).blocks[0]
        return printable((main.value("name") or main.value("hostname"))[:64].encode())

    @property
    def shown_texts(self) -> tuple[bytes, bytes] | None:
        """The texts for a unified diff: the whole file, or the selected entries."""
        if self.texts is None or self.entries is None:
            return self.texts
        old, new = (text_of_entries(self.path, text, self.entries) for text in self.texts)
        return old, new


def describe(
    step: Step, past: Past, names: Sequence[Name], keys: Collection[str] = ()
) -> Description | None:
    """Describe a step; return None if it changes none of the named entries or keys."""
    path = step.new.path or step.old.path
    old, new = past.text(step.old.state), past.text(step.new.state)
    event = _event_of(step)
    if old is None or new is None:
        # An unknown change may be the one that the operator is looking for.
        unknown = "content changed" if is_private_file(path) else "changed (content not kept)"
        return Description(step, event or unknown, (), None)
    changes = key_changes(path, old, new)
    words = [name.entry for name in names if name.covers(path)]
    entries = None
    if words and None not in words:
        changed = without_common_entries(path, old, new)
        entries = {x for word in filter(None, words) for x in entries_named(path, changed, word)}
        wanted = {each.decode(errors="backslashreplace") for each in entries}
        changes = [each for each in changes if each.entry in wanted]
    if keys:
        changes = _of_keys(changes, keys)
    if keys or entries is not None:
        return Description(step, "", changes, (old, new), entries) if changes else None
    if not (event or changes):
        event = "only order or spacing"
    return Description(step, event, changes, (old, new))


def text_of_entries(path: bytes, content: bytes, names: Collection[bytes]) -> bytes:
    """Return the text of some entries of a file."""
    texts = (text for name, text in entries_of(path, content).items() if name in names)
    return b"".join(text.rstrip(b"\n") + b"\n" for text in texts)


def origin_of(step: Step) -> str:
    """Say who has made a change, or else since when it may have been made; empty if unknown."""
    if step.last is not None and not step.last.is_sync:
        who = format_author(step.last.author.person, step.last.author.program)
        return f"by {who}" if who else ""
    if step.old.archive:
        return f"since {printable(os.fsencode(step.old.archive))}"
    return f"since {format_time(step.old.time_ms / 1000)}"


def reverting_command(
    step: Step, name: bytes, past: Past, keys: Collection[str] = ()
) -> str | None:
    """Return the command that proposes the version before a step; None if no source has it."""
    only = f" --only {shell_quote(','.join(keys).encode())}" if keys else ""
    if step.old.archive:
        return f"pmxcfs-ctl restore{only} {path_argument(step.old.archive)} {shell_quote(name)}"
    if step.first is None or past.is_beside_c:
        return None
    return f"pmxcfs-ctl undo{only} --before {step.first.number}{places(past)} {shell_quote(name)}"


def places(past: Past) -> str:
    """Return the options that repeat this run's ``--state-dir`` and ``--mountpoint``."""
    return "".join(f" {each}" for each in directory_options(past.state_dir, past.mountpoint))


def _event_of(step: Step) -> str:
    old, new = step.old, step.new
    if old.state is ABSENT:
        return "added"
    if new.state is ABSENT:
        return "removed"
    if old.path != new.path:
        places = (printable(b"/".join(each.path.split(b"/")[1:3])) for each in (old, new))
        return "moved {} -> {}".format(*places)
    return "replaced" if DIRECTORY in (old.state, new.state) else ""


def _of_keys(changes: Sequence[KeyChange], keys: Collection[str]) -> list[KeyChange]:
    """Select keys. A new or deleted snapshot has a copy of each, and changes none of them."""
    sections = {x.entry for x in changes if x.key == ITSELF and x.entry.startswith("[")}
    snapshots = sections & {each.entry for each in changes if each.key == "snaptime"}
    return [each for each in changes if each.key in keys and each.entry not in snapshots]
