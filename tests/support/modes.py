"""Checks that copies of secrets are private."""

import os
from contextlib import contextmanager


@contextmanager
def umask(mask):
    """Create files with this umask."""
    earlier = os.umask(mask)
    try:
        yield
    finally:
        os.umask(earlier)


def open_to_others(directory):
    """Return a directory, and everything below it, if its mode gives others any access."""
    return [each for each in (directory, *directory.rglob("*")) if each.stat().st_mode & 0o077]
