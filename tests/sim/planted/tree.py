"""Planted bugs in the tree, its guests and its locks, each with the checker that detects it."""

from pmxcfs.core.tree.guests import GuestList
from pmxcfs.core.tree.locks import LockTable
from pmxcfs.core.tree.state import ChangeCounters, Workspace
from pmxcfs.daemon.replication.tree_group import TreeApplication
from tests.sim.checkers.agreement import VersionsRise
from tests.sim.checkers.counters import CountersFollow
from tests.sim.checkers.guests import GuestsUnique
from tests.sim.checkers.locks import LockAges, OneLockHolder, OwnLock
from tests.sim.checkers.order import AppliedOnce


def skip_version_numbers(patch):
    two_ahead = property(
        lambda self: self.__dict__["version"],
        lambda self, version: self.__dict__.update(version=version + 1),
    )
    patch.setattr(Workspace, "version", two_ahead, raising=False)


def register_no_guest(patch):
    patch.setattr(GuestList, "conflicts_with", lambda self, path: False)


def count_no_synchronisation(patch):
    patch.setattr(ChangeCounters, "bump_all", lambda self: None)


def release_locks_at_once(patch):
    patch.setattr(LockTable, "has_expired", lambda self, path, lock, now_s: True)


def restart_lock_timers(patch):
    """Restart the lock timers at every synchronisation, as the C daemon does."""
    rebuild = LockTable.rebuild

    def rebuild_anew(self, locks, now_s):
        self._timers.clear()
        rebuild(self, locks, now_s)

    patch.setattr(LockTable, "rebuild", rebuild_anew)


def measure_locks_by_a_clock_that_is_set(patch):
    patch.setattr(LockTable, "follow", lambda self, steady_s, now_s: None)


def apply_everything_twice(patch):
    deliver = TreeApplication.deliver

    def deliver_twice(self, *message):
        first = deliver(self, *message)
        second = deliver(self, *message)
        return second[0], (*first[1], *second[1])

    patch.setattr(TreeApplication, "deliver", deliver_twice)


BUGS = [
    (skip_version_numbers, VersionsRise),
    (register_no_guest, GuestsUnique),
    (count_no_synchronisation, CountersFollow),
    (release_locks_at_once, OneLockHolder),
    (release_locks_at_once, LockAges),
    (restart_lock_timers, LockAges),
    (measure_locks_by_a_clock_that_is_set, LockAges),
    (apply_everything_twice, OwnLock),
    (apply_everything_twice, AppliedOnce),
]
