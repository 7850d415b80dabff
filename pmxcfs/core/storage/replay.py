"""Replays the records of a log, and judges those that a tree lacks."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.storage import spool
from pmxcfs.core.storage.backlog import may_wait
from pmxcfs.core.storage.effects import Commit, Effect
from pmxcfs.core.storage.logs import Log
from pmxcfs.core.tree.entry import Change, Entry
from pmxcfs.core.tree.operations import Rename, SetMtime, decode_operation
from pmxcfs.core.tree.paths import is_lock_or_ha_state
from pmxcfs.core.tree.state import AppliedMessage, Memdb
from pmxcfs.core.tree.tree import Tree

Records = Sequence[AppliedMessage]


@dataclass(frozen=True, slots=True)
class Recovery:
    """The result of ``recover``.

    Attributes:
        source: the log that was replayed, if any.
        effects: what has to be stored again.
        count: the number of changes that were replayed.
        left_out: the logs that must be kept, each with the changes that the tree may lack.
        last_mark: the mark after which the next writer must continue; 0 if any will do.
    """

    source: Log | None
    effects: list[Effect]
    count: int
    left_out: dict[Log, Records]
    last_mark: int = 0

    @property
    def changes(self) -> list[Change]:
        """The recovered changes of the tree."""
        commits = (effect for effect in self.effects if isinstance(effect, Commit))
        return [change for commit in commits for change in commit.changes]


def is_worth_keeping(changes: Records, tree: Tree) -> bool:
    """Whether changes that a tree lacks may concern more than locks and HA's status."""
    try:
        coalesced = [spool.entries_in(each) for each in changes if not spool.is_message(each)]
    except ProtocolError:
        return True
    states = (one for each in coalesced for inode, new in each for one in (tree.get(inode), new))
    paths = names_in(filter(spool.is_message, changes))
    return not (all(map(is_lock_or_ha_state, paths)) and all(may_wait(one, tree) for one in states))


def has_led_to(changes: Records, root: Entry) -> bool:
    """Whether the last of these changes is the last one that a tree with this root has had."""
    return root_after(changes[-1]) == (root.version, root.writer, root.mtime)


def root_after(change: AppliedMessage) -> tuple[int, int, int]:
    """Return the version, writer and mtime of the root after a change; zeros if it is malformed."""
    with suppress(ProtocolError):
        if spool.is_message(change):
            operation = decode_operation(change.subtype, change.payload)
            mtime = operation.mtime if isinstance(operation, SetMtime) else change.time
            return change.version + 1, change.writer, mtime
        for inode, entry in spool.entries_in(change):
            if entry is not None and not inode:
                return entry.version, entry.writer, entry.mtime
    return 0, 0, 0


def replay(records: Records, memdb: Memdb, now_s: int) -> tuple[list[Effect], int]:
    """Apply records as long as they fit; return their effects, and how many have fitted.

    None fits if the result is a tree with which no daemon would start.
    """
    before = tuple(memdb.tree.entries()) if any(map(spool.is_change, records)) else ()
    try:
        result = _apply(records, memdb, now_s)
        if before:
            Memdb(Tree.from_entries(memdb.tree.entries()), now_s)
    except (StorageError, KeyError):  # an invalid tree can lack what a later record refers to
        memdb.replace(Tree.from_entries(before), now_s)
        return [], 0
    return result


def _apply(records: Records, memdb: Memdb, now_s: int) -> tuple[list[Effect], int]:
    effects: list[Effect] = []
    for done, record in enumerate(records):
        if record.version == memdb.tree.root.version == 1:
            # Restore the root mtime that a new database had in memory; see ``Database.load``.
            memdb.tree.put(memdb.tree.root.touched(record.root_mtime))
        try:
            if record.subtype > spool.MARK:
                effects.append(spool.replay_record(record, memdb, now_s))
            elif not record.follows(memdb.tree.root):
                return effects, done
            elif record.subtype != spool.MARK:
                operation = decode_operation(record.subtype, record.payload)
                changes = memdb.apply(operation, record.writer, record.time, now_s).changes
                if not changes and isinstance(operation, Rename):
                    changes = _remove_target(operation, memdb, now_s)
                effects.append(Commit(changes))
        except ProtocolError:
            return effects, done
    return effects, len(records)


def _remove_target(failed: Rename, memdb: Memdb, now_s: int) -> tuple[Change, ...]:
    """Replay a failed rename. Only releases up to 0.5.0 logged one, if it removed its target."""
    tree = memdb.tree
    source, target = tree.find(failed.path), tree.find(failed.target)
    if not (source and target and tree.has_children(source.inode)):
        return ()
    changes = (Change(target, None),)
    memdb.redo(changes, now_s)
    return changes


def names_in(changes: Iterable[AppliedMessage]) -> list[bytes]:
    """Return the paths that changes concern. Coalesced changes only have the file's name."""
    names: list[bytes] = []
    for change in changes:
        with suppress(ProtocolError):
            if not spool.is_message(change):
                names += [entry.name for _, entry in spool.entries_in(change) if entry]
                continue
            operation = decode_operation(change.subtype, change.payload)
            names.append(operation.path)
            if isinstance(operation, Rename):
                names.append(operation.target)
    return list(filter(None, dict.fromkeys(names)))
