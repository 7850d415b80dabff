"""The state that a replica reports, and its behaviour outside a group."""

import pytest

from pmxcfs.core.errors import WITHOUT_QUORUM
from pmxcfs.core.storage.effects import Ticket
from pmxcfs.core.tree import limits
from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    Answer,
    ConfigurationChange,
    Connected,
    PublishCorosyncConf,
)
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica
from tests.support.log_capture import capture_logs
from tests.unit.daemon.replication.replica import START_S, ReplicaPlayer, member


def after(*lines):
    """Return a node that has processed these events."""
    player = ReplicaPlayer()
    for line in lines:
        list(player.play(line))
    return player


def standalone(*operations, since=None):
    """Return a standalone node with this tree."""
    memdb = Memdb(Tree.new(), START_S)
    for operation in operations:
        memdb.apply(operation, 0, 1, 1)
    replica = Replica(memdb, node_name="node1", standalone=True, unshared_since=since)
    for event in (Connected(member(1)), ConfigurationChange((member(1),)), QuorumChanged(True)):
        replica.step(event, START_S)
    return replica


def test_startup_publishes_corosync_conf_with_a_reload():
    replica = standalone(Create(b"corosync.conf"), Write(b"corosync.conf", 0, b"text"))
    assert replica.publication() == [PublishCorosyncConf(b"text", notify=True)]


@pytest.mark.parametrize(
    ("path", "since", "unshared_since"),
    [(b"corosync.conf", None, 3), (b"other", None, None), (b"corosync.conf", 1, 1)],
)
def test_a_standalone_node_marks_its_first_change_if_it_belongs_to_a_cluster(
    path, since, unshared_since
):
    replica = standalone(Create(path), since=since)
    effects = replica.submit(Ticket(1), Create(b"f"), START_S)
    assert replica.unshared_since == unshared_since
    assert effects[-1] == Answer(Ticket(1), 0)


def test_a_withdrawn_change_is_never_sent():
    player = after("with 2", "members 1 2 3", "later create f", "later create g")
    replica = player.replica
    assert (len(replica.gate.held), replica.gate.withdraw(Ticket(1)), len(replica.gate.held)) == (
        2,
        True,
        1,
    )
    assert not replica.gate.withdraw(Ticket(1))
    assert "answer 1: 0" not in list(player.play("agree"))


def test_times_of_quorum_sync_and_disk_state_changes_are_recorded():
    replica = after("with 2", "wait 1", "quorum off", "wait 1", "disk failed", "wait 1").replica
    moments = replica.quorum_change, replica.sync_change, replica.disk_change
    assert [moment.since_s for moment in moments] == [START_S + 1, START_S + 2, START_S + 2]
    assert replica.mode is Mode.ERROR


def test_replica_reports_awaited_members_leader_and_counters():
    player = after("with 2", "create f", "write f text", "ring 1", "quorum off", "2: create g")
    replica = player.replica
    assert (replica.refusal, replica.monitor.delayed) == (WITHOUT_QUORUM, 1)
    assert (replica.leader, replica.monitor.waiting, replica.monitor.culprits) == (1, None, [])
    assert (
        replica.application.applied,
        replica.application.applied_bytes,
        replica.chain.position,
    ) == (2, 4, 2)
    list(player.play("quorum on"))
    list(player.play("members 1 2 3"))
    assert (
        replica.monitor.waiting.waits_for
        == tuple(replica.monitor.culprits)
        == ("node1 (id 1, pid 101)",)
    )
    assert (len(replica.members), replica.monitor.ring, len(replica.awaiting)) == (3, {1}, 3)
    list(player.play("disconnect"))
    assert (replica.leader, replica.monitor.culprits) == (None, ["corosync"])
    assert after("2 with 1", "members 2").replica.leader == 2


@pytest.mark.parametrize("change", ["2: write f ", "apart: write f "])
def test_tree_near_its_limit_logs_one_warning(change, monkeypatch):
    monkeypatch.setattr(limits, "CONTENT_BYTES_MAX", 1000)
    player = after("with 2", "create f", "members 1" if "apart" in change else "members 1 2")
    with capture_logs() as lines:
        for line in (change + 900 * "x", "members 1 2", "agree"):
            list(player.play(line))
    assert sum("is close to its size limit" in line["event"] for line in lines) == 1
