"""Runs one command in a nested kernel of its own, for `pmxcfs-lab nested`."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.host.container import IN_IMAGE
from pmxcfs_lab.nested_kernel import client, starting
from pmxcfs_lab.plan import IN_NESTED_KERNEL

HIDDEN_FOLDERS = ("/dev", "/proc", "/run", "/sys")
"""The nested kernel has its own, instead of the host's."""

OWN_VARIABLES = ("TMPDIR", "PMXCFS_LAB_STATE", "PMXCFS_LAB_LISTEN", "XDG_RUNTIME_DIR")
"""These describe the host, so the command does not get them."""

PID_FILE = "/run/command.pid"

# The command is root, but the host's files belong to the user. pytest refuses a temporary folder of
# another user, so the command gets one in memory.
RUN = f"""
mount -t tmpfs tmpfs "$TMPDIR" && cd "$1" && echo $$ >{PID_FILE} || exit {client.GONE}
shift
exec "$@"
"""
SEND_SIGNAL = f'until [ -s {PID_FILE} ]; do sleep 0.1; done; kill -s "$1" -- "-$(cat {PID_FILE})"'


def run(command: Sequence[str]) -> int:
    """Run a command in the current folder of a new nested kernel, and return its exit status."""
    programs = [str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)]
    search_path = ":".join([*programs, "/usr/sbin", "/sbin"])
    _check(command[0], search_path)
    # Not in $TMPDIR: a socket's path must be short, and a workspace's file system may refuse one.
    folder = Path(tempfile.mkdtemp(prefix="pmxcfs-lab-nested.", dir="/tmp"))
    # The keeper ends when this pipe is closed, so also if this process is killed.
    owner_fd, our_end = os.pipe()
    try:
        (folder / "tmp").mkdir()
        starting.start(folder, starting.cache_folder() / "console.log", owner_fd)
        return _run_inside(folder, command, search_path)
    finally:
        os.close(owner_fd)
        os.close(our_end)
        if (folder / "pid").exists():  # the keeper holds a lock on it until the kernel has ended
            subprocess.call(
                ["flock", "--shared", folder / "pid", "true"], stderr=subprocess.DEVNULL
            )
        shutil.rmtree(folder, ignore_errors=True)


def _check(program: str, search_path: str) -> None:
    if IN_NESTED_KERNEL or IN_IMAGE:
        raise LabError(
            "This already runs in the lab's nested kernel or container.",
            "Run the command without `pmxcfs-lab nested`.",
        )
    if shutil.which(program, path=search_path) is None:
        raise LabError(f'There is no program "{program}".')
    if any(Path.cwd().is_relative_to(hidden) for hidden in HIDDEN_FOLDERS):
        raise LabError(
            f"The nested kernel does not see {Path.cwd()}.", "Run this in another folder."
        )


def _run_inside(folder: Path, command: Sequence[str], search_path: str) -> int:
    client_argv = [sys.executable, "-IPm", client.__name__]
    has_terminal = all(map(os.isatty, (0, 1, 2)))
    variables = [name for name in os.environ if name not in OWN_VARIABLES]
    variables += [f"PATH={search_path}", f"TMPDIR={folder}/tmp"]
    options = ["-i", "-t"] if has_terminal else ["-i"]
    options += [word for variable in variables for word in ("-e", variable)]

    def pass_on(number: int, _frame: object) -> None:
        name = signal.Signals(number).name.removeprefix("SIG")
        sender = [*client_argv, str(folder), "sh", "-c", SEND_SIGNAL, "sh", name]
        subprocess.run(sender, capture_output=True, start_new_session=True, check=False)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as by nohup
            signal.signal(number, pass_on)
    return subprocess.call(
        [*client_argv, *options, str(folder), "sh", "-c", RUN, "sh", str(Path.cwd()), *command],
        start_new_session=not has_terminal,  # or Ctrl-C would end it before the last output
    )
