"""A backup is an ordinary private archive, and only its own old archives are removed."""

import shutil
import subprocess
from pathlib import Path

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.tools.backup import host_backups as backup
from pmxcfs.tools.backup import host_files
from pmxcfs.tools.backup.settings import Settings
from pmxcfs.tools.offline.snapshots import build


@pytest.fixture
def back_up(database, tmp_path, monkeypatch):
    monkeypatch.setattr(host_files, "ROOT", tmp_path)
    for name in ("etc/corosync", "out", "run"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "etc/corosync/authkey").write_text("key")

    def make(keep=1, directory=tmp_path / "out"):
        return Path(backup.back_up(Settings(str(directory), keep), tmp_path).archive)

    return make


def test_tar_and_our_tools_read_the_private_archive(back_up, run, database):
    archive = back_up()
    assert archive.stat().st_mode & 0o777 == 0o600
    assert subprocess.check_output(["tar", "xOf", archive, "etc/corosync/authkey"]) == b"key"
    assert run("diff", archive, database).status == 0


def test_only_the_oldest_archives_of_this_installation_are_removed(back_up, tmp_path):
    earlier = back_up()
    (tmp_path / "etc/machine-id").write_text("reinstalled")
    first = back_up()
    copy, other = (Path(f"{str(first)[:-23]}2001010{day}T000000Z.tar.gz") for day in (1, 2))
    shutil.copy(first, copy)
    other.write_text("not ours")
    newest = {back_up(2), back_up(2)}
    assert {*first.parent.iterdir()} == {earlier, copy, other, *newest}


def test_a_damaged_or_emptied_database_does_not_cost_the_last_good_one(
    back_up, database, make_tree
):
    good = back_up()
    subprocess.run(["sqlite3", database, "DELETE FROM tree WHERE name = 'nodes'"], check=True)
    with pytest.raises(CommandError, match="damaged"):
        back_up()
    database.unlink()
    build(make_tree({b"new": b""}), database)
    back_up()
    assert {back_up(), good} == {*good.parent.iterdir()}


def test_an_archive_that_reads_back_differently_is_dropped(back_up, monkeypatch):
    good = back_up()
    monkeypatch.setattr("os.posix_fadvise", lambda file, *_: backup.os.ftruncate(file, 200))
    with pytest.raises(CommandError, match="read back"):
        back_up()
    assert [*good.parent.iterdir()] == [good]


@pytest.mark.parametrize(
    ("place", "said"), [("/etc/pve/b", "stored inside"), ("/no/such", "Mount")]
)
def test_an_unsuitable_directory_is_refused(back_up, place, said):
    with pytest.raises(CommandError, match=said):
        back_up(directory=place)


def test_a_share_that_ignores_modes_needs_an_option_which_holds_only_for_it(
    back_up, tmp_path, monkeypatch
):
    real_open = backup.os.open

    def open_on_share(path, *arguments, **options):
        descriptor = real_open(path, *arguments, **options)
        if str(path).endswith(".partial"):
            backup.os.fchmod(descriptor, 0o755)
        return descriptor

    monkeypatch.setattr("os.open", open_on_share)
    with pytest.raises(CommandError, match="--allow-readable"):
        back_up()
    Settings().with_options(tmp_path / "out", None, allows_readable=True).save()
    nightly = Settings.load().with_options(None, None, allows_readable=False)
    assert Path(backup.back_up(nightly, tmp_path).archive).exists()
    with pytest.raises(CommandError, match="--allow-readable"):
        backup.back_up(nightly.with_options(tmp_path, None, allows_readable=False), tmp_path)
