"""Line-based merges."""

import pytest

from pmxcfs.core.three_way.text import LINES_MAX, merged_text

RULES = b"[group a]\n\nIN DROP\nIN REJECT\nOUT DROP\n"


def test_changes_of_different_lines_are_combined():
    base = b"a\nb\nc\nd\ne\n"
    assert merged_text(base, b"A\nb\nc\nd\ne\n", b"a\nb\nc\nd\nE\n") == b"A\nb\nc\nd\nE\n"


@pytest.mark.parametrize(
    ("base", "kept", "current"),
    [
        (b"a\n", b"b\n", b"c\n"),
        (b"a\n", b"", b"c\n"),
        (RULES, RULES.replace(b"OUT DROP", b"OUT ACCEPT"), RULES.replace(b" a]", b" b]")),
        (RULES, RULES + b"IN ACCEPT\n", RULES.replace(b"IN DROP\n", b"IN DROP\n[group b]\n")),
        (RULES, b"[OPTIONS]\nenable: 1\n" + RULES, RULES + b"[OPTIONS]\nenable: 0\n"),
        (b"a = 1\nb = 1\n", b"c = 1\na = 1\nb = 1\n", b"a = 1\nb = 1\nc = 2\n"),
        (b"1\n2\n3\n4\n", b"2\n3\n4\n1\n", b"2\n3\n4\n"),
        (b"x: 1\ny: 1\nz: 1\n", b"cores: 1\nx: 1\ny: 1\nz: 1\n", b"x: 1\ny: 1\nz: 1\ncores: 2\n"),
        (b"a\0\nb\nc\n", b"A\0\nb\nc\n", b"a\0\nb\nC\n"),
        (b"\xff\nb\nc\n", b"A\nb\nc\n", b"\xff\nb\nC\n"),
        (
            b"-----BEGIN X-----\nb\nc\n",
            b"-----BEGIN X-----\nB\nb\nc\n",
            b"-----BEGIN X-----\nb\nc\nC\n",
        ),
        (b"a\n" * LINES_MAX, b"a\n" * (LINES_MAX + 1), b"b\n" + b"a\n" * LINES_MAX),
    ],
)
def test_overlapping_changes_are_not_merged(base, kept, current):
    assert merged_text(base, kept, current) is None
