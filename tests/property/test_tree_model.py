"""Under any sequence of operations the tree behaves like a dict, and the database matches it.

The model is a dict from path to content (None for a directory). It has no inodes, versions, guests
or locks. It only has the rules that a user would expect, and their errno.
"""

from errno import EACCES, EEXIST, EFBIG, EINVAL, ENOENT, ENOTDIR, ENOTEMPTY

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from pmxcfs.core.tree.index import index_of, tree_checksum
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.core.tree.state import Memdb
from tests.support.fake_storage import database_in_memory


class Model:
    """A model of the file system as its users see it."""

    def __init__(self):
        self.content = {(): None}

    def apply(self, operation):
        path = parts(operation.path)
        match operation:
            case Create() | Mkdir():
                result = self.refusal_at(path)
                if result == 0 and path in self.content:
                    hidden = isinstance(operation, Create) and self.content[path] is None
                    result = -(ENOTDIR if hidden else EEXIST)
                if result == 0:
                    self.content[path] = b"" if isinstance(operation, Create) else None
                return result
            case Write(_, offset, data, truncate):
                return self.write(path, offset, data, truncate)
            case SetMtime():
                return self.refusal_at(path) or (0 if path in self.content else -ENOENT)
            case Delete():
                return self.delete(path)
            case Rename(_, target):
                return self.rename(path, parts(target))
        raise AssertionError(operation)

    def refusal_at(self, path):
        """Return the reason why no entry can exist at a path."""
        if not path:
            return -EACCES
        parent = path[:-1]
        if parent not in self.content:
            return -ENOENT
        if self.content[parent] is not None:
            return -ENOTDIR
        return -EACCES if path[-1] == ".." else 0

    def write(self, path, offset, data, truncate):
        end = offset + len(data)
        if end > FILE_SIZE_BYTES_MAX:
            return -EFBIG
        result = self.refusal_at(path)
        if result:
            return result
        if path not in self.content:
            return -ENOENT
        old = self.content[path]
        if old is None:
            return -ENOTDIR
        content = bytearray(max(len(old), end))
        content[: len(old)] = old
        content[offset:end] = data
        self.content[path] = bytes(content[:end] if truncate else content)
        return len(data)

    def delete(self, path):
        if path not in self.content:
            return -ENOENT
        if not path:
            return -EACCES
        if self.is_full(path):
            return -ENOTEMPTY
        del self.content[path]
        return 0

    def rename(self, path, target):
        if path not in self.content:
            return -ENOENT
        if not path:
            return -EACCES
        result = self.refusal_to_take(target)
        if result or path == target:
            return result
        if path == target[:-1]:
            return -EINVAL
        if self.is_full(path):
            return -ENOTEMPTY
        self.content[target] = self.content.pop(path)
        return 0

    def refusal_to_take(self, target):
        """Return why an entry cannot be renamed to a path."""
        if not target:
            return -EACCES
        if self.is_full(target):
            return -ENOTEMPTY
        return 0 if target in self.content else self.refusal_at(target)

    def is_full(self, path):
        return any(other[: len(path)] == path and other != path for other in self.content)


def parts(path):
    return tuple(name for name in path.decode().split("/") if name)


NAMES = st.sampled_from(["a", "b", "c"])
ODD_PATHS = st.sampled_from([b"", b"a/..", b"/a", b"b//c/"])
PLAIN_PATHS = st.lists(NAMES, min_size=1, max_size=3).map(lambda names: "/".join(names).encode())
PATHS = st.one_of(PLAIN_PATHS, PLAIN_PATHS, PLAIN_PATHS, ODD_PATHS)
OFFSETS = st.one_of(
    st.integers(0, 40), st.sampled_from([FILE_SIZE_BYTES_MAX - 1, FILE_SIZE_BYTES_MAX, 2**32 - 1])
)
OPERATIONS = st.one_of(
    st.builds(Create, PATHS),
    st.builds(Mkdir, PATHS),
    st.builds(Write, PATHS, OFFSETS, st.binary(max_size=40), st.booleans()),
    st.builds(SetMtime, PATHS, st.integers(0, 2**32 - 1)),
    st.builds(Delete, PATHS),
    st.builds(Rename, PATHS, PLAIN_PATHS),
)


class MemdbAgainstDict(RuleBasedStateMachine):
    """Operations, batches and failed commits, in any order."""

    def __init__(self):
        super().__init__()
        self.database = database_in_memory()
        self.memdb = Memdb(self.database.load(), now_s=0)
        self.model = Model()
        self.clock = 1_000

    def teardown(self):
        self.database.close()

    def apply(self, operation):
        self.clock += 1
        version = self.memdb.tree.root.version
        outcome = self.memdb.apply(operation, self.clock % 5, self.clock, now_s=0)
        has_root = any(change.inode == 0 for change in outcome.changes)
        assert self.memdb.tree.root.version == version + has_root
        assert has_root == bool(outcome.result >= 0 and outcome.changes)
        assert outcome.result == self.model.apply(operation), operation
        return outcome.changes

    @rule(operation=OPERATIONS)
    def change(self, operation):
        if not extends_nothing(self.memdb.tree, operation):
            self.database.commit(self.apply(operation))

    @rule(operations=st.lists(OPERATIONS, max_size=6))
    def change_in_one_commit(self, operations):
        batch = []
        for operation in operations:
            if not extends_nothing(self.memdb.tree, operation):
                batch += self.apply(operation)
        self.database.commit(batch)

    @precondition(lambda self: self.clock % 3 == 0)
    @rule()
    def restart(self):
        self.memdb = Memdb(self.database.load(), now_s=0)

    @invariant()
    def the_rows_are_the_tree(self):
        assert whole_state(self.database.load()) == whole_state(self.memdb.tree)

    @invariant()
    def the_tree_is_the_model(self):
        tree = self.memdb.tree
        assert {
            parts(tree.path_of(entry.inode)): None if entry.is_directory else entry.data
            for entry in tree.entries()
        } == self.model.content

    @invariant()
    def inodes_are_versions(self):
        root = self.memdb.tree.root
        for entry in self.memdb.tree.entries():
            assert entry.inode <= entry.version <= root.version
            assert entry.size == len(entry.data)


def extends_nothing(tree, operation):
    """Whether this would give a file a size without content, which no row can hold."""
    if not isinstance(operation, Write) or operation.data or not operation.offset:
        return False
    entry = tree.find(operation.path)
    return entry is not None and not entry.data


def whole_state(tree):
    """Return all state that must be identical in two equal trees."""
    entries = list(tree.entries())
    children = {
        entry.inode: sorted(child.inode for child in tree.children(entry.inode))
        for entry in entries
    }
    paths = [tree.find(tree.path_of(entry.inode)) for entry in entries]
    assert paths == entries
    sums = (tree.content_size_bytes, len(tree), index_of(tree), tree_checksum(tree))
    return entries, children, sums


TestMemdbAgainstDict = MemdbAgainstDict.TestCase
TestMemdbAgainstDict.settings = settings(max_examples=60, stateful_step_count=30)
