"""Loads in advance what Python and the C library would otherwise read from disk on first use.

Such a read stops the event loop even if another thread makes it, because that thread holds the GIL,
or a lock of the dynamic linker that starting a thread needs.
"""

import codecs
import ctypes
import linecache
import os
import re
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from pmxcfs.core.log import get_logger
from pmxcfs.daemon.process.memory import lock_memory

log = get_logger("main")

_CODECS = ("ascii", "idna", "latin-1", "punycode", "unicode_escape")
_LAZY_MODULES = ("_strptime",)
_NSSWITCH = Path("/etc/nsswitch.conf")
_NSS_SOURCES = re.compile(r"^(?:passwd|group|hosts):([^#\n]*)", re.MULTILINE)


def become_resident() -> None:
    """Make the daemon's code independent of the disk. Call this after the last import."""
    for name in _CODECS:
        codecs.lookup(name)
    for name in _LAZY_MODULES:
        import_module(name)
    _load_name_services()
    # Without TZ, the C library checks this file whenever it formats a time.
    os.environ.setdefault("TZ", ":/etc/localtime")
    time.tzset()
    # Tracebacks and warnings then show files and line numbers, but no source text.
    linecache.clearcache()
    linecache.updatecache = lambda filename, module_globals=None: []
    if not lock_memory():
        log.info(
            "cannot lock the daemon into memory, so a slow disk can stall it when memory is short: "
            "give it CAP_IPC_LOCK, or an unlimited RLIMIT_MEMLOCK"
        )


def _load_name_services() -> None:
    """Load the libraries that look up users, groups and hosts, without making a lookup."""
    with suppress(OSError):
        for source in " ".join(_NSS_SOURCES.findall(_NSSWITCH.read_text("latin-1"))).split():
            with suppress(OSError):  # not installed, or an action such as [NOTFOUND=return]
                ctypes.CDLL(f"libnss_{source}.so.2")
