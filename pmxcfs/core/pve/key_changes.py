"""Compares two versions of a file by key, whatever its format.

Every format is read into the same form: the values of each key in each entry. Text that has no key,
such as a firewall rule or a line that Proxmox VE cannot parse, has the key ``LINE``.
"""

import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from difflib import SequenceMatcher
from itertools import zip_longest
from typing import Final, NamedTuple

from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of, has_entries, json_besides_entries, unreadable_in
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.guest_config import BLANK, INVALID, blocks_of
from pmxcfs.core.pve.sections import is_significant, sections_of

ITSELF: Final = ""
"""The key whose presence says that an entry exists."""

LINE: Final = "(line)"

_HEADING: Final = re.compile(rb"\[[^\]]*\]")
_SETTING: Final = re.compile(rb"([A-Za-z][\w.-]*+(?: [a-z]++){0,9})\s*+[:=]\s*+(.*)")

_Setting = tuple[str, str, str]
"""An entry, a key, and one of its values."""


class KeyChange(NamedTuple):
    """One value that differs. A side is None if it lacks the value.

    Attributes:
        entry: an entry's name, or a section such as ``[PENDING]``; empty for the main section.
        key: a key, ``ITSELF`` or ``LINE``.
    """

    entry: str
    key: str
    old: str | None
    new: str | None


def changed_values(path: bytes, old: bytes, new: bytes) -> list[KeyChange]:
    """Return the values that differ, entry by entry. This does not hide secrets."""
    values: dict[str, dict[str, tuple[list[str], list[str]]]] = defaultdict(dict)
    for side, text in enumerate((old, new)):
        for entry, key, value in _settings(path, text):
            values[entry].setdefault(key, ([], []))[side].append(value)
    return [
        KeyChange(entry, key, *pair)
        for entry, keys in values.items()
        for key, (before, after) in keys.items()
        if before != after
        for pair in _differing(before, after, are_paired=key != LINE)
    ]


def without_common_entries(path: bytes, old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Drop the sections or lines that two versions of a large file share, to compare the rest."""
    match kind_of(path).syntax:
        case Syntax.USERS:
            before, after = (text.splitlines(keepends=True) for text in (old, new))
        case Syntax.SECTIONS:
            before, after = (re.split(rb"(?<=\n\n)", text) for text in (old, new))
        case Syntax.FIREWALL:
            return _without_common_ends(old, new)
        case _:
            return old, new
    common = {each for each, _ in Counter(before).items() & Counter(after).items()}
    return (
        b"".join(each for each in before if each not in common),
        b"".join(each for each in after if each not in common),
    )


def _without_common_ends(old: bytes, new: bytes) -> tuple[bytes, bytes]:
    """Drop the equal lines at both ends, except headings. The order of rules matters."""
    before, after = (deque(text.splitlines(keepends=True)) for text in (old, new))
    start = []
    while before and after and before[0] == after[0]:
        after.popleft()
        if _HEADING.match((line := before.popleft()).strip()):
            start.append(line)
    headings = [[x for x in each if _HEADING.match(x.strip())] for each in (before, after)]
    # The last lines are only in the same sections if no heading has changed.
    while headings[0] == headings[1] and before and after and before[-1] == after[-1]:
        before.pop()
        after.pop()
    return b"".join([*start, *before]), b"".join([*start, *after])


def _differing(
    before: list[str], after: list[str], *, are_paired: bool
) -> Iterator[tuple[str | None, str | None]]:
    """Compare the values of a key that may have several, in which the order matters."""
    removed, kept_before = _split(before, after)
    added, kept_after = _split(after, before)
    # The matcher can take quadratic time, so it only gets values that have changed their order.
    if kept_before != kept_after:
        for tag, *bounds in SequenceMatcher(None, kept_before, kept_after).get_opcodes():
            if tag != "equal":
                removed += kept_before[bounds[0] : bounds[1]]
                added += kept_after[bounds[2] : bounds[3]]
    if are_paired and kept_before == kept_after:
        yield from zip_longest(removed, added)
    else:
        yield from ((each, None) for each in removed)
        yield from ((None, each) for each in added)


def _split(values: list[str], others: list[str]) -> tuple[list[str], list[str]]:
    """Return the values that the other side lacks, and the rest."""
    unmatched = Counter(others)
    own: list[str] = []
    shared: list[str] = []
    for value in values:
        (shared if unmatched[value] > 0 else own).append(value)
        unmatched[value] -= 1
    return own, shared


def _settings(path: bytes, text: bytes) -> Iterator[_Setting]:
    syntax = kind_of(path).syntax
    if syntax in (Syntax.GUEST, Syntax.OPTIONS):
        yield from _settings_of_guest(text)
        return
    if not has_entries(path) or syntax is Syntax.CRON:
        yield from _settings_of_lines(text)
        return
    for name, entry in entries_of(path, text).items():
        if syntax is Syntax.SECTIONS:
            pairs = _settings_of_section(entry)
        elif syntax is Syntax.USERS:
            pairs = _settings_of_record(users.record_of(name, entry))
        else:
            pairs = iter([("value", entry)])
        yield _decoded(name), ITSELF, ""
        yield from ((_decoded(name), key, _decoded(value)) for key, value in pairs)
    if rest := json_besides_entries(path, text):
        yield "", "other settings", _decoded(rest)
    unreadable = (x for each in unreadable_in(path, text) for x in each.split(b"\n"))
    comments = (line for line in text.split(b"\n") if line.lstrip().startswith(b"#"))
    for line in (*filter(is_significant, unreadable), *comments):
        yield "", LINE, _decoded(line.strip())


def _settings_of_guest(text: bytes) -> Iterator[_Setting]:
    for block in blocks_of(text):
        entry = f"[{block.name}]" if block.header else ""
        if entry:
            yield entry, ITSELF, ""
        notes = [line.value for line in block.lines if line.key == "description"]
        if notes:
            yield entry, "description", "\n".join(notes)
        for line in block.lines:
            if line.key == INVALID:
                yield entry, LINE, _decoded(line.text.strip())
            elif line.key not in (BLANK, "description"):
                yield entry, line.key, line.value


def _settings_of_section(text: bytes) -> Iterator[tuple[str, bytes]]:
    section = sections_of(text)[0]
    if section.type:
        yield "type", section.type
    yield from section.comparable_settings


def _settings_of_record(record: users.Record) -> Iterator[tuple[str, bytes]]:
    keys = users.FIELD_KEYS[record.kind]
    for place, value in enumerate(record.fields):
        key = keys[place] if place < len(keys) else f"field {place + 2}"
        if key and value:
            yield key, value


def _settings_of_lines(text: bytes) -> Iterator[_Setting]:
    """Read a firewall, ceph.conf or a similar file: headings, settings and other lines."""
    entry = ""
    for line in map(bytes.strip, text.split(b"\n")):
        if heading := _HEADING.match(line):
            entry = _decoded(heading[0])
            yield entry, ITSELF, ""
            line = line[heading.end() :].strip()  # its comment
        if setting := _SETTING.fullmatch(line):
            yield entry, _decoded(setting[1]), _decoded(setting[2])
        elif line:
            yield entry, LINE, _decoded(line)


def _decoded(text: bytes) -> str:
    return text.decode(errors="backslashreplace")
