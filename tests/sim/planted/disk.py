"""Planted storage bugs that show at the first start after a kill or a power failure.

``python -m tests.sim.planted.disk`` plants one after the other, and prints how each was found.
"""

import sys

import pytest
import trio

from pmxcfs.replication.events import KeepTree
from pmxcfs.storage import journal, logs, spool, wal
from pmxcfs.storage.database import Database
from pmxcfs.storage.journal import Journal
from pmxcfs.storage.writer import Writer
from tests.sim.disk_recorder import is_loaded, run_recorded
from tests.sim.disk_soak import DiskError, run
from tests.support.log_capture import be_quiet

WORLDS_MAX = 200

LUCKY_WORLDS = {"apply_logs_of_another_database": 7, "write_the_mark_later": 2}
"""The first world to try for each rare bug."""


def find(plant):
    """Plant a bug, and run worlds until a start fails; return the error, or None."""
    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        for number in range(LUCKY_WORLDS.get(plant.__name__, 0), WORLDS_MAX):
            try:
                run(f"planted/{number}")
            except DiskError as error:
                return f"in world {number}: {error}"
    return None


def sync_no_journal(patch):
    patch.setattr(Journal, "sync", lambda self: None)


def apply_logs_of_another_database(patch):
    patch.setattr(wal, "is_foreign", lambda database: False)
    patch.setattr(journal, "marks_of", lambda halves: [half.number for half in halves])


def drop_a_half_before_the_commit(patch):
    commit, init = Database.commit, Writer.__init__

    def init_and_know(self, database, journal, *rest):
        init(self, database, journal, *rest)
        database.journal = journal

    def drop_first(self, changes, mark=None):
        if mark and hasattr(self, "journal"):
            self.journal.release()
        return commit(self, changes, mark)

    patch.setattr(Writer, "__init__", init_and_know)
    patch.setattr(Database, "commit", drop_first)


def write_the_mark_later(patch):
    commit = Database.commit

    def commit_twice(self, changes, mark=None):
        commit(self, changes)
        commit(self, (), mark)

    patch.setattr(Database, "commit", commit_twice)


def ignore_the_spool(patch):
    patch.setattr(logs, "_spools_near", lambda database, run_dir: ())


def sync_before_the_journal_is_written(patch):
    patch.setattr(Writer, "flush", staticmethod(trio.lowlevel.checkpoint))


def spool_no_kept_tree(patch):
    encode = spool._encode

    def encode_the_rest(effects):
        return encode([each for each in effects if not isinstance(each, KeepTree)])

    patch.setattr(spool, "_encode", encode_the_rest)


def never_write_the_database(patch):
    async def sleep(self, *rest, task_status):
        task_status.started()
        await trio.sleep_forever()

    patch.setattr(Writer, "run", sleep)


BUGS = {
    plant.__name__: plant
    for plant in (
        sync_no_journal,
        apply_logs_of_another_database,
        drop_a_half_before_the_commit,
        write_the_mark_later,
        ignore_the_spool,
        sync_before_the_journal_is_written,
        spool_no_kept_tree,
        never_write_the_database,
    )
}


def main(arguments):
    """Look for the bugs with these names, or for all; return 1 if one is not found."""
    if not is_loaded():
        return run_recorded("tests.sim.planted.disk", arguments)
    be_quiet()
    status = 0
    for name in arguments or BUGS:
        finding = find(BUGS[name])
        print(f"{name.replace('_', ' ')}: {finding or 'NOT FOUND'}", flush=True)
        status |= finding is None
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
