"""A backup goes to the disk that was meant, or fails."""

import subprocess
from contextlib import contextmanager

import pytest

from pmxcfs.core.errors import CommandError
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.backup import host_files
from pmxcfs.tools.backup.host_backups import back_up
from pmxcfs.tools.backup.settings import SETTINGS, Settings
from pmxcfs.tools.offline.snapshots import build


@contextmanager
def mounted(place):
    subprocess.run(["mount", "-t", "tmpfs", "none", place], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", place], check=True)


@pytest.mark.parametrize("known_from", ["--enable", "a nightly run", "fstab"])
def test_no_backup_lands_below_a_missing_mount(tmp_path, monkeypatch, known_from):
    monkeypatch.setattr(host_files, "ROOT", tmp_path)
    for name in ("etc", "run", "a share"):
        (tmp_path / name).mkdir()
    build(Tree.new(), tmp_path / "config.db")
    share = tmp_path / "a share"
    (tmp_path / SETTINGS).write_text(f'{{"directory": "{share}", "keep": 3}}')
    with mounted(share):
        if known_from == "--enable":
            Settings(str(share)).save()
        elif known_from == "fstab":
            (tmp_path / "etc/fstab").write_text(f"# a\nnas:/b {tmp_path}/a\\040share/ nfs ro 0 0\n")
        else:
            back_up(Settings.load(), tmp_path)
    with pytest.raises(CommandError, match="nothing is mounted"):
        back_up(Settings.load().with_options(share, None, allows_readable=False), tmp_path)
    assert not [*share.iterdir()]
    with mounted(share):
        back_up(Settings.load(), tmp_path)
        assert [*share.iterdir()]
