"""Creates the files and folders of exports, evidence, runs and snapshots.

They contain databases, and so `priv`. Only the user who ran the lab can read them, whatever the
umask. Under sudo, that is the user who called sudo. Each file is private by itself, since it may be
in a folder that existed before, or be copied out of a container without its folder.
"""

import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path


def make_folder(folder: Path, mode: int = 0o700) -> None:
    """Create a private folder and its missing parents. An existing folder keeps its mode."""
    if folder.is_dir():
        return
    make_folder(folder.parent, 0o777)
    folder.mkdir(mode, exist_ok=True)
    _give_to_sudo_user(folder)


def opener(path: str, flags: int) -> int:
    """Open a private file for writing, as the `opener` of `open`."""
    descriptor = os.open(path, flags, 0o600)
    if stat.S_ISREG(os.fstat(descriptor).st_mode):  # not a terminal or a pipe
        os.fchmod(descriptor, 0o600)
        _give_to_sudo_user(descriptor)
    return descriptor


def write(path: Path, content: bytes) -> None:
    """Write a private file. An existing file is replaced, since others may have it open."""
    if path.is_file() and not path.is_symlink():
        path.unlink()
    with open(path, "wb", opener=opener) as file:
        file.write(content)


def copy(source: Path, target: Path) -> None:
    """Make a private copy of a file, or of a folder with all its content."""
    if source.is_dir():
        make_folder(target)
        for child in source.iterdir():
            copy(child, target / child.name)
    else:
        with source.open("rb") as original, open(target, "wb", opener=opener) as file:
            shutil.copyfileobj(original, file)


def _give_to_sudo_user(file: Path | int) -> None:
    if os.geteuid() == 0 and (user := os.environ.get("SUDO_UID")):
        with suppress(OSError):  # the file system has no owners, or root may not change them
            os.chown(file, int(user), int(os.environ.get("SUDO_GID", "-1")))
