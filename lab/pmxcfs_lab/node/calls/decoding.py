"""Tells which paths in /etc/pve a system call accesses, and how."""

# ruff: noqa: PTH115, PTH118  (this runs for each system call, and pathlib is slow)

import ctypes
import os
import socket
import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from pmxcfs_lab.node.calls.threads import X86_64, Thread

MOUNT = "/etc/pve/"

CHANGES = frozenset({"write", "truncate", "rename", "unlink", "mkdir", "rmdir"})
"""The operations that "change" stands for, besides an open that truncates or creates a file."""

ON_THE_LINK_ITSELF = frozenset({"rename", "unlink", "mkdir", "rmdir"})

UNRESOLVED = (MOUNT, "/var/lib/pve-cluster/")
"""The folders in which the tracer reads no link, since a fault can make them hang."""

AT_FDCWD, AT_REMOVEDIR = -100, 0x200
LINKS_MAX = 40

Place = tuple[int | None, int | None]
"""The positions of a descriptor and of a path among the arguments of a call."""

PATH: Place = (None, 0)
FILE: Place = (0, None)
AT: Place = (0, 1)

TABLE: tuple[tuple[str, int, int | None, str, Place], ...] = (
    # name, number on x86-64, number on arm64, operation, what it applies to
    ("open", 2, None, "open", PATH),
    ("creat", 85, None, "open", PATH),
    ("openat", 257, 56, "open", AT),
    ("openat2", 437, 437, "open", AT),
    ("read", 0, 63, "read", FILE),
    ("pread64", 17, 67, "read", FILE),
    ("readv", 19, 65, "read", FILE),
    ("preadv", 295, 69, "read", FILE),
    ("preadv2", 327, 286, "read", FILE),
    ("write", 1, 64, "write", FILE),
    ("pwrite64", 18, 68, "write", FILE),
    ("writev", 20, 66, "write", FILE),
    ("pwritev", 296, 70, "write", FILE),
    ("pwritev2", 328, 287, "write", FILE),
    ("sendfile", 40, 71, "write", FILE),
    ("sendfile", 40, 71, "read", (1, None)),
    ("splice", 275, 76, "write", (2, None)),
    ("splice", 275, 76, "read", FILE),
    ("copy_file_range", 326, 285, "write", (2, None)),
    ("copy_file_range", 326, 285, "read", FILE),
    ("fsync", 74, 82, "fsync", FILE),
    ("fdatasync", 75, 83, "fsync", FILE),
    ("truncate", 76, 45, "truncate", PATH),
    ("ftruncate", 77, 46, "truncate", FILE),
    ("rename", 82, None, "rename", (None, 1)),
    ("rename", 82, None, "rename", PATH),
    ("renameat", 264, 38, "rename", (2, 3)),
    ("renameat", 264, 38, "rename", AT),
    ("renameat2", 316, 276, "rename", (2, 3)),
    ("renameat2", 316, 276, "rename", AT),
    ("unlink", 87, None, "unlink", PATH),
    ("unlinkat", 263, 35, "unlink", AT),
    ("unlinkat", 263, 35, "rmdir", AT),
    ("rmdir", 84, None, "rmdir", PATH),
    ("mkdir", 83, None, "mkdir", PATH),
    ("mkdirat", 258, 34, "mkdir", AT),
    ("chmod", 90, None, "chmod", PATH),
    ("fchmod", 91, 52, "chmod", FILE),
    ("fchmodat", 268, 53, "chmod", AT),
    ("fchmodat2", 452, 452, "chmod", AT),
    ("chown", 92, None, "chown", PATH),
    ("lchown", 94, None, "chown", PATH),
    ("fchown", 93, 55, "chown", FILE),
    ("fchownat", 260, 54, "chown", AT),
    ("utime", 132, None, "utime", PATH),
    ("utimes", 235, None, "utime", PATH),
    ("futimesat", 261, None, "utime", AT),
    ("utimensat", 280, 88, "utime", AT),
    ("stat", 4, None, "stat", PATH),
    ("lstat", 6, None, "stat", PATH),
    ("fstat", 5, 80, "stat", FILE),
    ("newfstatat", 262, 79, "stat", AT),
    ("statx", 332, 291, "stat", AT),
    ("access", 21, None, "stat", PATH),
    ("faccessat", 269, 48, "stat", AT),
    ("faccessat2", 439, 439, "stat", AT),
    ("getdents", 78, None, "list", FILE),
    ("getdents64", 217, 61, "list", FILE),
)


