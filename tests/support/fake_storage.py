"""Storage without a disk: a database in memory, and a stand-in for ``storage.writer.Writer``."""

import apsw

from pmxcfs.storage.database import Database


def database_in_memory(now_s=0):
    return Database(apsw.Connection(":memory:"), now_s)


class Disk:
    """A fake ``Writer`` that accepts every commit until ``refusal`` is set.

    Attributes:
        commits: the accepted commits.
        refusal: the error to raise instead of accepting a commit.
        probes: the number of checks whether the disk works again.
    """

    def __init__(self):
        self.commits = []
        self.refusal = None
        self.probes = 0

    def commit(self, changes, messages=()):
        if self.refusal is not None:
            raise self.refusal
        self.commits.append(list(changes))

    def withdraw(self):
        pass

    def probe(self):
        self.probes += 1
        if self.refusal is not None:
            raise self.refusal

    def keep(self, losing):
        pass

    def store_past(self, record):
        pass
