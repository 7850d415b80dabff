"""Measures how fast a C daemon could store changes on this node's disk. Runs in a thread."""

import os
from pathlib import Path
from tempfile import TemporaryFile
from time import perf_counter

PAGE_BYTES = 4096

_WRITES = 6

_CALLS_PER_PAGE = 5
"""SQLite writes a header and the page to its log. A checkpoint reads the page, and writes it.
strace counts 2 to 3.5 calls for each page; the rest is a margin."""

_SYNCS_PER_PAGE = 4.5 / 1000
"""A checkpoint follows each 1000 pages, and syncs three times. The rest is a margin."""


def seconds_per_page(directory: Path) -> float:
    """Time a few writes and a sync of an unnamed file, and return the cost of one page."""
    writes_s = []
    with TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(_WRITES):
            began_s = perf_counter()
            file.write(bytes(PAGE_BYTES))
            writes_s.append(perf_counter() - began_s)
        began_s = perf_counter()
        os.fdatasync(file)
        sync_s = perf_counter() - began_s
    # The mean alone would include this thread's waits for the GIL.
    write_s = min(sum(writes_s) / _WRITES, 3 * min(writes_s))
    return _CALLS_PER_PAGE * write_s + _SYNCS_PER_PAGE * sync_s
