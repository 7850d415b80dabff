"""Protects the host from accidental changes by a node, but not from a malicious node."""

import os
import pwd
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

DROPPED = ("sys_time", "wake_alarm", "sys_module", "sys_rawio", "sys_pacct", "syslog", "mac_admin")
"""Linux capabilities dropped on nodes, so that chrony or watchdog-mux cannot alter the host."""

DEVICES = ("null", "zero", "full", "random", "urandom", "tty", "fuse")
"""The devices for which each node has its own file in /dev. udev changes their modes at boot."""

SYSTEM_FOLDERS = frozenset(
    Path("/", name)
    for name in (
        *("", "boot", "dev", "etc", "home", "opt", "proc", "run", "sys", "tmp"),
        *("usr", "usr/bin", "usr/lib", "usr/sbin", "usr/share", "usr/local", "usr/local/bin"),
        *("var", "var/cache", "var/lib", "var/log", "var/spool", "var/tmp"),
    )
)
"""Host folders that are never shared with nodes. For example, systemd would empty /tmp at boot."""


def without_capabilities(*further: str) -> list[str]:
    """Return a `setpriv` command prefix that keeps a node from altering the host.

    It drops Linux capabilities such as setting the clock (see DROPPED), plus those in `further`.
    """
    dropped = ",".join(f"-{name}" for name in (*DROPPED, *further))
    return ["setpriv", f"--bounding-set={dropped}", f"--inh-caps={dropped},-mknod"]


def shareable(paths: Iterable[str]) -> list[str]:
    """Return the host paths among `paths` that may be mounted into nodes, parents first.

    Paths that do not exist are omitted, and so are system folders such as /etc and /tmp.
    """
    found = {Path(path).absolute() for path in paths if path and Path(path).exists()}
    allowed = (path for path in found if path.resolve() not in SYSTEM_FOLDERS)
    return [str(path) for path in sorted(allowed)]


def key_folders() -> list[Path]:
    """Return the .ssh folders of root and of users in /home, which each node must hide.

    Otherwise `pvecm updatecerts` on a node would replace the host's authorized_keys, and lock the
    administrator out. A node hides each folder behind a mount, so missing folders are created.
    """
    homes = {Path(user.pw_dir) for user in pwd.getpwall()}
    folders = []
    for home in sorted({Path("/root"), *(home for home in homes if home.is_relative_to("/home"))}):
        folder = home / ".ssh"
        with suppress(OSError):  # if we cannot create the folder, neither can a node
            # Only an existing folder can be hidden. A node could otherwise create it on the host,
            # and put a key in it.
            if not folder.exists():
                folder.mkdir(mode=0o700)
                os.chown(folder, home.stat().st_uid, home.stat().st_gid)
            folders.append(folder)
    return folders
