"""Process 1 of a node made of namespaces: builds the node's file system, then is its agent.

A node has its own folders where nodes differ, and sees the host's files otherwise. When this
process ends, the kernel ends all others of the node, and removes its mounts. The arguments are the
node's name, its folder on the host, and the text of /etc/hosts.
"""

import os
import socket
import subprocess
import sys
from pathlib import Path

from pmxcfs_lab.node import agent
from pmxcfs_lab.provider import BINDS

OURS = Path(sys.executable).parent
PATH = f"{agent.COMMANDS}:{OURS}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The commands of this checkout come first."""

SCRATCH = Path("/run/.lab")
"""Upper layers and the way back to the node's own folder."""


def main() -> None:
    """Build the node, then serve until killed."""
    name, state, hosts = sys.argv[1:]
    os.umask(0)
    _cover(Path(state))
    os.umask(0o022)
    socket.sethostname(name)
    _replace_text(Path("/etc/hostname"), name + "\n")
    _replace_text(Path("/etc/hosts"), hosts)
    os.environ["PATH"] = PATH
    agent.run(os.environ)


def _cover(state: Path) -> None:
    """Cover /run, /dev/shm, /etc, /var/lib and the folders of BINDS."""
    _mount("-t", "tmpfs", "-o", "mode=755,size=256m", "tmpfs", "/run")
    _mount("-t", "tmpfs", "-o", "mode=1777,size=512m", "tmpfs", "/dev/shm")
    SCRATCH.mkdir(mode=0o711)
    own = SCRATCH / "state"
    own.mkdir(mode=0o755)
    _mount("--bind", str(state), str(own))
    for folder in (Path("/etc"), Path("/var/lib")):
        layers = SCRATCH / folder.name
        for name in ("", "upper", "work"):
            (layers / name).mkdir(mode=0o755)
        options = f"lowerdir={folder},upperdir={layers}/upper,workdir={layers}/work"
        _mount("-t", "overlay", "-o", options, "overlay", str(folder))
    for name, target in BINDS.items():
        _ensure_folder(Path(target))
        _mount("--bind", str(own / name), target)
    _ensure_folder(Path("/etc/pve"))


def _ensure_folder(path: Path) -> None:
    """Make an empty folder on the node; a link is replaced, since a mount would follow it."""
    if path.is_symlink():
        path.unlink()
    path.mkdir(mode=0o755, exist_ok=True)


def _replace_text(path: Path, text: str) -> None:
    """Write a file on the node; a link is replaced, since it could lead to the host's file."""
    path.unlink(missing_ok=True)
    path.write_text(text)


def _mount(*arguments: str) -> None:
    subprocess.run(["mount", *arguments], check=True)


if __name__ == "__main__":
    main()
