"""The nodes' differing accounts of a save become one step, and a secret has no public name."""

import pytest
from pmxcfs_lab.runs.revisions import steps_of

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import Revision

BLANK = Revision._make([None] * len(Revision._fields))._replace(writer=1, author=Author())


def row(version, action, path, old=None, new=None, to=None, **fields):
    fields = {"time_ms": version, "version": version, "action": action, **fields}
    return BLANK._replace(path=path.encode(), target=to, replaced=old, digest=new, **fields)


def told(*rows):
    found = [step.revision for step in steps_of(rows)]
    return [(one.action, one.path.decode(), one.replaced, one.digest) for one in found]


def test_a_held_rename_overwrites_what_another_node_has_saved():
    late = {"time_ms": 9000}
    assert told(
        row(1, "create", "t", None, b""),
        row(2, "write", "t", b"", b"a"),
        row(2, "create", "t", None, b"a"),
        row(3, "write", "table", b"seed", b"b", writer=2),
        row(4, "delete", "table", b"b", **late),
        row(4, "rename", "t", b"a", b"a", b"table", **late),
        row(4, "write", "table", b"b", b"a", **late),
    ) == [("write", "table", b"seed", b"b"), ("write", "table", b"b", b"a")]


def test_a_truncation_that_one_node_has_recorded_is_continued():
    assert told(
        row(2, "write", "f", b"a", b"b"),
        row(1, "write", "f", b"a", b""),
        row(2, "write", "f", b"", b"b"),
    ) == [("write", "f", b"a", b""), ("write", "f", b"", b"b")]


@pytest.mark.parametrize(
    ("target", "fields"),
    [(b"b/100.conf", {}), (b"a/100.conf.old", {}), (b"x", {"writer": 2}), (b"x", {"time_ms": 9e3})],
)
def test_a_move_or_a_backup_stays_a_rename(target, fields):
    rename = row(2, "rename", "a/100.conf", b"a", b"a", target, **fields)
    actions = [each[0] for each in told(row(1, "create", "a/100.conf", None, b"a"), rename)]
    assert actions == ["create", "rename"]


@pytest.mark.parametrize(
    "last",
    [
        row(9000, "rename", "t", b"ab", b"ab", b"priv/t"),
        row(9000, "create", "priv/copy", None, b"ab"),
        row(9000, "create", "priv/t", None, b"ab", is_sync=True),
    ],
)
def test_all_versions_of_a_file_that_ends_up_private_are_private(last):
    other = row(1, "create", "other", None, b"x")
    steps = steps_of(
        [other, row(2, "create", "t", None, b"a"), row(3, "write", "t", b"a", b"ab"), last]
    )
    assert [step.file.is_private for step in steps[:3]] == [False, True, True]
