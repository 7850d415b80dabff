"""Detects when a package upgrade replaces the program's files, during startup or afterwards."""

import os
import time
from pathlib import Path

_DPKG_NEW_SUFFIX = ".dpkg-new"
"""dpkg unpacks all files next to the old ones with this suffix, and then renames them."""

UNPACKING_S_MAX = 30.0
"""How long startup waits for dpkg. If dpkg has crashed, its temporary files remain indefinitely."""

_PAUSE_S = 0.1
_CODE = Path(__file__).parents[2]


def wait_until_unpacked(code: Path = _CODE, wait_s: float = UNPACKING_S_MAX) -> None:
    """Wait until dpkg has unpacked pmxcfs, to avoid importing modules from two releases."""
    deadline_s = time.monotonic() + wait_s
    while _is_unpacking(code) and time.monotonic() < deadline_s:
        time.sleep(_PAUSE_S)


def _is_unpacking(code: Path) -> bool:
    return any(name.endswith(_DPKG_NEW_SUFFIX) for _, _, names in os.walk(code) for name in names)


def installation_id(marker: Path = _CODE / "__init__.py") -> tuple[int, int] | None:
    """Return a value that changes when a package upgrade replaces the program's files.

    The value is the device and inode number of ``marker``, one of those files. Return None if that
    file is missing.
    """
    try:
        found = marker.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino
