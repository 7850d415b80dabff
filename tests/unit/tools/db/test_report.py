"""Differences between two trees are listed by path, with line diffs for text files."""

import json

import pytest

from pmxcfs.tools.db.report import DifferenceKind, compare, text_difference
from pmxcfs.tools.diff import print_diff
from pmxcfs.tools.offline.snapshots import build


def test_equal_trees_have_no_difference(tree):
    assert list(compare(tree, tree)) == []


def test_each_kind_of_difference_is_reported(make_tree):
    first = make_tree({b"same": b"1", b"gone": b"1", b"text": b"a\nb\n", b"d": None})
    second = make_tree({b"same": b"1", b"text": b"a\nc\n", b"new": b"1", b"d": b"file"})
    found = [(difference.path, difference.kind) for difference in compare(first, second)]
    assert found == [
        (b"", DifferenceKind.METADATA),
        (b"d", DifferenceKind.CHANGED),
        (b"gone", DifferenceKind.REMOVED),
        (b"new", DifferenceKind.ADDED),
        (b"text", DifferenceKind.CHANGED),
    ]


def test_text_files_are_compared_line_by_line(make_tree, capsys):
    (difference,) = (
        difference
        for difference in compare(
            make_tree({b"jobs.cfg": b"one\ntwo\n"}),
            make_tree({b"jobs.cfg": b"one\n\tthree\x1b[0m"}),
        )
        if difference.path == b"jobs.cfg"
    )
    print_diff(text_difference(difference))
    assert capsys.readouterr().out.splitlines() == [
        "--- a/jobs.cfg",
        "+++ b/jobs.cfg",
        "@@ -1,2 +1,2 @@",
        " one",
        "-two",
        "+\tthree\\x1b[0m",
        "\\ No newline at end of file",
    ]


@pytest.mark.parametrize("content", [b"\xff\xfe", b"a\0b"])
def test_binary_content_has_no_line_diff(make_tree, content):
    (difference,) = (
        difference
        for difference in compare(make_tree({b"f": b"text"}), make_tree({b"f": content}))
        if difference.path == b"f"
    )
    assert text_difference(difference) is None


@pytest.fixture
def other(make_tree, tmp_path):
    files = {b"storage.cfg": b"dir: other\n", b"added": b"x\n"}
    build(make_tree(files, 5), tmp_path / "other.db")
    return tmp_path / "other.db"


def test_exit_status_indicates_whether_trees_differ(run, database, other):
    assert run("diff", database, database).status == 0
    assert run("diff", database, other).status == 1
    assert run("diff", database, other.with_name("none")).status == 2


def test_the_command_shows_paths_fields_and_lines(run, database, other):
    printed = run("diff", database, other).out.splitlines()
    assert "+ /added" in printed
    assert "- /nodes" in printed
    assert "+dir: other" in printed
    assert any(line.startswith("M /storage.cfg  (mtime 1700000000 -> 5") for line in printed)


def test_brief_leaves_lines_out(run, database, other):
    assert "+dir: other" not in run("diff", "--brief", database, other).out


def test_metadata_can_be_left_out(run, database, make_tree, tmp_path):
    for name, now_s in (("five.db", 5), ("six.db", 6)):
        build(make_tree({b"a": b"1"}, now_s), tmp_path / name)
    five, six = tmp_path / "five.db", tmp_path / "six.db"
    assert run("diff", five, six).status == 1
    assert run("diff", "--only-content", five, six).status == 0


def test_json_has_one_object_per_path(run, database, other):
    differences = json.loads(run("diff", "--json", database, other).out)
    assert {
        "path": "added",
        "path_hex": b"added".hex(),
        "manner": "added",
        "fields": [],
    } in differences
