"""Starts the daemon's child processes. Call these functions in a thread: they read the disk."""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

_ISOLATED = ("-P", "-s", "-B")
"""Python options: no imports from the current or the home directory, and no writes of bytecode."""

_ENVIRONMENT_PREFIXES = ("PYTHON", "PMXCFS_", "LANG", "LC_", "PATH", "LD_LIBRARY_PATH")
"""The prefixes of the environment variables that a child inherits. Other variables may contain
secrets, and clients might be able to read the IPC proxy's memory.
"""


def start_module(
    module: str,
    descriptors: Sequence[int],
    *arguments: str,
    stderr: int | None = None,
    orphan_signal: int = signal.SIGCONT,
) -> subprocess.Popen[bytes]:
    """Run a module as a program. It inherits ``descriptors``, which are its first arguments.

    The kernel sends the child ``orphan_signal`` when this process's descriptors are closed, or the
    returned object is dropped. By default that wakes a stopped child, so that it notices and exits.
    """
    options = list(_ISOLATED)
    if sys.flags.ignore_environment:  # as installed: a unit's PYTHONHOME is for other programs
        options.append("-E")
    prefetch(sys.executable)
    # PR_SET_PDEATHSIG would fire when the calling thread ends. A pipe signals its last close.
    lifeline, our_end = os.pipe()
    try:
        child = subprocess.Popen(
            [sys.executable, *options, "-m", module, *map(str, descriptors), *arguments],
            env={
                name: text
                for name, text in os.environ.items()
                if name.startswith(_ENVIRONMENT_PREFIXES)
            },
            pass_fds=[*descriptors, lifeline],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=stderr,
            start_new_session=True,
        )
    except BaseException:
        os.close(our_end)
        raise
    else:
        weakref.finalize(child, os.close, our_end)
        fcntl.fcntl(lifeline, fcntl.F_SETOWN, child.pid)
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, orphan_signal)
        fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    finally:
        os.close(lifeline)
    return child


def prefetch(program: str, path: str | None = None) -> None:
    """Bring a program's name and header into the kernel's caches, just before it is started.

    Before 3.11.5, Python holds the GIL until the kernel has read them. Here it waits without it.
    """
    if found := shutil.which(program, path=path):
        with suppress(OSError), Path(found).open("rb") as file:
            file.read(1)
