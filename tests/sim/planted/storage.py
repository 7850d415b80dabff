"""Planted bugs in the database, the in-memory tree and the host's corosync.conf, with checkers."""

from pmxcfs.core.storage.effects import Commit
from pmxcfs.daemon.corosync.config_file import PublishResult
from pmxcfs.daemon.node.committer import Committer
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.replication.events import Answer, PublishCorosyncConf
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import TreeApplication
from tests.sim.checkers.agreement import ReadsNeverGoBack
from tests.sim.checkers.durability import CommitBeforeAnswer, DatabaseEqualsTree
from tests.sim.checkers.host_files import HostFileFollows
from tests.sim.world import node


def answer_before_commit(patch):
    make = Driver.__init__

    def make_hasty(self, *arguments, **options):
        make(self, *arguments, **options)
        commit = self.committer.commit

        def answer_first(effects):
            self._perform([effect for effect in effects if isinstance(effect, Answer)])
            return commit([effect for effect in effects if not isinstance(effect, Answer)])

        self.committer.commit = answer_first

    patch.setattr(Driver, "__init__", make_hasty)


def answer_when_sent(patch):
    send = Replica.send

    def send_and_answer(self, operation, now_s, ticket=None):
        effects = send(self, operation, now_s)
        return effects if ticket is None else [*effects, Answer(ticket, 0)]

    patch.setattr(Replica, "send", send_and_answer)


def forget_to_commit_deletions(patch):
    commit = Committer.commit

    def leave_out_deletions(self, effects):
        return commit(self, [effect for effect in effects if not _is_deletion(effect)])

    patch.setattr(Committer, "commit", leave_out_deletions)


def _is_deletion(effect):
    return isinstance(effect, Commit) and any(change.after is None for change in effect.changes)


def forget_to_commit_the_leaders_tree(patch):
    commit = TreeApplication.commit

    def commit_nothing(self, now_s):
        effects = commit(self, now_s)
        return [effect for effect in effects if not isinstance(effect, Commit)]

    patch.setattr(TreeApplication, "commit", commit_nothing)


def store_nothing_after_a_refusal(patch):
    commit, refused = Committer.commit, set()

    def skip(self, effects):
        if self.refusal:
            refused.add(self)
        return effects if self in refused else commit(self, effects)

    patch.setattr(Committer, "commit", skip)


def spool_nothing_for_a_sick_disk(patch):
    store, ignored = node.Node.store_changes, []

    def skip(self, changes):
        if self.disk_fault:
            ignored.append(self.process)
        if self.process not in ignored:
            store(self, changes)

    patch.setattr(node.Node, "store_changes", skip)


def replace_a_newer_configuration(patch):
    patch.setattr(node, "decide_publish", lambda text, host_text: PublishResult.WRITTEN)


def publish_nothing_after_a_synchronisation(patch):
    commit = TreeApplication.commit

    def publish_nothing(self, now_s):
        effects = commit(self, now_s)
        return [effect for effect in effects if not isinstance(effect, PublishCorosyncConf)]

    patch.setattr(TreeApplication, "commit", publish_nothing)


BUGS = [
    (answer_before_commit, CommitBeforeAnswer),
    (answer_when_sent, CommitBeforeAnswer),
    (forget_to_commit_deletions, DatabaseEqualsTree),
    (forget_to_commit_the_leaders_tree, DatabaseEqualsTree),
    (store_nothing_after_a_refusal, DatabaseEqualsTree),
    (spool_nothing_for_a_sick_disk, ReadsNeverGoBack),
    (replace_a_newer_configuration, HostFileFollows),
    (publish_nothing_after_a_synchronisation, HostFileFollows),
]
