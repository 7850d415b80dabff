"""Compares and copies the keys of two versions of a guest's file, or of a file of options."""

from collections.abc import Iterable

from pmxcfs.core.pve.guest_config import BLANK, INVALID, Line, line_of, text_of
from pmxcfs.core.pve.guests import guest_of


def changed_keys(one: bytes, other: bytes) -> list[str]:
    """Return the keys in which the main sections of two files differ."""
    old, new = one.split(b"\n"), other.split(b"\n")
    if len(old) == len(new) and b"[" not in one + other:  # usually few lines differ
        pairs = [pair for pair in zip(old, new, strict=True) if pair[0] != pair[1]]
        ours, theirs = (tuple(line_of(pair[side]) for pair in pairs) for side in (0, 1))
    else:
        ours, theirs = (guest_of(text).blocks[0].lines for text in (one, other))
    first, second = _values(ours), _values(theirs)
    return sorted(key for key in first.keys() | second.keys() if first.get(key) != second.get(key))


def changed_sections(one: bytes, other: bytes) -> list[str]:
    """Return the other sections in which two files differ, such as ``[PENDING]``."""
    if b"[" not in one + other:
        return []
    first, second = (
        {x.name: _values(x.lines) for x in guest_of(text).blocks[1:]} for text in (one, other)
    )
    names = sorted(first.keys() | second.keys())
    return [f"[{name}]" for name in names if first.get(name) != second.get(name)]


def keys_in(text: bytes) -> set[str]:
    """Return the keys of the main section. An unparsable line counts with its first word."""
    return set(_values(guest_of(text).blocks[0].lines))


def with_keys_of(text: bytes, source: bytes, keys: Iterable[str]) -> bytes:
    """Return a file whose main section has another file's lines for some keys, or none."""
    main, *others = guest_of(text).blocks
    wanted = guest_of(source).blocks[0].lines
    for key in keys:
        lines = (each for each in main.lines if each.key != INVALID or each.name != key)
        main = main._replace(lines=tuple(lines))
        main = main.with_setting(key, (each for each in wanted if each.key == key))
    return text_of([main, *others])


def _values(lines: Iterable[Line]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for line in lines:
        if line.key != BLANK:
            found.setdefault(line.name, []).append(line.value)
    return found
