"""The messages by which nodes announce the authors of their changes."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.operations import Create
from pmxcfs.daemon.history import author_messages
from pmxcfs.daemon.history.author_messages import AuthorAnnouncer
from pmxcfs.daemon.history.author_tracker import Caller
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from tests.support.scenes.history import ANN

SENDER = Member(NodeId(2), Pid(7))
RECEIVER = Member(NodeId(3), Pid(7))
ALONE, TOGETHER = ConfigurationChange((SENDER,)), ConfigurationChange((SENDER, RECEIVER))


async def announcer_of(commit, sent):
    announcer, caller = AuthorAnnouncer(lambda note: None), Caller(iter([ANN]))
    announcer.multicast = sent.append
    await caller.wait()
    announcer.add(commit, caller)
    return announcer


async def test_one_message_covers_all_changes_of_a_process_except_ha_status(node):
    sent, heard, caller = [], [], Caller(iter([ANN]))
    await caller.wait()
    announcer = AuthorAnnouncer(lambda note: None)
    announcer.multicast = sent.append
    commits = [node.apply(Create(b"f%d" % number)) for number in range(100)]
    for commit in (*commits, node.apply(Create(b"lrm_status.tmp.1"))):
        announcer.add(commit, caller)
    assert announcer.announce()
    [message] = sent
    AuthorAnnouncer(heard.append).receive([Delivered(SENDER, message)])
    assert heard == [(ANN, [commit.key for commit in commits])]


@pytest.mark.parametrize(
    "message",
    [b"", b"\xff", b"[]", b"{}", b'{"authors":[[[7],[]]]}', b'{"authors":[[[],[[1e999,1]]]]}'],
)
def test_a_malformed_message_is_ignored(message):
    heard = []
    AuthorAnnouncer(heard.append).receive([Delivered(SENDER, message)])
    assert not heard


async def test_an_author_that_was_announced_during_a_partition_is_repeated_after_it(node):
    sent = []
    announcer = await announcer_of(node.apply(Create(b"f")), sent)
    announcer.receive([TOGETHER])
    announcer.announce()
    announcer.receive([ALONE])
    [lost] = sent
    announcer.receive([TOGETHER])
    assert sent == [lost, lost]


async def test_a_query_waits_for_an_author_that_is_under_way(node, monkeypatch):
    monkeypatch.setattr(author_messages, "ARRIVAL_S", 3600.0)
    sent, commit, receiver = [], node.apply(Create(b"f")), AuthorAnnouncer(lambda note: None)
    (await announcer_of(commit, sent)).announce()
    receiver.expect(commit)
    await receiver.wait_for_others()  # the sender is no member, like a C daemon
    receiver.receive([TOGETHER])
    receiver.expect(commit)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(receiver.wait_for_others)
        await wait_all_tasks_blocked()
        assert nursery.child_tasks
        receiver.receive([Delivered(SENDER, sent[0])])
    receiver.expect(commit)
    await receiver.wait_for_others()
