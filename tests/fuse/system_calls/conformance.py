"""Helpers for table-driven tests that a system call fails with an errno, and changes nothing."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from tests.fuse.calls import refusal
from tests.support.daemon import NODE_NAME


@dataclass(frozen=True, slots=True)
class Row:
    """One test case: a call in a prepared directory fails with this errno.

    Attributes:
        what: a description of the call, which names the test.
        call: makes the call. Paths are relative to the prepared directory.
        expected: the errno.
        why: the rule behind it.
    """

    what: str
    call: Callable[[], object]
    expected: int
    why: str


def table(rows):
    """Return rows as parameters, each a test under its own name."""
    return [pytest.param(row, id=row.what) for row in rows]


def furnish(place, mount):
    """Create the files that the tables refer to, and the local node's directory."""
    (mount / "nodes" / NODE_NAME).mkdir(parents=True, exist_ok=True)
    (place / "file").write_bytes(b"0123456789")
    (place / "other").write_bytes(b"other")
    (place / "empty").mkdir()
    (place / "full").mkdir()
    (place / "full" / "child").touch()


def seen(directory):
    """Return a recursive snapshot of a directory."""
    found = {}
    for path in sorted(directory.rglob("*")):
        stat = path.stat()
        content = b"" if path.is_dir() else path.read_bytes()
        found[str(path)] = (stat.st_ino, stat.st_mode, stat.st_mtime_ns, stat.st_size, content)
    return found


def assert_refused_without_effect(row, place):
    """Assert that a call gives its errno and leaves everything as it was."""
    before = seen(place)
    assert refusal(row.call) == row.expected, row.why
    assert seen(place) == before, "a refused call has changed something"
