"""Gets the files back from a log that crash recovery has left out.

The log's own database is gone, so its changes cannot be replayed exactly. But most programs write
a file as a whole, and then the log has all of its content.
"""

import re
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.storage import spool
from pmxcfs.core.storage.crash_recovery import extract_command
from pmxcfs.core.storage.logs import left_out_logs, parse_log
from pmxcfs.core.terminal.output import notes, printable
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode, components
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write, decode_operation
from pmxcfs.core.tree.state import AppliedMessage, content_after_write
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.check import load_undamaged_tree
from pmxcfs.tools.offline.page_recovery import MAGIC, DatabaseImage, carve

_NAME = re.compile(r"(.+)-(redo|wal|spool)\b.*")
_DEPTH_MAX = 100


class LogContent:
    """The last state of each path that a log changes.

    Args:
        current: the tree that is served now. It supplies what the log only refers to.

    Attributes:
        files: by path, the content, or None if the log removes it.
        directories: those that the log makes.
        patched: the files of which the log has only a part. The rest is from ``current``.
        count: the number of changes that were read.
        is_exact: whether all changes were readable.
    """

    def __init__(self, path: Path, current: Tree | None) -> None:
        self.files: dict[bytes, bytes | None] = {}
        self.directories: set[bytes] = set()
        self.patched: set[bytes] = set()
        self.count = 0
        self.is_exact = False
        self._current = current or Tree.new()
        self._paths: dict[Inode, bytes] = {ROOT_INODE: b""}
        if "-wal" in path.name:
            self._read_pages(path.read_bytes())
            return
        log = parse_log(path, path.read_bytes())
        changes = log.changes or [*filter(spool.is_change, log.replays.get(0, ()))]
        with suppress(ProtocolError):
            for change in changes:
                if spool.is_message(change):
                    self._read_message(change)
                else:
                    self._read_entries(dict(spool.entries_in(change)))
                self.count += 1
            self.is_exact = bool(changes) and not log.is_damaged

    def differences(self) -> list[bytes]:
        """Return the paths at which the current tree differs."""
        find = self._current.find
        files = [path for path, data in self.files.items() if data != self._content_of(path)]
        return [*files, *sorted(path for path in self.directories if find(path) is None)]

    def tree(self) -> Tree:
        """Return a tree with only the log's files."""
        tree = Tree.new()
        mtime = self._current.root.mtime

        def add(parent: Entry, name: bytes, kind: EntryType, data: bytes = b"") -> Entry:
            inode = Inode(len(tree) + 1)
            entry = Entry(inode, parent.inode, inode, 0, mtime, kind, name, len(data), data)
            tree.put(entry)
            return entry

        def directory_at(names: list[bytes]) -> Entry:
            entry = tree.root
            for name in names:
                entry = tree.child(entry.inode, name) or add(entry, name, EntryType.DIRECTORY)
            return entry

        files = {path: data for path, data in self.files.items() if path and data is not None}
        for names in (*map(components, self.directories), *(components(p)[:-1] for p in files)):
            directory_at(names)
        for path, data in files.items():
            *names, name = components(path)
            parent = directory_at(names)
            while tree.child(parent.inode, name) is not None:
                name += b".file"
            add(parent, name, EntryType.FILE, data)
        return tree

    def _content_of(self, path: bytes) -> bytes | None:
        entry = self._current.find(path)
        return None if entry is None else entry.data

    def _read_message(self, message: AppliedMessage) -> None:
        operation = decode_operation(message.subtype, message.payload)
        path = b"/".join(components(operation.path))
        entry = self._current.find(path)
        is_directory = path in self.directories or (entry is not None and entry.is_directory)
        old = self.files.get(path, self._content_of(path)) or b""
        match operation:
            case Create():
                self._paths[Inode(message.version + 1)] = path
                self._put(path, b"")
            case Mkdir():
                self._paths[Inode(message.version + 1)] = path
                self.files.pop(path, None)
                self.directories.add(path)
            case Write(offset=offset, data=data) if offset + len(data) <= FILE_SIZE_BYTES_MAX:
                is_part = path in self.patched or path not in self.files
                size_bytes, data = content_after_write(old, operation)
                is_whole = operation.truncate and not offset
                self._put(path, data.ljust(size_bytes, b"\0"), is_part=is_part and not is_whole)
            case Rename(target=target):
                target = b"/".join(components(target))
                is_part = path in self.patched or path not in self.files
                self._put(path, None)
                if is_directory:
                    self.directories.add(target)
                else:
                    self._put(target, old, is_part=is_part)
            case Delete():
                self._put(path, None)

    def _put(self, path: bytes, data: bytes | None, *, is_part: bool = False) -> None:
        self.files[path] = data
        self.directories.discard(path)
        (self.patched.add if is_part else self.patched.discard)(path)

    def _read_entries(self, entries: dict[Inode, Entry | None]) -> None:
        entries.pop(ROOT_INODE, None)
        for inode in entries:
            if inode in self._paths:
                self._put(self._paths.pop(inode), None)
            elif entries[inode] is None and self._current.get(inode) is not None:
                self._put(self._current.path_of(inode), None)
        for inode, entry in entries.items():
            if entry is not None:
                self._paths[inode] = path = self._path_of(inode, entries, _DEPTH_MAX)
                self._put(path, entry.data.ljust(entry.size, b"\0"))
                if entry.is_directory:
                    del self.files[path]
                    self.directories.add(path)

    def _path_of(self, inode: Inode, entries: dict[Inode, Entry | None], depth: int) -> bytes:
        if inode in self._paths:
            return self._paths[inode]
        entry = entries.get(inode) or self._current.get(inode)
        if entry is None or not depth or (depth < _DEPTH_MAX and not entry.is_directory):
            return b"inode-%d" % inode
        return (self._path_of(entry.parent, entries, depth - 1) + b"/" + entry.name).lstrip(b"/")

    def _read_pages(self, wal: bytes) -> None:
        """Read the whole rows in SQLite's log. Its pages hold some unchanged rows too."""
        carved = carve(DatabaseImage(b"", wal))
        entries = dict[Inode, Entry | None]()
        for cell in (*carved.unreferenced, *carved.rows):
            match cell.record:
                case (_, int(parent), _, _, _, int(kind), bytes(name), bytes() | None as data):
                    if not cell.missing_bytes and kind in (EntryType.FILE, EntryType.DIRECTORY):
                        inode = Inode(cell.rowid)
                        data = data or b""
                        entries[inode] = Entry(
                            inode, Inode(parent), 0, 0, 0, EntryType(kind), name, len(data), data
                        )
        self._read_entries(entries)
        self.count = len(entries)


def tree_of_log(path: Path) -> Tree | None:
    """Return the files of a journal, spool or write-ahead log; None if the file is none of these.

    What these files cannot show is printed.
    """
    name = _NAME.fullmatch(path.name)
    if name is None or not path.is_file():
        return None
    with path.open("rb") as file:
        head = file.read(8192)
    if head.startswith(MAGIC):
        return None
    database = path.with_name(name[1])
    if head.startswith(spool.MAGIC) and not database.exists():
        database = spool.parse(head)[1] or database
    current = None
    with suppress(StorageError):
        current = load_undamaged_tree(database)
    content = LogContent(path, current)
    if not content.count:
        raise StorageError(f"{path} has no readable changes")
    for each in content.differences():
        if content.files.get(each, b"") is None:
            notes.print(f"removed by the log: {printable(each)}")
    for each in sorted(content.patched):
        notes.print(f"only partly in the log, and completed from {database}: {printable(each)}")
    if not content.is_exact:
        notes.print("The log may have further changes, which are not readable.")
    return content.tree()


def mention_left_out(database: Path) -> None:
    """Print the command for each log that is left out of a database."""
    for path in left_out_logs(database):
        notes.print(
            f"changes from before a crash are left out. To extract them: {extract_command(path)}"
        )
