"""Planted bugs that harm healthy nodes, each with a script and the finding that it must cause."""

from pmxcfs.corosync import reconnecting
from pmxcfs.corosync.group_member import CpgGroup
from pmxcfs.node import cluster
from pmxcfs.node.commit_first import CommitFirst
from pmxcfs.node.committer import Committer
from pmxcfs.node.driver import Driver
from pmxcfs.replication.pace import Pace
from pmxcfs.replication.replica import Replica
from pmxcfs.status.state import ClusterMembers
from pmxcfs.storage.spool import Spool
from pmxcfs.storage.writer import Writer

ROLLING = "wait 1, restart-corosync 3, wait 3, restart-corosync 2, wait 21"
ONLY_2_AND_3 = "never-starts 1, wait 3, starve 3, flood 2, wait 7, never-starts 2, repair 1"
"""Node 1 misses the changes of node 2, whose daemon then dies before node 3 has read them."""
REFUSED = "full 1, save 1 refused, wait 11, shut-down 1, boot 1"
SCRIPTS = {
    "full disk, and one member": (1, REFUSED),
    "full disk, and forced quorum": (
        3,
        f"shut-down 3, shut-down 2, force-quorum 1, wait 3, {REFUSED}, boot 2, boot 3",
    ),
    "full disk, and one of two nodes": (
        2,
        f"force-quorum 1, wait 1, shut-down 2, wait 3, {REFUSED}, boot 2",
    ),
    "full disk, and the last daemon": (3, f"never-starts 3, never-starts 2, wait 3, {REFUSED}"),
    "full disk, and other members": (3, "full 1, save 1 acknowledged, shut-down 1, boot 1"),
    "full disk with a reserve, and one member": (
        1,
        "reserve 1, wait 11, full 1, save 1 acknowledged, shut-down 1, boot 1",
    ),
    "stalled disk, and one member": (1, "stalled 1, wait 3, save 1 refused, wait 31"),
    "stalled disk": (3, "stalled 3, wait 3, restart 2, wait 21, kill 3, wait 11"),
    "full disk": (3, f"full 3, {ROLLING}"),
    "slow disk": (3, f"slow 3, {ROLLING}"),
    "flapping link": (4, ", ".join(5 * ["split 3 4, wait 9, merge, wait 13"])),
    "failing node": (3, "latency 0.7, garbles 3, wait 40"),
    "repeated hangs": (3, "hangs-at-join 3, wait 70"),
    "hang without quorum": (4, "split 3 4, wait 9, stalled 4, hang 4, merge, wait 30.2, wait 5"),
    "killed during a stall": (3, "stalled 3, wait 3, kill 3, wait 1, restart 2, wait 21"),
    "writer beside a C daemon": (4, "foreign 4, wait 21, flood 1, wait 60, expect-writing 1"),
    "far behind": (3, "starve 1, flood 2, wait 20, restart 3, wait 31, restart 2, wait 5"),
    "far behind, and alone with changes": (3, f"{ONLY_2_AND_3}, wait 70, expect-flood 1"),
    "two far behind, and alone with changes": (
        4,
        f"starve 4, {ONLY_2_AND_3}, wait 70, expect-flood 1",
    ),
}
"""Node counts and scripts that pass without a planted bug."""


def check_the_database_in_the_event_loop(patch):
    commit = Writer.commit

    def check_first(self, *arguments):
        self.database.check()
        commit(self, *arguments)

    patch.setattr(Writer, "commit", check_first)


def follow_the_group_only_with_a_working_disk(patch):
    feed = Driver.feed

    def feed_if_stored(self, events):
        if self.committer._storage.progress.behind_s < 1:
            feed(self, events)

    patch.setattr(Driver, "feed", feed_if_stored)


def double_the_pause_after_each_leave(patch):
    note_left = reconnecting.ServiceClient.note_left

    def back_off(self):
        note_left(self)
        self._gap_began_s += 2**self._leaves

    patch.setattr(reconnecting.ServiceClient, "note_left", back_off)
    patch.setattr(reconnecting.ServiceClient, "shorten_pause", lambda self: None)


def rejoin_without_a_pause(patch):
    patch.setattr(reconnecting, "GAP_S", 0)
    patch.setattr(reconnecting, "TICK_S", 0)


def refuse_renewals_in_a_stuck_group(patch):
    patch.setattr("pmxcfs.replication.gate.is_lock_upkeep", lambda operation, tree: False)


def time_out_behind_a_backlog(patch):
    patch.setattr(CpgGroup, "has_unread", False)


def spool_nothing(patch):
    patch.setattr(Spool, "append", lambda self, effects: None)


def disconnect_the_pace(patch):
    patch.setattr(Pace, "c_members", frozenset())


def share_transactions_beside_a_c_daemon(patch):
    patch.setattr(Writer, "begin_transaction", lambda self: None)


def disconnect_the_guard(patch):
    patch.setattr(cluster, "CpgGroup", lambda *words, guard, **options: CpgGroup(*words, **options))


def count_no_change_of_quorum(patch):
    def learn_silently(self, is_quorate):
        self.is_quorate = is_quorate

    patch.setattr(ClusterMembers, "learn_quorum", learn_silently)


def count_on_members_that_have_left(patch):
    patch.setattr(Replica, "is_alone", False)


def acknowledge_after_the_trial_allocation(patch):
    patch.setattr(Committer, "_note_only_copies", lambda self, effects: None)


def trust_the_free_space(patch):
    patch.setattr(Writer, "has_reserved", lambda self, size_bytes: self.can_write_behind)


def apply_a_save_that_does_not_fit(patch):
    patch.setattr(CommitFirst, "try_to_hold", lambda self, ticket, operation: False)


BUGS = [
    (count_on_members_that_have_left, "full disk, and the last daemon", "the only copy"),
    (acknowledge_after_the_trial_allocation, "full disk, and one member", "the only copy"),
    (trust_the_free_space, "full disk, and one member", "the only copy"),
    (apply_a_save_that_does_not_fit, "stalled disk, and one member", "last acknowledged save"),
    (count_no_change_of_quorum, "flapping link", "changed without its counter"),
    (disconnect_the_pace, "writer beside a C daemon", "node 4 could not renew"),
    (share_transactions_beside_a_c_daemon, "writer beside a C daemon", "node 4 could not renew"),
    (disconnect_the_guard, "killed during a stall", "could not renew"),
    (check_the_database_in_the_event_loop, "stalled disk", "the event loop waits"),
    (follow_the_group_only_with_a_working_disk, "full disk", "could not renew"),
    (follow_the_group_only_with_a_working_disk, "slow disk", "could not renew"),
    (double_the_pause_after_each_leave, "flapping link", "could not renew"),
    (rejoin_without_a_pause, "failing node", "could not renew"),
    (refuse_renewals_in_a_stuck_group, "repeated hangs", "could not renew"),
    (time_out_behind_a_backlog, "far behind, and alone with changes", "lacks acknowledged"),
    (spool_nothing, "stalled disk", "lost changes in a restart"),
]
