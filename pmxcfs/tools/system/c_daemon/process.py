"""Finds the C daemon and its open files, without touching its mount or its database."""

import os
import shutil
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from pmxcfs.core.host import procfs
from pmxcfs.core.options import DATABASE_NAME, RUN_DIR, STATE_DIR

PID_FILE: Final = RUN_DIR.with_suffix(".pid")
DELETED: Final = " (deleted)"


def running_pid(run_dir: Path = RUN_DIR) -> int | None:
    """Return the process of this host's C daemon, which has no option for other directories."""
    return next(filter(_is_c_daemon, _daemons()), None) if run_dir == RUN_DIR else None


def is_in_use(run_dir: Path = RUN_DIR) -> bool:
    """Whether the C daemon runs, or else is the one that would start."""
    if run_dir != RUN_DIR:
        return False
    if pids := _daemons():
        return any(map(_is_c_daemon, pids))
    with suppress(OSError), Path(shutil.which("pmxcfs") or "/usr/bin/pmxcfs").open("rb") as program:
        first_line = program.readline(4096)
        if first_line.startswith(b"\x7fELF"):
            return True
        if b"python" in first_line:  # our launcher, while these tools may come from pipx
            return False
    return find_spec("pmxcfs.daemon") is None  # as in pmxcfs-tools


def has_no_daemon() -> bool:
    """Whether this machine has neither daemon, nor the files of one, as on a laptop."""
    places = (Path(sys.executable).with_name("pmxcfs"), Path("/usr/bin/pmxcfs"), STATE_DIR, RUN_DIR)
    return not shutil.which("pmxcfs") and not any(map(os.path.lexists, places))


def has_started(pid: int) -> bool:
    """Whether a process has the thread that the C daemon starts once it has mounted."""
    return "cfs_loop" in threads_of(pid).values()


def threads_of(pid: int) -> dict[int, str]:
    """Return the name of each thread of a process."""
    with suppress(OSError):
        threads = [int(each.name) for each in Path(procfs.PROC, str(pid), "task").iterdir()]
        return {each: procfs.process_of(procfs.PROC, each)[0] for each in threads}
    return {}


def open_files(pid: int) -> dict[str, Path]:
    """Map the name of each open file to a path that leads to it, even if it ends in ``DELETED``."""
    files = {}
    with suppress(OSError):
        for link in Path(procfs.PROC, str(pid), "fd").iterdir():
            with suppress(OSError):
                files[str(link.readlink())] = link
    return files


def deleted_log(database: Path) -> Path | None:
    """Return a path to the write-ahead log that the daemon still writes after its deletion."""
    files = open_files(running_pid() or 0)
    name = str(database.resolve())
    return files.get(f"{name}-wal{DELETED}") if name in files else None


def has_lost(database: Path) -> bool:
    """Whether this is the running daemon's database by name only, since it was replaced."""
    files = open_files(running_pid() or 0) if database == STATE_DIR / DATABASE_NAME else {}
    return "/dev/fuse" in files and str(database.resolve()) not in files


def _daemons() -> list[int]:
    with suppress(OSError, ValueError):
        pid = int(PID_FILE.read_text())
        if procfs.process_of(procfs.PROC, pid)[0] == "pmxcfs" or _is_c_daemon(pid):
            return [pid]
    # A starting daemon has no PID file yet, and its failure removes that of a running one.
    if not RUN_DIR.exists():
        return []
    pids = filter(_has_our_run_dir, procfs.pids_named("pmxcfs"))
    return sorted(pids, key=has_started, reverse=True)


def _has_our_run_dir(pid: int) -> bool:
    """Tell this host's daemon from that of a container."""
    with suppress(OSError):
        return os.path.samefile(f"{procfs.root_of(pid)}{RUN_DIR}", RUN_DIR)  # noqa: PTH121
    return False


def _is_c_daemon(pid: int) -> bool:
    """Our daemon's program is Python. Only root sees a program, but all users see the threads."""
    is_named = Path(procfs.executable_of(pid)).name.startswith("pmxcfs")
    return is_named or has_started(pid)
