"""Merges and compares text files line by line."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

from merge3 import Merge3

LINES_MAX: Final = 20_000
"""The most lines that a file may have to be merged. Longer files could take minutes."""

_KEY: Final = re.compile(rb"\s*([\w-]+(?=:)|[\w -]+?(?= *=)|\[.*\])")

_Line = tuple[bytes, bytes]
"""A line with the ``[heading]`` above it, because its meaning depends on that heading."""


def merged_text(base: bytes, kept: bytes, current: bytes) -> bytes | None:
    """Do a line-based three-way merge; return None for overlapping changes or non-text content.

    ``kept`` is the file in the kept tree, ``current`` is the cluster's, and ``base`` is their
    common ancestor. The result is also None if a version has more than ``LINES_MAX`` lines.
    """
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
    has_duplicate_key = any(count > 1 >= before[key] for key, count in _keys(result).items())
    was, own, other, now = map(Counter, (old, ours, theirs, result))
    has_restored_line = any(  # one side has moved a line that the other has removed or moved too
        was[line] in (own[line], other[line]) and count != own[line] + other[line] - was[line]
        for line, count in now.items()
        if line[1].strip()
    )
    return None if has_duplicate_key or has_restored_line or _lines(text) != result else text


def changed_lines(old: bytes, new: bytes) -> list[bytes]:
    """Return the removed lines prefixed with ``-``, and the added lines prefixed with ``+``."""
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
    heading = b""
    lines = []
    for line in text.splitlines(keepends=True):
        if line.startswith(b"[") and b"]" in line:
            heading = line[: line.index(b"]") + 1]
        lines.append((heading if line.strip() else b"", line))
    return lines


def _keys(lines: Iterable[_Line]) -> Counter[_Line]:
    """Count how often each ``[heading]``, and each key below a heading, occurs in these lines.

    This detects a duplicate that arises if both sides of a merge add the same key in different
    places.
    """
    return Counter((heading, key[1]) for heading, line in lines if (key := _KEY.match(line[:200])))
