"""Numbered files whose content cannot be compressed, and follows from their number."""

import os
from random import Random


def content(number, size_bytes):
    return Random(number).randbytes(size_bytes)


def save(daemon, number, size_bytes=3000, *, is_synced=True):
    """Replace a file atomically, as Proxmox does."""
    draft = daemon.mountpoint / "draft"
    with draft.open("wb", buffering=0) as file:
        file.write(content(number, size_bytes))
        draft.rename(daemon.mountpoint / f"file{number}")
        if is_synced:
            os.fsync(file.fileno())


def count_saved(daemon, size_bytes=3000):
    """Check that the files are whole, and numbered from 0 without a gap; return their count."""
    count = len(list(daemon.mountpoint.glob("file*")))
    for number in range(count):
        assert (daemon.mountpoint / f"file{number}").read_bytes() == content(number, size_bytes)
    return count
