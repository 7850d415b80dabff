"""Planted bugs in the replication protocol, each with the checker that detects it."""

from dataclasses import replace
from errno import EBUSY

from pmxcfs.core.tree.index import Index
from pmxcfs.daemon.replication import tree_group
from pmxcfs.daemon.replication.core import GroupMembers, Mode, PendingCallers
from pmxcfs.daemon.replication.events import Multicast
from pmxcfs.daemon.replication.gate import SEND, Gate
from pmxcfs.daemon.replication.state_machine import Machine
from pmxcfs.daemon.replication.sync import DeliveryQueue, Synchronisation
from pmxcfs.daemon.replication.tree_group import TreeApplication
from tests.sim.checkers.agreement import EqualAfterSettling
from tests.sim.checkers.membership import NothingAfterLeaving, QuorateChanges
from tests.sim.checkers.order import AppliedOnce, InOrder
from tests.sim.checkers.service import AnsweredInTime, EverybodyIsServed
from tests.sim.checkers.survival import AcknowledgedSurvives
from tests.sim.world import node


def apply_without_quorum(patch):
    deliver = TreeApplication.deliver

    def deliver_anyway(self, *message):
        is_quorate, self.is_quorate = self.is_quorate, True
        delivery = deliver(self, *message)
        self.is_quorate = is_quorate
        return delivery

    patch.setattr(TreeApplication, "deliver", deliver_anyway)


def follow_the_lowest(patch):
    def lowest(index_of):
        return min(index_of)

    patch.setattr(tree_group, "choose_leader", lowest)


def follow_the_oldest(patch):
    def oldest(index_of):
        return min(sorted(index_of), key=lambda member: index_of[member].version)

    patch.setattr(tree_group, "choose_leader", oldest)


def compare_nothing(patch):
    compare_states = TreeApplication.compare_states

    def all_are_synced(self, states):
        return replace(compare_states(self, states), synced=frozenset(states))

    patch.setattr(TreeApplication, "compare_states", all_are_synced)


def compare_versions_only(patch):
    compare_states = TreeApplication.compare_states

    def same_version(self, states):
        comparison = compare_states(self, states)
        version_of = {member: Index.decode(blob).version for member, blob in states.items()}
        newest = max(version_of.values())
        synced = frozenset(member for member in states if version_of[member] == newest)
        return replace(comparison, synced=synced)

    patch.setattr(TreeApplication, "compare_states", same_version)


def send_before_in_sync(patch):
    """Send operations in the middle of a synchronisation, as the C daemon does."""

    def admit(self, ticket, operation, now_s, is_new):
        return self.refusal or (SEND if self._machine.core.me else EBUSY)

    patch.setattr(Gate, "admit", admit)


def keep_what_was_sent_again(patch):
    def send_and_keep(self):
        for message in self._held:
            if message.sender == self._core.me:
                self._core.effects.append(Multicast(message.data))

    patch.setattr(DeliveryQueue, "resend_own", send_and_keep)


def forget_callers_when_disconnected(patch):
    patch.setattr(PendingCallers, "fail_all", lambda self: [])


def never_finish_a_synchronisation(patch):
    patch.setattr(Synchronisation, "commit", lambda self, *_: None)


def listen_after_leaving(patch):
    on_message = Machine.on_message

    def listen(self, sender, data, now_s):
        mode = self.core.mode
        if not mode.is_error:
            return on_message(self, sender, data, now_s)
        self.core.mode = Mode.SYNCED
        effects = on_message(self, sender, data, now_s)
        self.core.mode = mode
        return effects

    patch.setattr(Machine, "on_message", listen)


def ignore_a_member(patch):
    """Treat the highest member as in sync, without waiting for its state."""
    compare_states = TreeApplication.compare_states

    def compare_the_others(self, states):
        comparison = compare_states(self, states)
        return replace(comparison, synced=comparison.synced | {max(states.keys() | self.members)})

    def awaiting(self):
        missing = self.all.difference(self.states)
        return missing - {max(self.all)} if len(self.all) > 2 else missing

    patch.setattr(GroupMembers, "awaiting", property(awaiting))
    patch.setattr(TreeApplication, "compare_states", compare_the_others)


def send_again_out_of_order(patch):
    """Resend out of order, and hold messages in arrival order, since sorting would hide the bug."""
    take_held = DeliveryQueue._take_held
    patch.setattr(DeliveryQueue, "_take_held", lambda self: take_held(self)[::-1])


def wait_without_a_bound(patch):
    patch.setattr(node, "OWN_MESSAGE_S_MAX", float("inf"))


BUGS = [
    (apply_without_quorum, QuorateChanges),
    (follow_the_lowest, AcknowledgedSurvives),
    (follow_the_oldest, AcknowledgedSurvives),
    (compare_nothing, EqualAfterSettling),
    (compare_versions_only, EqualAfterSettling),
    (send_before_in_sync, EqualAfterSettling),
    (ignore_a_member, EqualAfterSettling),
    (keep_what_was_sent_again, AppliedOnce),
    (send_again_out_of_order, InOrder),
    (listen_after_leaving, NothingAfterLeaving),
    (forget_callers_when_disconnected, EverybodyIsServed),
    (never_finish_a_synchronisation, EverybodyIsServed),
    (wait_without_a_bound, AnsweredInTime),
]
