"""Notices when a package replaces the program's own files, during a start or afterwards."""

import os
import time
from pathlib import Path

_UNPACKED = ".dpkg-new"
"""dpkg unpacks all files beside the old ones under such names, and then renames them."""

UNPACKING_S_MAX = 30.0
"""How long a start waits for dpkg. If dpkg has crashed, its files stay there for good."""

_PAUSE_S = 0.1
_CODE = Path(__file__).parents[1]


def wait_until_unpacked(code: Path = _CODE, wait_s: float = UNPACKING_S_MAX) -> None:
    """Wait while dpkg replaces the files, so that a start does not mix modules of two releases."""
    give_up_s = time.monotonic() + wait_s
    while _is_unpacking(code) and time.monotonic() < give_up_s:
        time.sleep(_PAUSE_S)


def _is_unpacking(code: Path) -> bool:
    return any(name.endswith(_UNPACKED) for _, _, names in os.walk(code) for name in names)


class Installation:
    """The files that this process was started from. Each installation replaces the ``marker``."""

    def __init__(self, marker: Path = _CODE / "__init__.py") -> None:
        self._marker = marker
        self._identity = self._look()

    @property
    def is_replaced(self) -> bool:
        """Whether another installation has removed or replaced the files since the start."""
        return self._look() != self._identity

    def _look(self) -> tuple[int, int] | None:
        try:
            found = self._marker.stat()
        except OSError:
            return None
        return found.st_dev, found.st_ino
