"""A finished file gets its name whole, and never another's."""

import errno
import os

import pytest

from pmxcfs.cli.db.copies import draft_for, publish
from pmxcfs.errors import StorageError


def no_links(source, target):
    raise OSError(errno.EPERM, "this file system has no links")


@pytest.mark.parametrize("has_links", [True, False])
def test_a_file_gets_its_name(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", no_links)
    (tmp_path / "draft").write_text("new")
    publish(tmp_path / "draft", tmp_path / "target")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"target": "new"}


@pytest.mark.parametrize("has_links", [True, False])
def test_a_name_that_was_taken_meanwhile_stays(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", no_links)
    (tmp_path / "draft").write_text("new")
    (tmp_path / "target").write_text("mine")
    with pytest.raises(StorageError, match="target exists; nothing is overwritten"):
        publish(tmp_path / "draft", tmp_path / "target")
    assert (tmp_path / "target").read_text() == "mine"


def test_a_draft_is_private_and_leaves_nothing(tmp_path):
    with draft_for(tmp_path / "target") as draft:
        draft.touch()
        assert draft.parent.stat().st_mode & 0o777 == 0o700
        assert draft.parent.parent == tmp_path
    assert list(tmp_path.iterdir()) == []


def test_a_place_that_is_not_there_is_named(tmp_path):
    with (
        pytest.raises(StorageError, match=r"cannot write beside .*: No such file"),
        draft_for(tmp_path / "none" / "target"),
    ):
        pytest.fail("there is no such place")
