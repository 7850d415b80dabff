"""Crash recovery where an earlier release has left logs, which have no fingerprints.

Such a log is replayed if the marks and the root show that the database's last writer wrote it.

Of the logs that meet these conditions, the one that reaches furthest is replayed:

- It has the database's mark. In the redo log that is the number of the last half, or also of the
  previous one, unless the last says at offset 16 that the database has caught up.
- Each record matches the root exactly, as the previous one leaves it.
- If the redo log has the mark too, a spool must not contradict its messages. If the mark is not the
  spool's first, both must also have the same writer.

Source: docs/formats.md, "Logs of earlier releases".
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from math import inf
from pathlib import Path

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.storage import spool, wal
from pmxcfs.core.storage.logs import Log, read_logs
from pmxcfs.core.storage.replay import (
    Records,
    Recovery,
    has_led_to,
    is_worth_keeping,
    replay,
    root_after,
)
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.operations import Create, Mkdir, Rename, Write, decode_operation
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree

_AHEAD_MAX = 2**20
"""The maximum number of transactions by which the database can be ahead of an unused journal."""


def recover_from_earlier_release(
    logs: Sequence[Log], mark: int, memdb: Memdb, now_s: int
) -> Recovery:
    """Like ``crash_recovery.recover``, if a log has no fingerprints."""
    root = memdb.tree.root
    journal = next((each for each in logs if not each.is_spool and mark in each.replays), None)
    own = [each for each in logs if _is_of_last_writer(each, journal, mark, root)]
    expected = {spool.fingerprint_in(each.replays[mark]) for each in own} - {0}
    if expected and fingerprint_of(memdb.tree.entries()) not in expected:
        own = []  # another program has edited rows
    source = max(own, key=lambda each: (_reach(each.replays[mark]), each.is_spool), default=None)
    records = [] if source is None else source.replays[mark]
    effects, done = replay(records, memdb, now_s)
    count = sum(map(spool.is_change, records[:done]))

    left_out: dict[Log, Records] = {}
    accounted_for = set(records[:done])
    for each in logs:
        # A writer's journal and spool have the same changes, up to the end of the shorter one.
        is_twin = source is not None and each in own and each.is_spool != source.is_spool
        is_stored = mark not in each.replays and _has_last_entry(memdb.tree, each.changes)
        is_covered = is_stored or (is_twin and done == len(records))
        lacking = [] if is_covered else _lacking(each, mark, root)
        lacking = [change for change in lacking if change not in accounted_for]
        is_replayed = count and lacking and has_led_to(lacking, memdb.tree.root)
        if each.is_damaged or (is_worth_keeping(lacking, memdb.tree) and not is_replayed):
            left_out[each] = lacking
            accounted_for.update(lacking)
    ends = [max(mark, *each.replays) for each in logs if _covers(each, mark) or each in own]
    return Recovery(source, effects, count, left_out, max(ends, default=0))


def _covers(each: Log, mark: int) -> bool:
    """Whether a database with this mark is at a place in a log, or shortly after its end."""
    return 0 < min(each.replays, default=0) <= mark < max(each.replays) + _AHEAD_MAX


def _is_of_last_writer(each: Log, journal: Log | None, mark: int, root: Entry) -> bool:
    """Whether a log was written by the last program that has changed the database."""
    records = each.replays.get(mark)
    if records is None:
        return False  # the database was replaced, or a later daemon has written it
    if records and not (records[0].follows(root) or records[0].version == root.version == 1):
        return False  # a program that sets no marks has changed it, such as the C daemon
    if journal is None or each is journal:
        return True
    # A spool announces a mark before its writer stores it. A later daemon, of a release that does
    # not read this spool, may have stored the same mark instead. The journal is then that daemon's.
    if each.writer != journal.writer and mark != next(iter(each.replays)):
        return False
    # Earlier releases have no ids, but their messages tell them apart.
    messages = takewhile(spool.is_message, filter(spool.is_change, records))
    return all(
        ours == theirs for ours, theirs in zip(messages, journal.replays[mark], strict=False)
    )


def _reach(records: Records) -> float:
    """Return how far records bring a tree, for comparison with another log of the same writer."""
    changes = list(filter(spool.is_change, records))
    if any(change.subtype == spool.COPY for change in changes):
        return inf  # a copied tree can have a lower version, but the journal ends before it
    return root_after(changes[-1])[0] if changes else 0


def _lacking(each: Log, mark: int, root: Entry) -> Records:
    """Return the changes of a log that a database may lack."""
    if mark and mark in each.replays:
        return list(filter(spool.is_change, each.replays[mark]))
    if not each.changes or has_led_to(each.changes, root):
        return []
    # Every release replays the journal before it stores a later mark. Not so the spool.
    if each.is_spool or not _covers(each, mark) or mark <= max(each.replays):
        return each.changes
    replayed = each.replays[min(each.replays)]  # up to any gap that a power failure has left
    return each.changes if replayed and replayed[-1].version >= root.version else []


def _has_last_entry(tree: Tree, changes: Records) -> bool:
    """Whether a tree still has the entry that the last change left, and so descends from it."""
    if not (changes and all(map(spool.is_message, changes))):
        return False  # a copied tree may have replaced the earlier changes
    with suppress(ProtocolError):
        match decode_operation(changes[-1].subtype, changes[-1].payload):
            case Create(path=path) | Mkdir(path=path) | Write(path=path) | Rename(target=path):
                if (entry := tree.find(path)) is not None:
                    return root_after(changes[-1]) == (entry.version, entry.writer, entry.mtime)
    return False


def has_foreign_log(database: Path) -> bool:
    """Whether a database file is not the one for which a log with changes was written."""
    logs = [each for each in read_logs(database) if each.changes and 0 not in each.replays]
    # Afterwards, since a running daemon moves on.
    marks = {*wal.marks_in(wal.content_of(database)), wal.mark_in(database)}
    return wal.is_foreign(database) or not all(
        any(_covers(each, mark) for mark in marks) for each in logs
    )
