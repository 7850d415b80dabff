"""Planted bugs that harm healthy nodes, each with a script and the finding that it must cause."""

import random

from pmxcfs.core.storage.spool import Spool
from pmxcfs.daemon.corosync import reconnecting
from pmxcfs.daemon.corosync.group_member import CpgGroup
from pmxcfs.daemon.node import cluster
from pmxcfs.daemon.node.committer import Committer
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.node.save_queue import RoomFirst
from pmxcfs.daemon.replication.gate import Pace
from pmxcfs.daemon.status.state import ClusterMembers
from pmxcfs.daemon.storage.writer import Writer
from tests.sim.live.cluster import FLOODED

ROLLING = "wait 1, restart-corosync 3, wait 3, restart-corosync 2, wait 21"
ONLY_2_AND_3 = "never-starts 1, wait 3, starve 3, flood 2, wait 7, never-starts 2, repair 1"
"""Node 1 misses the changes of node 2, whose daemon then dies before node 3 has read them."""
REFUSED = "full 1, save 1 refused, wait 11, shut-down 1, boot 1"


def outage(node_count, own, others, *, is_series):
    """Return a script in which the others and then node 1 fail, and all hosts are reset.

    Node 1 saves all along, or else begins after its fault. No acknowledged save may be lost.
    """
    actions = ["flood 1", "wait 0.5", *["end-flood"] * (not is_series)]
    actions += [f"{others} {node}" for node in range(2, node_count + 1) if others]
    actions += ["wait 0.5", *[f"{own} 1"] * bool(own), "flood 1", "wait 1", "end-flood", "wait 0.1"]
    return ", ".join([*actions, "reboot-all", "wait 12", "expect-flood 1"])


def random_outage(seed, node_count):
    """Like ``outage``, with any faults of each node's disk and daemon, in any order.

    A reset host has lost its run directory.
    """
    rng, nodes = random.Random(seed), range(1, node_count + 1)
    kinds = ("full", "stalled", "locked", "failed"), ("hang", "never-starts", "kill", "power-cut")
    faults = [f"{rng.choice(kind)} {node}" for node in nodes for kind in kinds]
    steps = rng.sample(faults, rng.randint(node_count, len(faults)))
    writer = rng.choice(nodes)
    # A restarted host may have an old tree. Its saves would fork the tree, with any daemon.
    ends = [f"{fault} {writer}" for fault in kinds[1]]
    last = next((place for place, step in enumerate(steps) if step in ends), len(steps))
    steps.insert(last, "end-flood")
    steps.insert(rng.randint(0, last), f"flood {writer}")
    actions = [f"flood {writer}", "wait 0.5", "end-flood"]
    for step in steps:
        actions += [step, f"wait {rng.choice((0.01, 0.3, 1, 4))}"]
    return ", ".join([*actions, "reboot-all", "wait 12", *[f"expect-flood {n}" for n in nodes]])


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
    "full disk, and other members": (3, REFUSED),
    "stalled disk, and other members": (2, "stalled 1, wait 3, save 1 refused, reboot-all"),
    "a stalled disk, whose node returns alone": (
        2,
        "flood 1, wait 0.5, stalled 1, wait 1, end-flood, wait 0.1, reboot-all without 2, "
        "force-quorum 1, wait 12, expect-flood 1, boot 2",
    ),
    "full disk, and a frozen member": (2, outage(2, "full", "hang", is_series=False)),
    "a series, and a frozen member": (2, outage(2, "failed", "hang", is_series=True)),
    "a series until all are reset": (  # within the delay of the last commit
        3,
        "flood 1, wait 1.007, reboot-all, end-flood, wait 12, expect-flood 1",
    ),
    "a quorum without the only working disk": (
        3,
        "flood 1, wait 0.5, full 2, full 1, wait 1, end-flood, wait 0.1, "
        "reboot-all without 3, wait 12, expect-flood 1, boot 3",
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
    "far behind, and alone with changes": (3, f"{ONLY_2_AND_3}, wait 100, expect-flood 1"),
    "two far behind, and alone with changes": (
        4,
        f"starve 4, {ONLY_2_AND_3}, wait 160, expect-flood 1",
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
    patch.setattr("pmxcfs.daemon.replication.gate.is_lock_upkeep", lambda operation, tree: False)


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


def acknowledge_on_delivery(patch):
    patch.setattr(Committer, "_note_change", lambda self, commit: False)


def trust_a_series(patch):
    note_change = Committer._note_change

    def skip_the_flood(self, commit):
        if all(each.after is None or each.after.name != FLOODED for each in commit.changes):
            note_change(self, commit)

    patch.setattr(Committer, "_note_change", skip_the_flood)
    apply_a_save_that_does_not_fit(patch)


def apply_a_save_that_does_not_fit(patch):
    patch.setattr(RoomFirst, "take", lambda self, ticket, operation, now_s: None)


BUGS = [
    (acknowledge_on_delivery, "full disk, and one member", "its database lacks"),
    (trust_a_series, "a series, and a frozen member", "lacks acknowledged"),
    (trust_a_series, "full disk, and a frozen member", "lacks acknowledged"),
    (trust_a_series, "a series until all are reset", "lacks acknowledged"),
    (trust_a_series, "a stalled disk, whose node returns alone", "lacks acknowledged"),
    (apply_a_save_that_does_not_fit, "stalled disk, and one member", "last acknowledged save"),
    (apply_a_save_that_does_not_fit, "full disk, and other members", "last acknowledged save"),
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
