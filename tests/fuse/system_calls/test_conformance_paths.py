"""Every call with every kind of invalid path: each row of the table expects one errno.

All calls run as root, so permissions play no role.
"""

# ruff: noqa: PTH101, PTH104, PTH106, PTH108, PTH208
# The tables test system calls, so pathlib is not used.

import os
from collections.abc import Callable
from errno import EEXIST, EISDIR, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR
from functools import partial

import pytest

from tests.fuse.system_calls.conformance import Row, assert_refused_without_effect, furnish, table

pytestmark = pytest.mark.tier("quick")

WWW_DATA = 33

Calls = dict[str, Callable[[str], object]]

EXISTING = {
    "open to read": lambda path: os.open(path, os.O_RDONLY),
    "open to write": lambda path: os.open(path, os.O_WRONLY),
    "open to empty": lambda path: os.open(path, os.O_WRONLY | os.O_TRUNC),
    "open as a directory": lambda path: os.open(path, os.O_RDONLY | os.O_DIRECTORY),
    "open a place": lambda path: os.open(path, os.O_PATH),
    "stat": os.stat,
    "lstat": os.lstat,
    "statvfs": os.statvfs,
    "listdir": os.listdir,
    "readlink": os.readlink,
    "chdir": os.chdir,
    "truncate": lambda path: os.truncate(path, 3),
    "chmod": lambda path: os.chmod(path, 0o640),
    "chown": lambda path: os.chown(path, 0, WWW_DATA),
    "utimensat": lambda path: os.utime(path, (1, 1)),
    "unlink": os.unlink,
    "rmdir": os.rmdir,
    "rename from": lambda path: os.rename(path, "renamed"),
}
"""Calls that need an existing path."""

MAKING = {
    "creat": lambda path: os.open(path, os.O_WRONLY | os.O_CREAT),
    "creat exclusively": lambda path: os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL),
    "mkdir": os.mkdir,
    "mknod": os.mknod,
    "rename to": lambda path: os.rename("other", path),
}
"""Calls that create a new entry."""

EXCLUSIVE = {name: MAKING[name] for name in ("creat exclusively", "mkdir", "mknod")}
"""Calls that fail if the entry exists."""

LEADING_NOWHERE = (
    ("below a missing directory", "missing/x", ENOENT),
    ("below a file", "file/x", ENOTDIR),
    ("below a status file", "/.version/x", ENOTDIR),
    ("below a virtual link to nothing", "/openvz/x", ENOENT),
    ("through 41 links", "/" + "local/../../" * 41 + "x", ELOOP),
    ("by a path of 4096 bytes", "./" * 2048, ENAMETOOLONG),
    ("by no path at all", "", ENOENT),
)
LAST_MISSING = (("under a missing name", "missing", ENOENT),)
TOO_LONG = (("under a name of 1025 bytes", "n" * 1025, ENAMETOOLONG),)
"""Names that the kernel could not list must not be created."""

THERE = ("file", "empty", "full", "/local", "/openvz", "/.version", "/nodes")


def _product(calls, places):
    for name, call in calls.items():
        for place, path, expected in places:
            yield f"{name} {place}", call, path, expected


NOWHERE = (
    *_product(EXISTING, LEADING_NOWHERE + LAST_MISSING),
    *_product(MAKING, LEADING_NOWHERE + TOO_LONG),
    *_product(EXCLUSIVE, tuple((f"over {path}", path, EEXIST) for path in THERE)),
)

KINDS = (
    Row(
        "open a directory to write",
        lambda: os.open("empty", os.O_WRONLY),
        EISDIR,
        "it has no content",
    ),
    Row(
        "open a directory to read and write",
        lambda: os.open("empty", os.O_RDWR),
        EISDIR,
        "it has no content",
    ),
    Row(
        "open a directory to empty",
        lambda: os.open("full", os.O_RDONLY | os.O_TRUNC),
        EISDIR,
        "emptying would remove what is in it",
    ),
    Row(
        "creat over a directory",
        lambda: os.open("empty", os.O_RDONLY | os.O_CREAT),
        EISDIR,
        "O_CREAT asks for a file",
    ),
    Row(
        "creat a name with a slash",
        lambda: os.open("new/", os.O_WRONLY | os.O_CREAT),
        EISDIR,
        "the slash says that it is a directory",
    ),
    Row(
        "open a file as a directory",
        lambda: os.open("file", os.O_DIRECTORY),
        ENOTDIR,
        "O_DIRECTORY asks for a directory",
    ),
    Row("open a file with a slash", lambda: os.open("file/", os.O_RDONLY), ENOTDIR, "it is a file"),
    Row("list a file", lambda: os.listdir("file"), ENOTDIR, "only directories have names in them"),
    Row("go into a file", lambda: os.chdir("file"), ENOTDIR, "only directories can be worked in"),
    Row("truncate a directory", lambda: os.truncate("empty", 0), EISDIR, "it has no length"),
    Row("unlink a directory", lambda: os.unlink("empty"), EISDIR, "rmdir removes directories"),
    Row("unlink a file with a slash", lambda: os.unlink("file/"), ENOTDIR, "it is a file"),
    Row("rmdir a file", lambda: os.rmdir("file"), ENOTDIR, "unlink removes files"),
    Row(
        "rename a file onto a directory",
        lambda: os.rename("file", "empty"),
        EISDIR,
        "like replaces like",
    ),
    Row(
        "rename a directory onto a file",
        lambda: os.rename("empty", "file"),
        ENOTDIR,
        "like replaces like",
    ),
    Row(
        "rename a file to a name with a slash",
        lambda: os.rename("file", "new/"),
        ENOTDIR,
        "the slash says that it is a directory",
    ),
)


@pytest.fixture
def here(place, mount, monkeypatch):
    """Return a directory with the tables' files, and make it the working directory."""
    furnish(place, mount)
    monkeypatch.chdir(place)
    return place


@pytest.mark.parametrize(
    ("call", "path", "expected"),
    [pytest.param(call, path, expected, id=what) for what, call, path, expected in NOWHERE],
)
def test_invalid_path_is_refused(here, mount, call, path, expected):
    whole = f"{mount}{path}" if path.startswith("/") else path
    row = Row(path, partial(call, whole), expected, "the path cannot be followed to its end")
    assert_refused_without_effect(row, here)


@pytest.mark.parametrize("row", table(KINDS))
def test_file_and_directory_type_mismatch_is_refused(here, row):
    assert_refused_without_effect(row, here)
