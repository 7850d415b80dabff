"""Planted bugs in the status group, each with the checker that detects it."""

from pmxcfs.daemon.replication.core import GroupMembers
from pmxcfs.daemon.replication.status_group import StatusApplication, StatusNode
from pmxcfs.daemon.status.cluster_log import ClusterLog
from pmxcfs.daemon.status.state import ClusterMembers, ClusterStatus
from tests.sim.checkers.status import (
    all_are_in_sync,
    all_are_online,
    entries_are_logged_once,
    logs_are_equal,
    values_are_known,
)


def forget_to_tell_values(patch):
    patch.setattr(ClusterStatus, "own_updates", lambda self: [])


def keep_ones_own_log(patch):
    merge = ClusterLog.merge

    def merge_own(self, states, me):
        merge(self, {member: state for member, state in states.items() if member == me}, me)

    patch.setattr(ClusterLog, "merge", merge_own)


def apply_own_entries_again(patch):
    """Add every received entry to the cluster log, without checking for duplicates."""
    deliver = StatusApplication.deliver

    def deliver_own_too(self, *message):
        me, self.me = self.me, None
        delivery = deliver(self, *message)
        self.me = me
        return delivery

    patch.setattr(StatusApplication, "deliver", deliver_own_too)
    patch.setattr(ClusterLog, "_note_newest", lambda self, entry, latest_plausible_s: None)


def forget_what_could_not_be_sent(patch):
    finish = StatusNode._finish

    def finish_empty(self, effects, now_s):
        self._unsent_entries.clear()
        return finish(self, effects, now_s)

    patch.setattr(StatusNode, "_finish", finish_empty)


def learn_only_who_comes(patch):
    """Build the member list only from the first membership that was received."""
    learn = ClusterMembers.learn_online

    def learn_once(self, node_ids):
        if not self._online:
            learn(self, node_ids)

    patch.setattr(ClusterMembers, "learn_online", learn_once)


def wait_for_a_state_that_nobody_sends(patch):
    """Wait for a state message that is never sent, in groups of three or more."""

    def awaiting_always(self):
        missing = self.all - self.states.keys()
        return missing | {max(self.all)} if len(self.all) > 2 else missing

    patch.setattr(GroupMembers, "awaiting", property(awaiting_always))


BUGS = [
    (forget_to_tell_values, values_are_known),
    (keep_ones_own_log, logs_are_equal),
    (apply_own_entries_again, entries_are_logged_once),
    (forget_what_could_not_be_sent, logs_are_equal),
    (learn_only_who_comes, all_are_online),
    (wait_for_a_state_that_nobody_sends, all_are_in_sync),
]
