"""The IPC proxy: a process that accepts clients and forwards requests and responses.

It answers a request itself only if the response is cached (``freshness.py``).

The daemon starts it as ``python -m pmxcfs.daemon.ipc.proxy SOCKET PAGE NAME GID FORMAT``. SOCKET
and PAGE are inherited file descriptors: the connection to the daemon, and the memory shared with
it. NAME is the libqb service name, GID the group that may connect, and FORMAT that of the daemon's
frames. The proxy exits when the daemon does.

This process shares memory with unprivileged clients. So before it accepts one, it drops most
capabilities, and access to all files except shared memory.

Source: docs/security.md.
"""

import ctypes
import mmap
import os
import resource
import signal
import sys
from collections.abc import Callable
from errno import EPROTO
from typing import NoReturn

from pmxcfs.daemon.ipc.channel import FORMAT
from pmxcfs.daemon.ipc.libqb import DESCRIPTORS, LibqbServer
from pmxcfs.daemon.process import boost
from pmxcfs.daemon.process.memory import lock_memory, return_large_memory

SHARED_MEMORY = "/dev/shm"
NEW_ROOT = "/run"
"""An arbitrary directory to mount on, in a private mount namespace."""

_CLONE_NEWNS = 0x0002_0000
_MS_NOSUID, _MS_NODEV, _MS_NOEXEC = 2, 4, 8
_MS_REMOUNT, _MS_NOSYMFOLLOW = 32, 256
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_MNT_DETACH = 2
_PR_SET_NO_NEW_PRIVS = 38
_CAPABILITY_VERSION_3 = 0x2008_0522
_CAP_CHOWN, _CAP_DAC_OVERRIDE, _CAP_FOWNER, _CAP_IPC_LOCK = 0, 1, 3, 14

_KEPT_CAPABILITIES = (
    1 << _CAP_CHOWN | 1 << _CAP_DAC_OVERRIDE | 1 << _CAP_FOWNER | 1 << _CAP_IPC_LOCK
)
"""The capabilities to create, chown and remove shared memory files, and to stay in memory."""


def run(server: LibqbServer) -> None:
    """Serve IPC clients until the daemon closes its connection to this proxy.

    Raise OSError if another process already uses the libqb service name.
    """
    return_large_memory()  # libqb allocates 1 MiB for each client, and never uses it
    lock_memory()
    server.open()
    try:
        confine()
    except OSError as error:  # continue like the C daemon, which is never confined
        print(f"not confined ({error}), see docs/security.md", file=sys.stderr, flush=True)
    boost.drop()  # never serve clients at the real-time priority inherited from the daemon
    try:
        server.serve()
    finally:
        server.close()


def confine() -> None:
    """Sandbox this process: hide all files except shared memory, and drop most capabilities.

    Python modules can no longer be read or imported after this. If the process is not root, nothing
    is done.

    Raises:
        OSError: the kernel refused a step; the earlier steps may already be in effect.
    """
    if os.geteuid() != 0:
        return
    libc = ctypes.CDLL(None, use_errno=True)
    _check(libc.unshare, _CLONE_NEWNS)
    _check(libc.mount, None, b"/", None, _MS_REC | _MS_PRIVATE, None)
    flags = _MS_NOSUID | _MS_NODEV | _MS_NOEXEC
    _check(libc.mount, b"pmxcfs-ipc", NEW_ROOT.encode(), b"tmpfs", flags, b"size=64k,mode=755")
    inside = NEW_ROOT + SHARED_MEMORY
    os.makedirs(inside)  # noqa: PTH103 - importing pathlib takes a tenth of the startup time
    _check(libc.mount, SHARED_MEMORY.encode(), inside.encode(), None, _MS_BIND, None)
    # Clients can write to this file system, so never follow a symlink in it.
    flags |= _MS_BIND | _MS_REMOUNT | _MS_NOSYMFOLLOW
    _check(libc.mount, None, inside.encode(), None, flags, None)
    os.chdir(NEW_ROOT)
    _check(libc.pivot_root, b".", b".")
    _check(libc.umount2, b".", _MNT_DETACH)
    os.chdir("/")
    _check(libc.prctl, _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0)
    sets = (ctypes.c_uint32 * 6)()
    _check(libc.capget, header, sets)
    kept = sets[0] & _KEPT_CAPABILITIES
    _check(libc.capset, header, (ctypes.c_uint32 * 6)(kept, kept, 0, 0, 0, 0))


def _check(call: Callable[..., int], *arguments: object) -> None:
    numbers = (ctypes.c_ulong(a) if isinstance(a, int) else a for a in arguments)
    if call(*numbers) < 0:
        errno = ctypes.get_errno()
        raise OSError(errno, os.strerror(errno), getattr(call, "__name__", None))


def main(arguments: list[str]) -> NoReturn:
    """Run the IPC proxy; exit with 0, or with the errno if the service cannot start."""
    # Only the daemon reacts to signals, and then closes the connection.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(DESCRIPTORS, hard), hard))
    channel, page, name, gid, *formats = arguments
    if formats != [FORMAT]:  # the running daemon is of another release
        sys.exit(EPROTO)
    os.umask(0o077)
    try:
        run(LibqbServer(name, int(gid), int(channel), mmap.mmap(int(page), 0)))
    except OSError as error:
        sys.exit(error.errno or 1)
    sys.exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
