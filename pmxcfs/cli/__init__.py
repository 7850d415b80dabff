"""The command-line tools ``pmxcfs-db`` and ``pmxcfs-ctl``. The daemon does not import them."""

import os
from contextlib import suppress


def _leave_dead_directory() -> None:
    """Re-enter the working directory if it is in a mount that a daemon restart has replaced.

    Libraries call ``getcwd`` at import time, which fails in a dead mount. If there is no new mount,
    the program continues in /proc, where relative paths cannot create files.
    """
    try:
        os.getcwd()  # noqa: PTH109
    except OSError:
        os.chdir("/proc")
        with suppress(OSError):
            os.chdir(os.environ.get("PWD", ""))


_leave_dead_directory()
