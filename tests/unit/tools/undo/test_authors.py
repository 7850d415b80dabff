"""How ``history`` and ``watch`` show the author of a change."""

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.tools.timeline.authors import format_author


@pytest.mark.parametrize(
    ("author", "words"),
    [
        (Author(), ""),
        (Author("vim"), "vim"),
        (Author("vim", 0), "root (vim)"),
        (Author("vim", 0, account="there"), "there (vim)"),
        (Author("vim", 4_000_000_000), "user 4000000000 (vim)"),
        (Author("task qmstart 9", user="a@pve"), "a@pve (task qmstart 9)"),
        (Author("task qmstart 9", 0, "root@pam", "root"), "root@pam (task qmstart 9)"),
        (Author("task qmstart 9", 1000, "root@pam", "ann"), "ann as root@pam (task qmstart 9)"),
        (Author("pvedaemon worker", 1000), "pvedaemon worker"),
        (Author("pvedaemon worker", guess="a@pve"), "probably a@pve (pvedaemon worker)"),
        (Author("x\x1b[1m"), "x\\x1b[1m"),
    ],
)
def test_author_shows_user_and_program_where_known(author, words):
    assert format_author(author.person, author.program) == words
