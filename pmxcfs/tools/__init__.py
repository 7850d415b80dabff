"""The command-line tools ``pmxcfs-db`` and ``pmxcfs-ctl``. The daemon does not import them."""

import os
import sys
from contextlib import suppress

if os.name != "posix":
    sys.exit("pmxcfs-db and pmxcfs-ctl need a Unix system. On Windows, run them in WSL.")


def _leave_dead_directory() -> None:
    """Recover if the working directory is in a dead FUSE mount, as after a restart of pmxcfs.

    Libraries call ``getcwd`` at import time, which fails in a dead mount. So change to ``$PWD``
    again, which enters the new mount. If that fails, stay in /proc, where relative paths cannot
    create files by accident.
    """
    try:
        os.getcwd()  # noqa: PTH109
    except OSError:
        os.chdir("/proc")
        with suppress(OSError):
            os.chdir(os.environ.get("PWD", ""))


_leave_dead_directory()
