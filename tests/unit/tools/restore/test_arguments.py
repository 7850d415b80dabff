"""The argument BACKUP of ``restore``."""

from pathlib import Path

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import host_name
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.restore.arguments import backup_named
from pmxcfs.tools.restore.saved_file import as_backup, read_saved_file
from tests.support.scenes.plans import snapshot


@pytest.mark.parametrize("name", ["100", "storage.cfg", "practice.txt", "priv/authkey.key"])
def test_a_lost_file_in_the_place_of_the_backup_gets_the_right_command(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError, match=f"pmxcfs-ctl restore latest .*{name}$"):
        backup_named(Path(name), Dialogue())


def test_a_file_that_exists_is_taken_for_a_backup(tmp_path):
    dump = tmp_path / "dump.txt"
    dump.touch()
    assert backup_named(dump, Dialogue()) == dump


@pytest.mark.parametrize(
    ("name", "names", "path"),
    [
        ("storage.cfg.bak", [], "storage.cfg"),
        ("storage.cfg~", ["storage.cfg:pbs"], "storage.cfg"),
        ("old.txt", ["/etc/pve/jobs.cfg"], "jobs.cfg"),
        ("100.conf.orig", [], "nodes/b/lxc/100.conf"),
        ("saved", ["101"], f"nodes/{host_name()}/lxc/101.conf"),
    ],
)
def test_a_saved_file_serves_for_the_file_of_its_name_or_for_what_is_named(name, names, path):
    present = snapshot({"nodes/b/lxc/100.conf": ""})
    found, backup = as_backup(Path("/root", name), b"rootfs: a:1\n", names, present)
    assert (found.decode(), backup.files[found]) == (path, b"rootfs: a:1\n")


@pytest.mark.parametrize("names", [[], ["100", "storage.cfg"], ["corosync.conf"], ["nodes"]])
def test_a_saved_file_needs_exactly_one_file_to_stand_for(names):
    with pytest.raises(CommandError, match="is a single file"):
        as_backup(Path("/root/old.txt"), b"a", names, snapshot({"nodes/b/lxc/100.conf": ""}))


def test_a_saved_file_from_windows_gives_the_clean_files_result(tmp_path):
    place = tmp_path / "storage.cfg.bak"
    place.write_bytes(b"\xef\xbb\xbfdir: a\r\n\tpath /a\r\n")
    path, backup = as_backup(place, read_saved_file(place), [], snapshot({}))
    assert backup.files[path] == b"dir: a\n\tpath /a\n"
    place.write_text("dir: a\n", encoding="utf-16")
    with pytest.raises(CommandError, match="UTF-16"):
        read_saved_file(place)


@pytest.mark.parametrize("start", [b"", b"SQLite format 3\0", b"\x1f\x8b", b"BEGIN TRANSACTION;"])
def test_a_database_a_dump_or_an_archive_is_no_saved_file(tmp_path, start):
    (tmp_path / "storage.cfg.bak").write_bytes(start)
    assert (read_saved_file(tmp_path / "storage.cfg.bak"), read_saved_file(tmp_path)) == (
        None,
        None,
    )
