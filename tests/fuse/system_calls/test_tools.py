"""Standard tools that set the owner, mode, time and attributes of the files they write."""

import errno
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.fuse.calls import refusal

WWW_DATA = 33
TEXTS = {
    "user.cfg": "user:root@pam:1:0:::",
    "priv/token.cfg": "secret",
    "nodes/n/config": "a: b",
    "nodes/n/hook.sh": "true",
}


@pytest.fixture
def backup(tmp_path, mount):
    """Return a directory of files with the owners, modes and times that the mount uses."""
    folder = tmp_path / "backup"
    folder.mkdir(mode=0o755)
    for name, text in TEXTS.items():
        is_private = name.startswith("priv/")
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o600 if is_private else 0o755 if name.endswith(".sh") else 0o640)
        for directory in file.relative_to(folder).parents:
            (folder / directory).chmod(0o700 if is_private and directory.name else 0o755)
    for path in (folder, *folder.rglob("*")):
        os.utime(path, (1_600_000_000, 1_600_000_000))
        os.chown(path, 0, WWW_DATA)
    yield folder
    for name in TEXTS:
        (mount / name).unlink(missing_ok=True)


def run(*command):
    """Run a tool, which must succeed without warnings."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def archive(backup):
    run("tar", "--xattrs", "-cf", backup.with_suffix(".tar"), "-C", backup, ".")
    return backup.with_suffix(".tar")


@pytest.mark.parametrize(
    "restore",
    [
        lambda backup, mount: run("rsync", "-a", f"{backup}/", f"{mount}/"),
        lambda backup, mount: run("cp", "-a", f"{backup}/.", mount),
        lambda backup, mount: run("tar", "--xattrs", "-xpf", archive(backup), "-C", mount),
    ],
    ids=["rsync", "cp", "tar"],
)
def test_backup_can_be_restored_with_standard_tools(backup, mount, restore):
    for _ in range(2):  # the second run overwrites existing files
        restore(backup, mount)
        assert {name: (mount / name).read_text() for name in TEXTS} == TEXTS


def test_backup_can_be_taken_with_standard_tools(place, tmp_path):
    (place / "f").write_text("text")
    run("tar", "--xattrs", "-cf", tmp_path / "a.tar", "-C", place, ".")
    run("cp", "-a", place, tmp_path / "copy")
    run("rsync", "-aX", f"{place}/", tmp_path / "synced")
    assert (tmp_path / "copy/f").read_text() == (tmp_path / "synced/f").read_text() == "text"


def test_install_and_sed_can_write_a_file(place, tmp_path):
    (tmp_path / "f").write_text("text")
    run("install", "-m", "640", tmp_path / "f", place / "f")
    run("install", "-o", "root", "-g", WWW_DATA, "-m", "640", tmp_path / "f", place / "f")
    run("install", "-d", "-m", "755", place / "d")
    run("cp", "-p", place / "f", place / "d")
    assert (place / "d/f").stat().st_mtime == (place / "f").stat().st_mtime
    run("sed", "-i", "s/text/other/", place / "f")
    assert ((place / "f").read_text(), (place / "d/f").read_text()) == ("other", "text")


def test_chmod_to_private_mode_fails_for_a_group_readable_file(place, tmp_path):
    (tmp_path / "key").write_text("secret")
    (tmp_path / "key").chmod(0o600)
    run("cp", tmp_path / "key", place / "key")
    (place / "written").write_text("secret")
    for file in (place / "key", place / "written"):
        assert refusal(file.chmod, 0o600) == errno.EPERM
    words = ["install", "-m", "600", str(tmp_path / "key"), str(place / "installed")]
    assert subprocess.run(words, capture_output=True, check=False, timeout=60).returncode == 1


def test_a_configuration_manager_copies_a_file(place, tmp_path):
    """As Ansible's modules do: write a temporary file next to the target, then apply the umask."""
    (tmp_path / "f").write_text("text")
    (tmp_path / "f").chmod(0o744)
    descriptor, draft = tempfile.mkstemp(dir=place)
    os.close(descriptor)
    shutil.copy2(tmp_path / "f", draft)
    Path(draft).rename(place / "f")
    (place / "f").chmod(0o644)
    assert (place / "f").read_text() == "text"


def test_ignore_chmod_lets_mode_preserving_tools_succeed(new_daemon, tmp_path):
    (tmp_path / "f").write_text("text")
    (tmp_path / "f").chmod(0o644)
    daemon = new_daemon()
    daemon.start("-l")
    file = daemon.mountpoint / "f"
    shutil.copyfile(tmp_path / "f", file)
    assert refusal(file.chmod, 0o600) == refusal(os.chown, file, 0, 0) == errno.EPERM
    assert daemon.stop() == 0
    daemon.start("-l", "--ignore-chmod")
    run("cp", "-p", tmp_path / "f", file)
    assert (file.stat().st_mode & 0o777, file.stat().st_gid) == (0o640, WWW_DATA)
    assert daemon.stop() == 0
