"""Small trees to try operations on, and the errno of a refusal."""

from errno import errorcode

from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree

WRITER = 1
TIME = 1_700_000_000


def a_memdb(*paths):
    """Return a Memdb with these entries; a trailing slash makes a directory."""
    memdb = Memdb(Tree.new(), now_s=0)
    for path in paths:
        is_directory = path.endswith("/")
        name = path.rstrip("/").encode()
        do(memdb, Mkdir(name) if is_directory else Create(name))
    return memdb


def do(memdb, operation, writer=WRITER, now_s=0):
    """Apply an operation that must succeed."""
    outcome = memdb.apply(operation, writer, TIME, now_s)
    assert outcome.result >= 0, f"{operation}: {errorcode[-outcome.result]}"
    return outcome


def put(memdb, path, content):
    """Write the content of an existing file."""
    do(memdb, Write(path.encode(), 0, content, truncate=True))


def refusal(memdb, operation, writer=WRITER, now_s=0):
    """Return the name of the errno that an operation is refused with; "none" if it is not."""
    result = memdb.apply(operation, writer, TIME, now_s).result
    return errorcode[-result] if result < 0 else "none"


def at(memdb, path):
    """Return the entry at a path, which must exist."""
    entry = memdb.tree.find(path.encode())
    assert entry is not None, path
    return entry


def snapshot(memdb):
    """Return all entries, for a later comparison."""
    return list(memdb.tree.entries())
