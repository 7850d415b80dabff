"""Nodes tell each other who has made which changes."""

import pytest
import trio

from pmxcfs.history.announcer import Announcer
from pmxcfs.history.authors import Caller
from pmxcfs.history.steps import key_of
from pmxcfs.ids import Member, NodeId, Pid
from pmxcfs.replication.events import Delivered
from pmxcfs.tree.operations import Create
from tests.unit.history.node import ANN

SENDER = Member(NodeId(2), Pid(7))


async def test_the_first_change_is_told_at_once_and_a_burst_in_few_messages(node, autojump_clock):
    sent, heard, caller = [], [], Caller()
    caller.author, caller.is_known = ANN, True
    announcer = Announcer(lambda note: None)
    announcer.multicast = sent.append
    commits = [node.apply(Create(b"f%d" % number)) for number in range(100)]
    for commit in (*commits, node.apply(Create(b"lrm_status.tmp.1"))):
        announcer.add([(commit, 0.0)], [caller])
        assert len(sent) == 1
    await trio.sleep(10)
    Announcer(heard.append).hear([Delivered(SENDER, message) for message in sent])
    keys = [key_of(commit) for commit in commits]
    assert heard == [(ANN, keys[:1]), (ANN, keys[1:])]


@pytest.mark.parametrize(
    "message",
    [b"", b"\xff", b"[]", b"{}", b'{"authors":[[[7],[]]]}', b'{"authors":[[[],[[1e999,1]]]]}'],
)
def test_a_message_that_makes_no_sense_is_ignored(message):
    heard = []
    Announcer(heard.append).hear([Delivered(SENDER, message)])
    assert not heard