@dataclass(frozen=True, slots=True)
class Access:
    """What a system call does to one path."""

    operation: str
    path: str  # relative to /etc/pve, and without links
    is_change: bool
    is_unlock_request: bool  # it sets the mtime to 0, which asks pmxcfs to free an expired lock


class Decoder:
    """Decodes the system calls that can be one of some operations."""

    def __init__(self, operations: Collection[str], architecture: object) -> None:
        wanted = {*operations, *((*CHANGES, "open") if "change" in operations else ())}
        self._rows: dict[int | None, list[tuple[str, str, Place]]] = {}
        for name, on_x86, on_arm, operation, place in TABLE:
            if operation in wanted:
                number = on_x86 if architecture is X86_64 else on_arm
                self._rows.setdefault(number, []).append((name, operation, place))

    def accesses(self, thread: Thread, number: int, arguments: Sequence[int]) -> list[Access]:
        """Return what a call that is about to run does in /etc/pve."""
        found = []
        for name, operation, place in self._rows.get(number, ()):
            if name == "unlinkat" and bool(arguments[2] & AT_REMOVEDIR) != (operation == "rmdir"):
                continue
            path = _path_of(thread, arguments, place, follows=operation not in ON_THE_LINK_ITSELF)
            if not path.startswith(MOUNT):
                continue
            after_path = arguments[(place[1] or 0) + 1]
            is_change = operation in CHANGES or (
                operation == "open" and _opens_to_replace(thread, name, after_path)
            )
            is_request = operation == "utime" and _sets_mtime_to_zero(thread, name, after_path)
            found.append(Access(operation, in_tree(path), is_change, is_request))
        return found


def in_tree(path: str) -> str:
    """Return a path relative to /etc/pve, with the links to this node's own folder resolved."""
    first, slash, rest = path.removeprefix(MOUNT).partition("/")
    home = f"nodes/{socket.gethostname()}"
    if first == "local":
        first = home
    elif first in ("qemu-server", "lxc", "openvz"):
        first = f"{home}/{first}"
    return first + slash + rest


def _path_of(thread: Thread, arguments: Sequence[int], place: Place, *, follows: bool) -> str:
    descriptor_at, path_at = place
    descriptor = AT_FDCWD if descriptor_at is None else ctypes.c_int(arguments[descriptor_at]).value
    text = thread.read_text(arguments[path_at]) if path_at is not None else ""
    start = "/"
    if not text.startswith("/"):
        link = "cwd" if descriptor == AT_FDCWD else f"fd/{descriptor}"
        start = _link_target(f"/proc/{thread.tid}/{link}") or ""
    if not (text and start):
        return start
    return _resolved(start, text, thread.tid, follows=follows)


def _resolved(start: str, text: str, tid: int, *, follows: bool) -> str:
    """Do what `realpath` does, as seen by another thread."""
    done = start
    rest = text.rstrip("/").split("/")[::-1]
    links = 0
    while rest and links < LINKS_MAX:
        name = rest.pop()
        if name == "..":
            done = (MOUNT + in_tree(done) if done.startswith(MOUNT) else done).rpartition("/")[0]
            done = done or "/"
        elif name not in ("", "."):
            path = os.path.join(done, name)
            target = None
            if path in ("/proc/self", "/proc/thread-self"):
                target = str(tid)
            elif (rest or follows) and not f"{path}/".startswith(UNRESOLVED):
                target = _link_target(path)
            if target is None:
                done = path
            else:
                links += 1
                done = "/" if target.startswith("/") else done
                rest += target.split("/")[::-1]
    return done


def _link_target(path: str) -> str | None:
    try:
        return os.readlink(path).removesuffix(" (deleted)")
    except OSError:
        return None


def _opens_to_replace(thread: Thread, name: str, argument: int) -> bool:
    flags = argument
    if name == "openat2":  # the argument points to a structure that begins with the flags
        flags = int.from_bytes(thread.read(argument, 8), "little")
    is_exclusive = flags & os.O_CREAT and flags & os.O_EXCL
    return name == "creat" or bool(flags & os.O_TRUNC or is_exclusive)


def _sets_mtime_to_zero(thread: Thread, name: str, times_address: int) -> bool:
    # utime has two numbers of seconds. The others have two pairs of seconds and a fraction.
    size_bytes = struct.calcsize("l" if name == "utime" else "ll")
    return thread.read(times_address + size_bytes, size_bytes) == bytes(size_bytes)
