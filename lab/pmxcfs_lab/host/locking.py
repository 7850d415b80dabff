"""Serialises the updates of a file that several commands can change at the same time."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Exclude other writers of `path`. Read the file inside the block, or an update can be lost.

    Replace the file by a rename, so that readers need no lock.
    """
    with path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
