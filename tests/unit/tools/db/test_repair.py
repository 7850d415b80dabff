"""Entries that do not fit into a repaired tree are saved under unique names."""

import json

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.tree.entry import Entry, EntryType, Inode
from pmxcfs.tools.db.repair import save
from pmxcfs.tools.offline.findings import Examination, RejectedEntry, Row
from pmxcfs.tools.offline.row_checks import check_rows


def file(inode, parent, name, data):
    return Entry(Inode(inode), Inode(parent), 3, 1, 9, EntryType.FILE, name, len(data), data)


def files_in(side):
    return {
        str(path.relative_to(side)): path.read_bytes()
        for path in side.rglob("*")
        if path.is_file() and path.name != "report.json"
    }


def test_duplicate_and_invalid_names_are_all_saved(tmp_path):
    names = [b"same", b"same", b"../x", b"", b"n" * 300, b"plain.cfg", "\u20ac".encode() * 99]
    found = Examination([Row(4, 1, 3, 1, 9, 4, b"d", None)])
    for inode, name in enumerate(names, 5):
        found.rows.append(Row(inode, 4, 3, 1, 9, 8, name, b"%d" % inode))
    check_rows(found)
    save(found.rejected_entries, [], tmp_path / "side")
    assert files_in(tmp_path / "side") == {
        "5-same": b"5",
        "1-missing-directory/d/same": b"6",
        "7-..\\x2fx": b"7",
        "8-": b"8",
        f"1-missing-directory/d/9-{'n' * 100}": b"9",
        "1-missing-directory/d/plain.cfg": b"10",
        "1-missing-directory/d/11-" + "\u20ac" * 33: b"11",
    }
    assert [path.name for path in tmp_path.iterdir()] == ["side"]


def test_entries_with_the_same_inode_are_both_saved(tmp_path):
    rejected_entries = [
        RejectedEntry(file(4, 0, b"f", data), "is one too many") for data in (b"1", b"2")
    ]
    save(rejected_entries, [], tmp_path / "side")
    assert files_in(tmp_path / "side") == {"4-f": b"1", "4-f-2": b"2"}


def test_report_lists_metadata_and_lost_pages(tmp_path):
    rejected = RejectedEntry(file(4, 2, b"\xff", b"x"), "is lost")
    save([rejected], [(17, b"page"), (18, b"")], tmp_path / "side")
    lines = (tmp_path / "side/report.json").read_text().splitlines()
    entry, present, absent = map(json.loads, lines)
    assert entry == {
        "saved": "4-\\xff",
        "reason": "inode 4 ('\\xff') is lost",
        "inode": 4,
        "parent": 2,
        "version": 3,
        "writer": 1,
        "mtime": 9,
        "type": 8,
        "name": "ff",
        "size": 1,
    }
    assert (present, absent) == (
        {"page": 17, "saved": "page-17.bin"},
        {"page": 18, "saved": None},
    )
    assert (tmp_path / "side/page-17.bin").read_bytes() == b"page"


def test_existing_salvage_directory_is_refused(tmp_path):
    (tmp_path / "side").mkdir()
    with pytest.raises(StorageError, match="side exists and will not be overwritten"):
        save([], [], tmp_path / "side")
