"""Planted storage bugs that show at the first start after a kill or a power failure.

``python -m tests.sim.planted.disk`` plants one after the other, and prints how each was found.
"""

import sys

import apsw
import pytest

from pmxcfs.core.errors import FullDiskError
from pmxcfs.core.storage import checkpoints, logs, spool, wal
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.effects import Commit, KeepTree
from pmxcfs.core.storage.open_files import OpenFiles
from pmxcfs.core.tree.entry import inverse_of
from pmxcfs.daemon.storage import schedule
from pmxcfs.daemon.storage.writer import Writer
from tests.sim.disk_daemon import Daemon
from tests.sim.disk_recorder import is_loaded, run_recorded
from tests.sim.disk_soak import DiskError, run
from tests.support.log_capture import be_quiet

WORLDS_MAX = 200


def find(plant):
    """Plant a bug, and run worlds until a start fails; return the error, or None."""
    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        for number in range(WORLDS_MAX):
            try:
                run(f"planted/{number}")
            except DiskError as error:
                return f"in world {number}: {error}"
    return None


def sync_no_log(patch):
    patch.setattr(Database, "sync", lambda self: None)


def apply_logs_of_another_database(patch):
    patch.setattr(wal, "is_foreign", lambda path: False)


def drop_the_spool_before_the_commit(patch):
    patch.setattr(spool.Spool, "append_mark", lambda self, mark: self.rewrite([mark]))


def never_update_the_fingerprint(patch):
    patch.setattr("pmxcfs.core.storage.backlog.fingerprint_of", lambda entries: 0)


def ignore_the_spool(patch):
    patch.setattr(logs, "_spools_near", lambda path, run_dir: ())


def sync_before_the_commit(patch):
    async def only_sync(self, latest):
        self._stored.database.sync()
        self._recorder.mark(f"synced {latest}")

    patch.setattr(Daemon, "_fsync", only_sync)


def spool_no_kept_tree(patch):
    encode = spool._encode

    def encode_the_rest(effects):
        return encode([each for each in effects if not isinstance(each, KeepTree)])

    patch.setattr(spool, "_encode", encode_the_rest)


def never_checkpoint(patch):
    patch.setattr(schedule.Schedule, "checkpoint_due_s", lambda self, log_bytes: None)
    patch.setattr(schedule.Schedule, "is_checkpoint_urgent", lambda self, log_bytes: False)


def sync_no_main_file(patch):
    patch.setattr(OpenFiles, "sync_main", lambda self: None)


def overwrite_the_log_during_a_checkpoint(patch):
    patch.setattr(checkpoints, "_connect_reader", lambda path: apsw.Connection(":memory:"))


def stop_behind_a_checkpoint(patch):
    patch.setattr(schedule.Schedule, "is_checkpoint_urgent", lambda self, size: size > 0)


def store_a_failed_change_later(patch):
    async def queue_and_fail(self, changes):
        self.commit([Commit(changes)])
        await self._transact()
        self.commit([Commit(inverse_of(changes))])
        raise FullDiskError

    patch.setattr(Writer, "store_ahead", queue_and_fail)


BUGS = {
    plant.__name__: plant
    for plant in (
        sync_no_log,
        apply_logs_of_another_database,
        drop_the_spool_before_the_commit,
        never_update_the_fingerprint,
        ignore_the_spool,
        sync_before_the_commit,
        spool_no_kept_tree,
        never_checkpoint,
        sync_no_main_file,
        overwrite_the_log_during_a_checkpoint,
        stop_behind_a_checkpoint,
        store_a_failed_change_later,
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
