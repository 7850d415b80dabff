"""Imports pyfuse3 so that its calls of libfuse go through ``pyfuse3_hooks.c``.

pyfuse3 cannot choose its reply to INIT, and with libfuse's defaults a truncation races with
appends. It also omits the caller and the flags of a write. So our C extension defines two functions
of libfuse itself, and calls the real ones (symbol interposition). That relies on libfuse's public
interface only. Import pyfuse3 from here: the dynamic linker binds its calls at the first import.

The hooks also free a buffer that pyfuse3 leaks when the kernel withdraws a request. The daemon
refuses to start if they are bypassed.
"""

import ctypes
import os
from errno import EIO, ENOEXEC
from pathlib import Path

from pmxcfs.daemon import _libfuse

ctypes.CDLL(_libfuse.__file__, ctypes.RTLD_GLOBAL)

import pyfuse3  # noqa: E402
from pyfuse3 import EntryAttributes, FileInfo, FUSEError, RequestContext  # noqa: E402

__all__ = ["EntryAttributes", "FUSEError", "FileInfo", "RequestContext", "mount", "pyfuse3"]


def mount(handlers: pyfuse3.Operations, mountpoint: Path, options: tuple[str, ...]) -> None:
    """Mount through pyfuse3. Raise OSError if that fails, or if the hooks are not in effect."""
    errno_location = ctypes.CDLL(None)["__errno_location"]
    errno_location.restype = ctypes.POINTER(ctypes.c_int)
    c_errno = errno_location()
    lib = _libfuse.lib
    lib.pmxcfs_hooks_next_session = True
    try:
        pyfuse3.init(handlers, str(mountpoint), set(options))
    except RuntimeError as error:  # it does not say why
        errno = c_errno[0] or EIO
        raise OSError(errno, os.strerror(errno)) from error
    finally:
        is_bypassed, lib.pmxcfs_hooks_next_session = lib.pmxcfs_hooks_next_session, False
    if is_bypassed:
        pyfuse3.close(unmount=True)
        raise OSError(
            ENOEXEC,
            "pmxcfs cannot configure pyfuse3's connection to the kernel, since pyfuse3 or libfuse "
            "was loaded first, or is linked statically: check LD_PRELOAD and sitecustomize, or "
            "start it with --fuse-binding=lowlevel",
        )
