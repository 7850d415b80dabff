"""Makes each system call on each kind of entry in /etc/pve, and prints the outcomes as JSON.

Arguments select calls by name.
"""

# ruff: noqa: PTH101, PTH102, PTH103, PTH104, PTH106, PTH123, PTH211  # it compares system calls

import errno
import fcntl
import json
import mmap
import os
import socket
import stat
import sys
from contextlib import suppress

FILES = ("d/file", "priv/file", "d/100.start", "nodes/node1/lxc/100.conf")
DIRECTORIES = ("d/empty", "priv/empty", "priv/lock/held")
OTHERS = ("d/new", "priv/new", ".", ".version", ".debug", "local")
MODES = (0, 0o400, 0o440, 0o600, 0o640, 0o644, 0o700, 0o740, 0o755, 0o777, 0o2640)
OWNERS = ((0, 0), (0, 33), (-1, 0), (-1, 33), (0, -1), (33, 33), (-1, -1))


def opened(flags, call=lambda _: None, *, after=lambda _: None):
    def run(path):
        descriptor = os.open(path, flags, 0o600)
        try:
            after(path)
            call(descriptor)
        finally:
            os.close(descriptor)

    return run


def bind(path):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)


def remove_parent_of_deleted_open_file(path):
    opened(os.O_CREAT, lambda _: os.rmdir(path), after=os.unlink)(f"{path}/open")


ON_DESCRIPTOR = {
    "read": lambda fd: os.read(fd, 9),
    "write": lambda fd: os.write(fd, b"0\n"),
    "write one byte": lambda fd: os.write(fd, b"0"),
    "write at an offset": lambda fd: os.pwrite(fd, b"0\n", 50),
    "write beyond the limit": lambda fd: os.pwrite(fd, b"0", 2**20),
    "ftruncate": lambda fd: os.ftruncate(fd, 0),
    "fchmod": lambda fd: os.fchmod(fd, 0o600),
    "futimens": os.utime,
    "fstat": os.fstat,
    "fsync": os.fsync,
    "flock": lambda fd: fcntl.flock(fd, fcntl.LOCK_EX),
    "lockf": lambda fd: fcntl.lockf(fd, fcntl.LOCK_SH),
    "ioctl": lambda fd: fcntl.ioctl(fd, 0x80086601, bytes(8)),  # FS_IOC_GETFLAGS
    "seek a hole": lambda fd: os.lseek(fd, 0, os.SEEK_HOLE),
    "fallocate": lambda fd: os.posix_fallocate(fd, 0, 20),
    "sendfile": lambda fd: os.sendfile(fd, fd, 1, 1),
    "copy_file_range": lambda fd: os.copy_file_range(fd, fd, 1, 0, 2),
    "mmap shared": lambda fd: mmap.mmap(fd, 1, mmap.MAP_SHARED, mmap.PROT_READ).close(),
    "mmap private": lambda fd: mmap.mmap(fd, 1, mmap.MAP_PRIVATE, mmap.PROT_READ).close(),
}
OPENINGS = {"read-only": os.O_RDONLY, "writable": os.O_RDWR | os.O_CREAT}
CALLS = {
    **{f"chmod {mode:o}": lambda path, mode=mode: os.chmod(path, mode) for mode in MODES},
    **{f"chown {ids}": lambda path, ids=ids: os.lchown(path, *ids) for ids in OWNERS},
    **{
        f"open {flag}": opened(os.O_WRONLY | getattr(os, flag))
        for flag in ("O_CREAT", "O_TRUNC", "O_APPEND", "O_SYNC", "O_DIRECT", "O_TMPFILE")
    },
    **{
        f"{name}, {how}": opened(flags, call)
        for name, call in ON_DESCRIPTOR.items()
        for how, flags in OPENINGS.items()
    },
    **{
        f"{name}, deleted": opened(os.O_RDWR, ON_DESCRIPTOR[name], after=os.unlink)
        for name in ("read", "write", "fstat", "ftruncate")
    },
    **{
        f"rename to {to}": lambda path, to=to: os.rename(path, to)
        for to in ("d/new", "d/file", "d/empty", ".version", "nodes/node1/qemu-server/100.conf")
    },
    "utime": lambda path: os.utime(path, follow_symlinks=False),
    "utime backwards": lambda path: os.utime(path, (5, 5), follow_symlinks=False),
    "truncate": lambda path: os.truncate(path, 1),
    "truncate beyond the limit": lambda path: os.truncate(path, 2**20 + 1),
    "listxattr": os.listxattr,
    "getxattr": lambda path: os.getxattr(path, "user.a"),
    "setxattr": lambda path: os.setxattr(path, "user.a", b"b"),
    "removexattr": lambda path: os.removexattr(path, "user.a"),
    "mknod": lambda path: os.mknod(path, stat.S_IFREG | 0o640),
    "mkfifo": os.mkfifo,
    "bind": bind,
    "link": lambda path: os.link(path, "d/new"),
    "symlink": lambda path: os.symlink("file", path),
    "readlink": os.readlink,
    "mkdir": os.mkdir,
    "rmdir": os.rmdir,
    "rmdir with a deleted open file": remove_parent_of_deleted_open_file,
    "unlink": os.unlink,
    "listdir": os.listdir,
    "statvfs": os.statvfs,
}


def outcome(call, path):
    if path in FILES:
        with open(path, "w") as file:
            file.write("content\n")
    elif path in DIRECTORIES:
        os.mkdir(path)
    try:
        call(path)
    except OSError as error:
        return errno.errorcode[error.errno]
    except ValueError:  # Python refuses to map an empty file
        return "empty"
    finally:
        for left in {path, "d/new", "d/file", "d/empty", "nodes/node1/qemu-server/100.conf"}:
            with suppress(OSError):
                (os.rmdir if stat.S_ISDIR(os.lstat(left).st_mode) else os.unlink)(left)
    return "ok"


if __name__ == "__main__":
    os.chdir("/etc/pve")
    for folder in ("d", "priv/lock", "nodes/node1/lxc", "nodes/node1/qemu-server"):
        os.makedirs(folder, exist_ok=True)
    paths = (*FILES, *DIRECTORIES, *OTHERS)
    # Last, since the C daemon removes a hidden file only some time after `close` has returned.
    names = sorted(sys.argv[1:] or CALLS, key=lambda name: name.startswith("rmdir with"))
    print(
        json.dumps({name: {path: outcome(CALLS[name], path) for path in paths} for name in names})
    )
