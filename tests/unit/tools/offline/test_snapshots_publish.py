"""A finished file is published atomically, and never overwrites another."""

import errno
import os

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.tools.offline.snapshots import publish, temporary_file_for


def no_links(source, target):
    raise OSError(errno.EPERM, "this file system has no links")


@pytest.mark.parametrize("has_links", [True, False])
def test_publish_renames_the_file_to_its_target(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", no_links)
    (tmp_path / "draft").write_text("new")
    publish(tmp_path / "draft", tmp_path / "target")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"target": "new"}


@pytest.mark.parametrize("has_links", [True, False])
def test_publish_does_not_overwrite_a_target_created_meanwhile(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", no_links)
    (tmp_path / "draft").write_text("new")
    (tmp_path / "target").write_text("mine")
    with pytest.raises(StorageError, match="target exists and will not be overwritten"):
        publish(tmp_path / "draft", tmp_path / "target")
    assert (tmp_path / "target").read_text() == "mine"


def test_temporary_file_is_private_and_cleaned_up(tmp_path):
    with temporary_file_for(tmp_path / "target") as draft:
        draft.touch()
        assert draft.parent.stat().st_mode & 0o777 == 0o700
        assert draft.parent.parent == tmp_path
    assert list(tmp_path.iterdir()) == []


def test_missing_target_directory_is_reported(tmp_path):
    with (
        pytest.raises(StorageError, match=r"cannot write beside .*: No such file"),
        temporary_file_for(tmp_path / "none" / "target"),
    ):
        pytest.fail("there is no such place")
