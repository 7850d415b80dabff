"""Compares two versions of a file by key, whatever its format.

Every format is read into the same form: the values of each key in each entry. Text that has no key,
such as a firewall rule or a line that Proxmox VE cannot parse, has the key ``LINE``.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from difflib import SequenceMatcher
from itertools import zip_longest
from typing import Final, NamedTuple

from pmxcfs.core.pve import users
from pmxcfs.core.pve.entries import entries_of, has_entries, unreadable_in
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.guest_config import BLANK, INVALID, blocks_of
from pmxcfs.core.pve.sections import is_significant, sections_of

ITSELF: Final = ""
"""The key whose presence says that an entry exists."""

LINE: Final = "(line)"

_HEADING: Final = re.compile(rb"\[[^\]]*\]")
_SETTING: Final = re.compile(rb"([A-Za-z][\w.-]*+(?: [a-z]++)*+)\s*+[:=]\s*+(.*)")
_FIELDS: Final = {
    b"user": ("", "enable", "expire", "firstname", "lastname", "email", "comment", "keys"),
    b"token": ("", "expire", "privsep", "comment"),
    b"group": ("", "comment"),
    b"pool": ("", "comment"),
    b"role": ("", "privs"),
    b"guest": ("pool", ""),
    b"acl": ("propagate", "", "", ""),
    b"member": ("", ""),
    b"storage": ("", ""),
    b"network": ("", ""),
}
"""The keys of a record's fields in user.cfg. A field without one is part of the record's name."""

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
        case _:
            return old, new
    common = set(before) & set(after)
    if len(set(before)) != len(before) or len(set(after)) != len(after):
        common = {each for each in common if not each.strip()}  # a duplicate is a change too
    return (
        b"".join(each for each in before if each not in common),
        b"".join(each for each in after if each not in common),
    )


def _differing(
    before: list[str], after: list[str], *, are_paired: bool
) -> Iterator[tuple[str | None, str | None]]:
    """Compare the values of a key that may have several, in which the order matters."""
    if are_paired and len(before) <= 1 and len(after) <= 1:
        yield from zip_longest(before, after)
        return
    for tag, *bounds in SequenceMatcher(None, before, after).get_opcodes():
        if tag == "equal":
            continue
        removed, added = before[bounds[0] : bounds[1]], after[bounds[2] : bounds[3]]
        if are_paired:
            yield from zip_longest(removed, added)
        else:
            yield from ((each, None) for each in removed)
            yield from ((None, each) for each in added)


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
    for key in section.keys:
        yield from ((key, value) for value in section.comparable_values(key))


def _settings_of_record(record: users.Record) -> Iterator[tuple[str, bytes]]:
    keys = _FIELDS[record.kind]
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
