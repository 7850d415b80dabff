"""Merges and compares plain texts line by line."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from merge3 import Merge3

LINES_MAX: Final = 20_000
"""Comparing more lines than that could take minutes."""

_KEY: Final = re.compile(rb"\s*([\w-]+(?=:)|[\w -]+?(?= *=)|\[.*\])")

_Line = tuple[bytes, bytes]
"""A line with the ``[heading]`` above it, because its meaning depends on that heading."""


def merged_text(base: bytes, kept: bytes, current: bytes) -> bytes | None:
    """Return a text with the changes of both sides; None if they overlap, or it is no text."""
    if not all(map(is_text, (base, kept, current))):
        return None
    old, ours, theirs = map(_lines, (base, kept, current))
    if max(map(len, (old, ours, theirs))) > LINES_MAX:
        return None
    result: list[_Line] = []
    joined = ([b"\0".join(line) for line in lines] for lines in (old, ours, theirs))
    for group in Merge3(next(joined), next(joined), next(joined)).merge_groups():
        if group[0] == "conflict":
            return None
        result += (line.partition(b"\0")[::2] for line in group[1])
    text = b"".join(line for _, line in result)
    before = _keys(ours) | _keys(theirs)
    is_any_twice = any(count > 1 >= before[key] for key, count in _keys(result).items())
    was, own, other, now = map(Counter, (old, ours, theirs, result))
    is_any_back = any(  # one side has moved a line that the other has removed or moved too
        was[line] in (own[line], other[line]) and count != own[line] + other[line] - was[line]
        for line, count in now.items()
        if line[1].strip()
    )
    return None if is_any_twice or is_any_back or _lines(text) != result else text


def changed_lines(old: bytes, new: bytes) -> list[bytes]:
    """Return the lines that a text has lost, after ``-``, and those it has gained, after ``+``."""
    before, after = (
        Counter((heading, line.strip()) for heading, line in _lines(text)) for text in (old, new)
    )
    return [
        sign + (line if line.startswith(heading) else heading + b" " + line)
        for sign, lines in ((b"-", before - after), (b"+", after - before))
        for heading, line in lines
        if line
    ]


def is_text(content: bytes) -> bool:
    """Whether this content can be merged line by line. Keys and certificates cannot."""
    if b"\0" in content or b"-----BEGIN " in content:
        return False
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def _lines(text: bytes) -> list[_Line]:
    heading, lines = b"", []
    for line in text.splitlines(keepends=True):
        if line.startswith(b"[") and b"]" in line:
            heading = line[: line.index(b"]") + 1]
        lines.append((heading if line.strip() else b"", line))
    return lines


def _keys(lines: Iterable[_Line]) -> Counter[_Line]:
    """Count headings and keys, to detect that both sides have added one in different places."""
    return Counter((heading, key[1]) for heading, line in lines if (key := _KEY.match(line[:200])))
