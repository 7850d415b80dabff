"""Lines of corosync.conf that corosync accepts, and that hardly anybody means."""

import pytest

from pmxcfs.conf.likely_mistakes import likely_mistakes
from pmxcfs.conf.rules import problems
from tests.unit.conf.slips import GOOD


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("secauth", "secuath", "write `secauth`"),
        ("quorum_votes", "quorum_vote", "write `quorum_votes`"),
        ("provider", "two_node: 1\n  provider", "each part of a cut network can be writable"),
        ("secauth", "a_key_of_a_newer_version", None),
        ("secauth", "secauth", None),
    ],
)
def test_a_legal_line_is_accepted_and_named(old, new, words):
    text = GOOD.replace(old, new, 1).encode()
    assert problems(text) == []
    assert [words in str(mistake) for mistake in likely_mistakes(text) if words] == (
        [True] if words else []
    )
    assert bool(likely_mistakes(text)) is (words is not None)
