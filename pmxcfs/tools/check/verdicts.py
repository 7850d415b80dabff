"""Lets Proxmox's own parsers read the planned files, and finds the unit of each complaint."""

import re
from collections.abc import Callable, Iterator, Sequence

from pmxcfs.core.pve import users
from pmxcfs.core.pve.answers import Complaint, Dropped, Verdicts
from pmxcfs.core.pve.files import Role, Syntax, kind_of
from pmxcfs.core.pve.guest_config import DISK
from pmxcfs.core.pve.guests import guest_at, guest_of
from pmxcfs.core.pve.needs import Configuration
from pmxcfs.core.pve.printed_config import has_mask
from pmxcfs.core.pve.sections import sections_of
from pmxcfs.tools.check.comparison import Comparison, Finding
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Subject
from pmxcfs.tools.planner.plan import Files


def check_verdicts(trees: Comparison) -> Iterator[Decision]:
    """Yield the complaints that the planned files get, and the ones that they replace do not."""
    read = trees.context.read
    changed = {x: trees.after.files[x] for x in sorted(trees.paths) if trees.after.files.get(x)}
    changed = {x: text for x, text in changed.items() if text != _text_in(trees.present, x)}
    if read is None or not changed:
        return
    verdicts = read(changed)
    written = {x: text for x, text in changed.items() if text != _text_in(trees.before, x)}
    yield from _unchecked(trees, [path for path in written if path not in verdicts], verdicts)
    for subject, complaint in _new_complaints(trees, trees.before, written, read):
        if _is_better_than_nothing(trees, subject, complaint):
            yield Kind.NOTE.of(subject, Finding.PARSER_WARNS, [_text_of(complaint)])
        else:
            yield Kind.WARNING.of(subject, Finding.REJECTED, [_text_of(complaint)])
    warnings = _new_complaints(trees, trees.present, changed, trees.context.read_warnings)
    for subject, complaint in warnings:
        yield Kind.NOTE.of(subject, Finding.PARSER_WARNS, [_text_of(complaint)])


def check_masks(trees: Comparison) -> Iterator[Decision]:
    """Object to the masks that the plan would write. Every parser takes them for values."""
    for path in sorted(trees.paths):
        text = trees.after.files.get(path, b"")
        if kind_of(path).syntax is Syntax.OPAQUE or not has_mask(text):
            continue
        known = {*_text_in(trees.before, path).split(b"\n")}
        names = _names_by_line(path, text)
        for number, line in enumerate(text.split(b"\n")):
            if has_mask(line) and line not in known:
                for subject in _subjects(trees, path, names[number]):
                    yield Kind.WARNING.of(subject, Finding.MASKED, [f"line {number + 1}"])


def _unchecked(trees: Comparison, paths: list[bytes], verdicts: Verdicts) -> Iterator[Decision]:
    """Without Proxmox VE, one line says so. With it, each file that it has not read is named."""
    if verdicts or trees.context.inventory.has_proxmox:
        for path in paths:
            if kind_of(path).module and (_is_parsed(path) or kind_of(path).role is Role.SETTING):
                yield Kind.UNCHECKED.of(path, Finding.NOT_PARSED)
    elif any(map(_is_parsed, paths)):
        yield Kind.UNCHECKED.of(None, Finding.PARSER_NOT_ASKED)


def _is_parsed(path: bytes) -> bool:
    return kind_of(path).syntax in (Syntax.GUEST, Syntax.SECTIONS, Syntax.USERS)


def _new_complaints(
    trees: Comparison, old: Configuration, written: Files, read: Callable[[Files], Verdicts]
) -> Iterator[tuple[Subject, Complaint]]:
    verdicts = read(written)
    earlier = {path: _text_in(old, path) for path in written if verdicts.get(path)}
    replaced = {path: text for path, text in earlier.items() if text}
    old_verdicts = read(replaced) if replaced else {}
    for path, text in earlier.items():
        known = {key for key, _ in _keyed(text, old_verdicts.get(path, ()))}
        new = [each for key, each in _keyed(written[path], verdicts[path]) if key not in known]
        names = _names_by_line(path, written[path]) if new else []
        lines = {each.line for each in new if each.dropped is Dropped.UNIT}
        for complaint in new:
            owners = names[complaint.line - 1] if complaint.line else []
            if (
                complaint.line > 1
                and complaint.line - 1 in lines
                and owners == names[complaint.line - 2]
            ):
                continue  # after a broken header, Proxmox VE complains about each line
            yield from ((subject, complaint) for subject in _subjects(trees, path, owners))


def _is_better_than_nothing(trees: Comparison, subject: Subject, complaint: Complaint) -> bool:
    """A missing guest or section may return with a line that Proxmox VE drops, as an obsolete key.

    That must not cost a guest a disk, and does not apply to text that is no guest at all.
    """
    if complaint.dropped is not Dropped.LINE:
        return False
    if isinstance(subject, int):
        text = trees.after.guest(subject)
        line = text.split(b"\n")[complaint.line - 1]
        names_volume = re.search(rb"(vm|subvol|base|basevol)-\d+-|" + DISK, line)
        is_missing = not trees.before.guest(subject).strip()
        return is_missing and bool(guest_of(text).disks) and not names_volume
    if isinstance(subject, EntryName) and kind_of(subject.path).syntax is Syntax.SECTIONS:
        return subject.name not in trees.before.entries(subject.path)
    return False


def _text_of(complaint: Complaint) -> str:
    return f"line {complaint.line}: {complaint.reason}" if complaint.line else complaint.reason


def _text_in(tree: Configuration, path: bytes) -> bytes:
    guest = guest_at(path)
    return tree.guest(guest.vmid) if guest else tree.files.get(path, b"")


def _keyed(text: bytes, complaints: Sequence[Complaint]) -> list[tuple[object, Complaint]]:
    """A complaint is the same in two versions if it has the same reason for an equal line."""
    lines = [b"", *text.split(b"\n")]
    return [((x.reason, b"".join(lines[x.line : x.line + 1]).strip()), x) for x in complaints]


def _names_by_line(path: bytes, text: bytes) -> list[list[bytes]]:
    """Return the entries to which each line of a file belongs."""
    syntax = kind_of(path).syntax
    if syntax is Syntax.USERS:
        return [[x.name for x in users.records_of_line(line) or ()] for line in text.split(b"\n")]
    if syntax is Syntax.SECTIONS:
        return [[x.name] for x in sections_of(text + b"\n") for _ in range(x.text.count(b"\n"))]
    return [[] for _ in text.split(b"\n")]


def _subjects(trees: Comparison, path: bytes, names: list[bytes]) -> list[Subject]:
    """A complaint about an unchanged entry, such as an HA rule, is caused by the changed ones."""
    if guest := guest_at(path):
        return [guest.vmid]
    old, new = trees.present.entries(path), trees.after.entries(path)

    def changed(names: Sequence[bytes]) -> list[Subject]:
        return [EntryName(path, name) for name in names if old.get(name) != new.get(name)]

    if names and new.keys().isdisjoint(names):  # no entry is to blame for unreadable text
        return [path]
    return changed(names) or changed([*{**old, **new}]) or [path]
