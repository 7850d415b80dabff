"""Storage without a disk: a database in memory, and a stand-in for ``storage.writer.Writer``."""

import apsw

from pmxcfs.core.storage.connection import Connection
from pmxcfs.core.storage.database import Table
from pmxcfs.core.storage.effects import Commit
from pmxcfs.daemon.storage.disk_health import DiskProgress
from pmxcfs.daemon.storage.merge_jobs import MergeJobs


def database_in_memory(now_s=0):
    return Table(Connection(apsw.Connection(":memory:")), now_s)


class Disk:
    """A fake ``Writer`` that stores every batch at once, unless ``is_stalled``.

    Attributes:
        commits: the changes of each batch.
        is_stalled: whether answers have to wait, as with a full run directory and a stalled disk.
        is_slow: whether a requested commit only ends with ``catch_up``.
    """

    def __init__(self):
        self.commits = []
        self.is_stalled = False
        self.is_slow = False
        self.awaited = self.stalled_s = 0
        self.spool_error = None
        self.progress = DiskProgress()
        self.merge_jobs = MergeJobs()

    def commit(self, effects, is_spool_checked=False):
        if changes := changes_in(effects):
            self.commits.append(changes)
            if self.is_stalled:
                self.progress.add()
                self.awaited = self.progress.added

    def has_room(self, size_bytes):
        return True

    def request_commit(self):
        if self.is_slow:
            self.progress.add()
        return self.progress.added

    def catch_up(self):
        self.is_stalled = False
        self.progress.note_stored(self.progress.take())
        self.progress.note_success()


def changes_in(effects):
    return [change for each in effects if isinstance(each, Commit) for change in each.changes]
