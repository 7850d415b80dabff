"""Compares both bindings' replies to INIT, as strace sees them: ``fuse_terms.py COMMAND...``.

It runs on machines with each release's libfuse too, so it only uses the standard library.
Source: ``fuse_init_out`` in linux/fuse.h.
"""

import ctypes
import mmap
import os
import re
import signal
import struct
import subprocess
import sys
from ctypes.util import find_library
from pathlib import Path
from tempfile import TemporaryDirectory

FLAG_BITS = {
    "ASYNC_READ": 0,
    "BIG_WRITES": 5,
    "AUTO_INVAL_DATA": 12,
    "MAX_PAGES": 22,
    "CACHE_SYMLINKS": 23,
}
if ctypes.CDLL(find_library("fuse3")).fuse_version() >= 317:  # earlier ones never send this flag
    FLAG_BITS["PARALLEL_DIROPS"] = 18
INIT_EXT = 1 << 30  # only says that the reply has the field flags2
EXPECTED = {
    "flags": INIT_EXT + sum(1 << bit for bit in FLAG_BITS.values()),
    "max_background": 65535,
    "congestion_threshold": 65535,
    "max_write": 2**20,
    "time_gran": 1,
    "max_pages": 2**20 // mmap.PAGESIZE,
    "map_alignment": 0,
    "flags2": 0,
    "rest": bytes(28),
}
FIELDS = struct.Struct("=12xIHHIIHHI28s")  # after the versions, and the kernel's own readahead
REPLY = re.compile(r'"(\\x07\\x00\\x00\\x00[^"]*)", iov_len=64')


def reply_of(command, binding, folder):
    trace = folder / "trace"
    words = ["strace", "-f", "-o", trace, "-e", "trace=writev", "-xx", "-s", "64", *command]
    words += ["-f", "-l", f"--fuse-binding={binding}", f"--ipc-name={folder.name}"]
    paths = ("mountpoint", "state-dir", "run-dir", "corosync-conf", "rrd-dir", "rrdcached-socket")
    words += [f"--{name}={folder / name}" for name in paths]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True, process_group=0) as tracer:
        try:
            assert any("info: ready" in line for line in tracer.stderr), "the daemon did not start"
            assert (folder / "mountpoint/.version").read_text()
        finally:
            os.killpg(tracer.pid, signal.SIGTERM)  # strace ignores it, and ends with the daemon
            tracer.communicate()
    return bytes.fromhex(REPLY.search(trace.read_text())[1].replace("\\x", ""))


def main():
    replies = set()
    for binding in ("lowlevel", "pyfuse3"):
        with TemporaryDirectory() as folder:
            reply = reply_of(sys.argv[1:], binding, Path(folder))
        terms = dict(zip(EXPECTED, FIELDS.unpack(reply), strict=True))
        terms["flags"] |= INIT_EXT
        assert terms == EXPECTED, (binding, terms)
        replies.add(reply)
    assert len(replies) == 1, replies


if __name__ == "__main__":
    main()
