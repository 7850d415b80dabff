"""A backup that skips a file fails visibly, and rotation keeps the last copy of that file."""

import json
import os
import shutil
import stat
import tarfile
from pathlib import Path

import pytest

from pmxcfs.tools import ctl
from pmxcfs.tools.backup import host_archive, host_files
from pmxcfs.tools.backup.settings import Settings
from pmxcfs.tools.system.last_backup import LastBackup
from tests.support.command_line import CommandLine

FILE = "srv/data/sub/file"


class Host:
    """A host whose timer includes /srv/data, and keeps two archives."""

    def __init__(self, root, state_dir, monkeypatch, command_line):
        self.root, self.state_dir, self.monkeypatch = root, state_dir, monkeypatch
        self.file = root / FILE
        self._command_line = command_line

    def run(self, *options):
        return self._command_line("backup", "--state-dir", self.state_dir, *options)

    def back_up(self, *options, status):
        result = self.run("--json", *options)
        assert result.status == status, result
        return Path(json.loads(result.out)["archive"])

    def archives(self):
        return {*(self.root / "out").iterdir()}


@pytest.fixture
def host(tmp_path, database, monkeypatch, capsys):
    root = tmp_path / "host"
    for name in ("etc", "run", "out", "srv/data/sub"):
        (root / name).mkdir(parents=True)
    (root / FILE).write_text("precious" * 100)
    (root / "srv/data/z").write_text("small")
    monkeypatch.setattr(host_files, "ROOT", root)
    monkeypatch.setattr("pmxcfs.tools.system.host.require_root", lambda: None)
    Settings(str(root / "out"), 2, include=("/srv/data",)).save()
    return Host(root, database.parent, monkeypatch, CommandLine(monkeypatch, capsys, ctl.main))


def too_large(host):
    os.truncate(host.file, 17 << 20)


def full(host):
    host.monkeypatch.setattr(host_files, "TOTAL_BYTES_MAX", 700)


def special(host):
    host.file.unlink()
    os.mkfifo(host.file)


def unreadable(host):
    real_open = os.open

    def failing(path, *arguments, **options):
        if path == host.file:
            raise OSError(5, "Input/output error")
        return real_open(path, *arguments, **options)

    host.monkeypatch.setattr("os.open", failing)


def mount(host):
    host.monkeypatch.setattr(host_files, "mount_on", lambda at: at == host.file.parent or None)


def missing(host):
    shutil.rmtree(host.root / "srv/data")


def link(host):
    (host.root / "srv/data").rename(host.root / "srv/moved")
    (host.root / "srv/data").symlink_to("moved")


@pytest.mark.parametrize("cause", [too_large, full, special, unreadable, mount, missing, link])
def test_the_last_archive_with_a_skipped_file_stays(host, cause):
    host.back_up(status=0)
    last_complete = host.back_up(status=0)
    cause(host)
    incomplete = [host.back_up(status=1) for _ in range(4)]
    assert host.archives() == {last_complete, *incomplete[-2:]}

    result = host.run("--json")
    (skipped,) = json.loads(result.out)["skipped"]
    assert skipped["reason"] == cause.__name__.replace("_", "-")
    assert f"lacks {skipped['path']}." in result.err
    assert json.loads(result.out)["kept"] == [str(last_complete)]
    assert LastBackup.load(host.state_dir).skipped == [skipped["path"]]
    saved = host_archive.read_host_files(incomplete[-1]).files
    assert ("srv/data/z" in saved) == (cause not in (missing, link))
    assert host.run("--list", host.root / "out").out.count("(incomplete)") == 2


def test_a_script_can_tell_an_incomplete_archive_from_none(host):
    too_large(host)
    host.back_up("--incomplete-status", "3", status=3)
    shutil.rmtree(host.root / "out")
    assert host.run("--incomplete-status", "3").status == 1


def test_each_skipped_file_keeps_its_own_archive_until_it_is_saved_again(host):
    with_first = host.back_up(status=0)
    too_large(host)
    with_second = host.back_up(status=1)
    os.truncate(host.root / "srv/data/z", 17 << 20)
    newest = [host.back_up(status=1) for _ in range(3)][-2:]
    assert host.archives() == {with_first, with_second, *newest}
    host.file.write_text("small again")
    newest = [newest[-1], host.back_up(status=1)]
    assert host.archives() == {with_second, *newest}


@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_file_that_is_deleted_after_it_was_skipped_is_kept_as_long_as_any(host, is_recorded):
    if not is_recorded:
        host.monkeypatch.setattr(host_archive, "_SKIPPED_RECORDED_BYTES_MAX", 0)
    complete = host.back_up(status=0)
    too_large(host)
    incomplete = host.back_up(status=1)
    host.file.unlink()
    first = host.back_up(status=0)
    assert host.archives() == {complete, incomplete, first}
    assert {first, host.back_up(status=0)} == host.archives()


def test_a_damaged_archive_does_not_count_as_the_copy_of_a_file(host):
    intact, damaged = host.back_up(status=0), host.back_up(status=0)
    os.truncate(damaged, damaged.stat().st_size - 4)
    too_large(host)
    newest = [host.back_up(status=1) for _ in range(3)][-2:]
    assert host.archives() == {intact, damaged, *newest}


def test_only_a_complete_backup_counts_as_the_last_good_one(host):
    stamp = host.state_dir / "last-backup"
    too_large(host)
    host.back_up(status=1)
    assert stamp.stat().st_mtime == 0
    host.back_up("--exclude", f"/{FILE}", status=0)
    assert not LastBackup.load(host.state_dir).skipped
    complete_ns = stamp.stat().st_mtime_ns
    latest = host.back_up(status=1)
    assert stamp.stat().st_mtime_ns == complete_ns > 0
    assert LastBackup.load(host.state_dir).archive == latest


def test_an_incomplete_backup_still_enables_the_timer(host):
    calls = []
    host.monkeypatch.setattr("pmxcfs.tools.backup.command_line._require_timer", lambda: None)
    host.monkeypatch.setattr("pmxcfs.tools.system.host.systemctl", lambda *x: calls.append(x[0]))
    too_large(host)
    host.back_up("--enable", "--keep", "7", status=1)
    assert (calls, Settings.load().keep) == (["enable"], 7)


def test_a_socket_does_not_make_a_backup_incomplete(host):
    os.mknod(host.root / "srv/data/agent", stat.S_IFSOCK)
    host.back_up(status=0)


def test_an_unreadable_default_path_can_be_excluded(host):
    (host.root / "etc/lvm").symlink_to("lvm")
    host.back_up(status=1)
    host.back_up("--exclude", "/etc/lvm", status=0)


@pytest.mark.parametrize(
    "manifest",
    ["[" * 100_000, '{"number": 1e999}', f'{{"number": {"9" * 4300}}}', '{"name": 1}', "7"],
    ids=["nested", "infinite", "huge", "name", "number"],
)
def test_a_bad_manifest_does_not_stop_the_next_backup(host, manifest):
    first = host.back_up(status=0)
    bad = first.with_name(f"{first.name[:-23]}20200101T000000Z.tar.gz")
    (host.root / "manifest").write_text(manifest)
    with tarfile.open(bad, "w:gz") as tar:
        tar.add(host.root / "manifest", "pmxcfs-backup.json")
    assert {first, bad, host.back_up(status=0)} == host.archives()
    listed = host.run("--list", host.root / "out")
    assert (listed.status, listed.out.count("(unreadable)")) == (1, 1)
