"""Planted bugs in the durability of fsync, each with the checker that detects it."""

from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.fsync.guarantee import Votes
from pmxcfs.daemon.replication.fsync.protocol import FsyncProtocol
from tests.sim.checkers.fsynced import FsyncedSurvives


def tell_without_a_sync(patch):
    advance = FsyncProtocol.advance

    def believe_oneself(self):
        if self._has_all_messages():
            self._begin_era()
            self._durable_position = self._chain.position
        return advance(self)

    patch.setattr(FsyncProtocol, "advance", believe_oneself)


def count_what_came_during_a_sync(patch):
    note_synced = FsyncProtocol.note_synced

    def mark_late(self, sync_point, ticket=None):
        late = None if sync_point is None else self.sync_point()
        return note_synced(self, late, ticket)

    patch.setattr(FsyncProtocol, "note_synced", mark_late)


def be_content_with_any_other_node(patch):
    def most_of_those_who_told(self, position_of):
        return max(position_of.values(), default=-1)

    patch.setattr(Votes, "majority_position", most_of_those_who_told)


def believe_every_number(patch):
    """Trust a version number without checking the history that led to it."""

    def holds(self, point):
        return (self.is_open and point.position <= self.position) or None

    patch.setattr(MessageChain, "holds", holds)


def promise_what_is_not_in_the_tree(patch):
    """Let pending fsyncs continue on the new tree when a synchronisation replaces theirs."""
    begin = MessageChain.begin

    def begin_as_if_nothing_was_lost(self, agreement, *, is_replaced):
        begin(self, agreement, is_replaced=False)

    patch.setattr(MessageChain, "begin", begin_as_if_nothing_was_lost)


BUGS = [
    (tell_without_a_sync, FsyncedSurvives),
    (count_what_came_during_a_sync, FsyncedSurvives),
    (be_content_with_any_other_node, FsyncedSurvives),
    (believe_every_number, FsyncedSurvives),
    (promise_what_is_not_in_the_tree, FsyncedSurvives),
]
