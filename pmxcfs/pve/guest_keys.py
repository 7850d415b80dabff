"""Compares and copies the keys of two versions of a guest's file, or of a file of options."""

from collections.abc import Iterable

from pmxcfs.pve.guest_config import BLANK, INVALID, Block, text_of
from pmxcfs.pve.guests import guest_of


def changed_keys(one: bytes, other: bytes) -> list[str]:
    """Return the keys in which the main sections of two files differ."""
    first, second = (_values(guest_of(text).blocks[0]) for text in (one, other))
    return sorted(key for key in first.keys() | second.keys() if first.get(key) != second.get(key))


def changed_sections(one: bytes, other: bytes) -> list[str]:
    """Return the other sections in which two files differ, such as ``[PENDING]``."""
    first, second = (
        {x.name: _values(x) for x in guest_of(text).blocks[1:]} for text in (one, other)
    )
    names = sorted(first.keys() | second.keys())
    return [f"[{name}]" for name in names if first.get(name) != second.get(name)]


def keys_in(text: bytes) -> set[str]:
    """Return the keys of the main section. An unparsable line counts with its first word."""
    return set(_values(guest_of(text).blocks[0]))


def with_keys_of(text: bytes, source: bytes, keys: Iterable[str]) -> bytes:
    """Return a file whose main section has another file's lines for some keys, or none."""
    main, *others = guest_of(text).blocks
    wanted = guest_of(source).blocks[0].lines
    for key in keys:
        lines = (each for each in main.lines if each.key != INVALID or each.name != key)
        main = main._replace(lines=tuple(lines))
        main = main.with_setting(key, (each for each in wanted if each.key == key))
    return text_of([main, *others])


def _values(block: Block) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for line in block.lines:
        if line.key != BLANK:
            found.setdefault(line.name, []).append(line.value)
    return found
